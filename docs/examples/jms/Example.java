import jakarta.jms.JMSContext;
import org.apache.qpid.jms.JmsConnectionFactory;

public class Example {
    public static void main(String[] arguments) {
        var factory = new JmsConnectionFactory("amqp://127.0.0.1:5672");
        try (var context = factory.createContext(JMSContext.SESSION_TRANSACTED)) {
            var orders = context.createSharedDurableConsumer(context.createTopic("orders.*"), "billing");
            context.createProducer().send(context.createTopic("orders.paid"), "one shirt");
            context.commit();

            var invoice = "invoice for " + orders.receiveBody(String.class);
            context.createProducer().send(context.createQueue("invoices"), invoice);
            context.commit();
            System.out.println(invoice);
        }
    }
}
