import jakarta.jms.JMSContext;
import jakarta.jms.TransactionRolledBackRuntimeException;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Keeps a transaction open until its input has a line, and then prints what a durable subscription receives. */
public class Failover {
    public static void main(String[] arguments) throws Exception {
        var factory = new JmsConnectionFactory("guest", "guest", arguments[0]);
        try (var context = factory.createContext(JMSContext.SESSION_TRANSACTED)) {
            var topic = context.createTopic("orders");
            var consumer = context.createSharedDurableConsumer(topic, "billing");
            var producer = context.createProducer().send(topic, "committed before");
            context.commit();
            producer.send(topic, "not committed");
            System.out.println("ready");
            System.in.read();
            try {
                context.commit();
            } catch (TransactionRolledBackRuntimeException error) {
                System.out.println("rolled back");
            }
            producer.send(topic, "committed after");
            context.commit();
            System.out.println(consumer.receiveBody(String.class, 30_000));
            System.out.println(consumer.receiveBody(String.class, 30_000));
            context.commit();
        }
    }
}
