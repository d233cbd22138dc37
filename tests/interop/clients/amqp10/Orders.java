import com.rabbitmq.client.amqp.Management;
import com.rabbitmq.client.amqp.Publisher;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;

/** Prints what happens to three orders with RabbitMQ's AMQP 1.0 client. The arguments are a URL and a name. */
public class Orders {
    public static void main(String[] arguments) throws Exception {
        var name = arguments[1];
        try (var environment = new AmqpEnvironmentBuilder().build();
            var connection = environment.connectionBuilder().uri(arguments[0]).build()) {
            var management = connection.management();
            management.exchange(name).type(Management.ExchangeType.TOPIC).declare();
            management.queue(name).type(Management.QueueType.QUORUM).declare();
            management.binding().sourceExchange(name).destinationQueue(name).key("order.*").bind();
            var publisher = connection.publisherBuilder().exchange(name).key("order.new").build();
            publish(publisher, "book");
            publish(publisher, "lamp");
            management.unbind().sourceExchange(name).destinationQueue(name).key("order.*").unbind();
            publish(publisher, "vase");
            System.out.println("queued " + management.queueInfo(name).messageCount());

            var remaining = new CountDownLatch(3);
            var consumer = connection.consumerBuilder().queue(name).messageHandler((context, message) -> {
                System.out.println("received " + new String(message.body()));
                if (remaining.getCount() == 2) {
                    context.requeue();
                } else {
                    context.accept();
                }
                remaining.countDown();
            }).build();
            remaining.await();
            consumer.pause();
            consumer.close();
            management.queueDelete(name);
            management.exchangeDelete(name);
        }
    }

    static void publish(Publisher publisher, String body) {
        var outcome = new CompletableFuture<Publisher.Context>();
        publisher.publish(publisher.message(body.getBytes()), outcome::complete);
        System.out.println(outcome.join().status().name().toLowerCase() + " " + body);
    }
}
