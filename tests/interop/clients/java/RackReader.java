// Reads all partitions of a topic from their start as a consumer in a rack, and prints the size of the values.
//
// RackReader.java BOOTSTRAP_SERVERS RACK TOPIC RECORDS

import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.serialization.*;

public class RackReader {
    public static void main(String[] arguments) {
        Map<String, Object> config = Map.of("bootstrap.servers", arguments[0], "client.rack", arguments[1],
            "group.id", "java", "group.protocol", "consumer", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(arguments[2]));
            long bytes = 0;
            for (int left = Integer.parseInt(arguments[3]); left > 0; ) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    bytes += record.value().length;
                    left--;
                }
            }
            System.out.println(bytes);
        }
    }
}
