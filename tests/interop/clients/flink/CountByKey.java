import java.time.Duration;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.RestartStrategyOptions;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A Flink job that writes "KEY COUNT" to the topic counts for each KEY in the topic events. The argument is the list of
 * bootstrap servers. The first occurrence of each record that starts with "fail" makes the job restore a checkpoint.
 * Optional further arguments are other servers for the input, a directory for checkpoints, and a checkpoint to restore.
 */
public class CountByKey {
    static final java.util.Set<String> FAILED = java.util.concurrent.ConcurrentHashMap.newKeySet();

    public static void main(String[] args) throws Exception {
        var config = new Configuration()
                .set(RestartStrategyOptions.RESTART_STRATEGY, "fixed-delay")
                .set(RestartStrategyOptions.RESTART_STRATEGY_FIXED_DELAY_ATTEMPTS, 100)
                .set(RestartStrategyOptions.RESTART_STRATEGY_FIXED_DELAY_DELAY, Duration.ofMillis(200));
        if (args.length > 2) {
            config.setString("execution.checkpointing.dir", args[2]);
        }
        if (args.length > 3) {
            config.setString("execution.state-recovery.path", args[3]);
        }
        var env = StreamExecutionEnvironment.createLocalEnvironment(2, config).enableCheckpointing(500);
        var source = KafkaSource.<String>builder()
                .setBootstrapServers(args[args.length > 1 ? 1 : 0])
                .setProperty("isolation.level", "read_committed")
                .setTopics("events")
                .setGroupId("flink")
                .setStartingOffsets(OffsetsInitializer.earliest())
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(args[0])
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("flink")
                // Flink's default of one hour exceeds the maximum of a default Kafka broker too.
                .setProperty("transaction.timeout.ms", "600000")
                .setRecordSerializer(KafkaRecordSerializationSchema.builder()
                        .setTopic("counts")
                        .setValueSerializationSchema(new SimpleStringSchema())
                        .build())
                .build();
        env.fromSource(source, WatermarkStrategy.noWatermarks(), "events")
                .map(key -> {
                    if (key.startsWith("fail") && FAILED.add(key)) {
                        // The preceding records reach the sink meanwhile, and no checkpoint can complete.
                        Thread.sleep(2000);
                        throw new IllegalStateException("requested failure");
                    }
                    return Tuple2.of(key, 1);
                })
                .returns(Types.TUPLE(Types.STRING, Types.INT))
                .keyBy(pair -> pair.f0, Types.STRING)
                .sum(1)
                .map(pair -> pair.f0 + " " + pair.f1)
                .sinkTo(sink);
        env.execute();
    }
}
