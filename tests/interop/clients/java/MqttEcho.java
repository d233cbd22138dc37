// HiveMQ's client with a persistent session: echoes messages until it receives "end".
//
// MqttEcho.java HOST PORT 5 NAME: subscribes to NAME/in and publishes to NAME/out. Prints the Session Present
// flag, and a line for each acknowledged publish.

import com.hivemq.client.mqtt.MqttClient;
import com.hivemq.client.mqtt.MqttGlobalPublishFilter;
import com.hivemq.client.mqtt.datatypes.MqttQos;

public class MqttEcho {
    public static void main(String[] given) throws Exception {
        String name = given[3];
        var client = MqttClient.builder().useMqttVersion5().identifier(name)
            .serverHost(given[0]).serverPort(Integer.parseInt(given[1])).buildBlocking();
        // Queued messages may arrive before the connect call below returns.
        try (var messages = client.publishes(MqttGlobalPublishFilter.ALL)) {
            var answer = client.connectWith().cleanStart(false).sessionExpiryInterval(100).send();
            System.out.println("session " + answer.isSessionPresent());
            client.subscribeWith().topicFilter(name + "/in").qos(MqttQos.EXACTLY_ONCE).send();
            System.out.println("subscribed");
            while (true) {
                var message = messages.receive();
                byte[] payload = message.getPayloadAsBytes();
                if (new String(payload, "UTF-8").equals("end")) {
                    break;
                }
                client.publishWith().topic(name + "/out").qos(message.getQos()).payload(payload).send();
                if (message.getQos() != MqttQos.AT_MOST_ONCE) {
                    System.out.println("acknowledged");
                }
            }
        }
        client.disconnect();
    }
}
