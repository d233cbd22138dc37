import jakarta.jms.*;
import java.util.ArrayList;
import java.util.List;
import org.apache.qpid.jms.JmsConnectionFactory;

/**
 * Does what ordinary JMS applications do, through Qpid JMS, and prints one line for each use.
 *
 * <p>The arguments are the URL, a prefix for the names of queues and one for the names of topics.
 */
public class Jms {
    interface Use {
        Object run(Jms jms) throws Exception;
    }

    static final int TIMEOUT_MS = 10_000;
    static String[] arguments;

    final Connection connection;
    final Session session;
    final Queue queue;
    final Topic topic;

    Jms(Connection connection, String name) throws JMSException {
        this.connection = connection;
        connection.setClientID(arguments[1] + name);
        connection.start();
        session = connection.createSession();
        queue = session.createQueue(arguments[1] + name);
        topic = session.createTopic(arguments[2] + name);
    }

    public static void main(String[] given) {
        arguments = given;
        run("queue", jms -> jms.echo(jms.session.createQueue("/queues/" + arguments[1])));
        run("plain-name", jms -> jms.echo(jms.queue));
        run("temporary-queue", jms -> jms.reply(jms.session.createTemporaryQueue()));
        run("topic", Jms::topic);
        run("transaction", Jms::transaction);
        run("durable-subscription", Jms::durableSubscription);
        run("shared-subscription", Jms::sharedSubscription);
        run("delivery-delay", Jms::deliveryDelay);
        run("selector", Jms::selector);
        run("browser", Jms::browser);
        run("temporary-topic", jms -> jms.reply(jms.session.createTemporaryTopic()));
        run("shared-durable-subscription", Jms::sharedDurableSubscription);
        run("changed-subscription", Jms::changedSubscription);
        run("message-types", Jms::messageTypes);
        run("redelivery", Jms::redelivery);
        run("no-local", Jms::noLocal);
    }

    static void run(String name, Use use) {
        var url = arguments[0] + "?jms.requestTimeout=20000&jms.sendTimeout=20000&jms.closeTimeout=20000";
        Object result;
        try (var connection = new JmsConnectionFactory("guest", "guest", url).createConnection()) {
            result = use.run(new Jms(connection, name));
        } catch (Exception error) {
            result = "refused: " + error.toString().replace('\n', ' ');
        }
        System.out.println(name + ": " + result);
    }

    void send(Destination destination, String... texts) throws JMSException {
        try (var producer = session.createProducer(destination)) {
            for (var text : texts) {
                var message = session.createTextMessage(text);
                message.setStringProperty("text", text);
                producer.send(message);
            }
        }
    }

    static String text(Message message) throws JMSException {
        return message == null ? "nothing" : message.getBody(String.class);
    }

    static String next(MessageConsumer consumer) throws JMSException {
        return text(consumer.receive(TIMEOUT_MS));
    }

    Object echo(Queue destination) throws JMSException {
        send(destination, "a");
        var consumer = session.createConsumer(destination);
        return List.of(next(consumer), text(consumer.receiveNoWait()));
    }

    Object reply(Destination temporary) throws JMSException {
        var replies = session.createConsumer(temporary);
        var request = session.createTextMessage("question");
        request.setJMSReplyTo(temporary);
        session.createProducer(queue).send(request);
        var replyTo = session.createConsumer(queue).receive(TIMEOUT_MS).getJMSReplyTo();
        session.createProducer(null).send(replyTo, session.createTextMessage("answer"));
        return next(replies);
    }

    Object topic() throws JMSException {
        var first = session.createConsumer(topic);
        send(topic, "a");
        var second = session.createConsumer(topic);
        send(topic, "b");
        return List.of(next(first), next(first), next(second));
    }

    Object transaction() throws JMSException {
        var transacted = connection.createSession(Session.SESSION_TRANSACTED);
        var producer = transacted.createProducer(queue);
        producer.send(transacted.createTextMessage("draft"));
        transacted.rollback();
        producer.send(transacted.createTextMessage("final"));
        transacted.commit();
        var consumer = transacted.createConsumer(queue);
        var first = next(consumer);
        transacted.rollback();
        var again = consumer.receive(TIMEOUT_MS);
        transacted.commit();
        transacted.close();
        send(queue, "later");
        return List.of(first, text(again), again.getJMSRedelivered(), next(session.createConsumer(queue)));
    }

    Object durableSubscription() throws JMSException {
        session.createDurableConsumer(topic, "audit").close();
        send(topic, "kept");
        var consumer = session.createDurableConsumer(topic, "audit");
        var kept = consumer.receive(TIMEOUT_MS);
        if (kept == null) {
            return "nothing";
        }
        consumer.close();
        session.unsubscribe("audit");
        send(topic, "missed");
        consumer = session.createDurableConsumer(topic, "audit");
        send(topic, "new");
        return List.of(text(kept), next(consumer));
    }

    Object sharedSubscription() throws JMSException {
        var first = session.createSharedConsumer(topic, "workers");
        var second = session.createSharedConsumer(topic, "workers");
        send(topic, "a", "b", "c");
        var texts = new ArrayList<String>();
        for (var consumer : List.of(first, second)) {
            for (Message message; (message = consumer.receive(300)) != null; ) {
                texts.add(text(message));
            }
        }
        texts.sort(null);
        return texts;
    }

    Object sharedDurableSubscription() throws JMSException {
        session.createSharedDurableConsumer(topic, "workers").close();
        send(topic, "kept");
        var consumer = session.createSharedDurableConsumer(topic, "workers");
        var kept = next(consumer);
        consumer.close();
        session.unsubscribe("workers");
        return kept;
    }

    Object changedSubscription() throws JMSException {
        session.createDurableConsumer(topic, "audit").close();
        send(topic, "old");
        var other = session.createTopic(topic.getTopicName() + "-other");
        var consumer = session.createDurableConsumer(other, "audit");
        send(topic, "old");
        send(other, "new");
        return next(consumer);
    }

    Object deliveryDelay() throws JMSException {
        var consumer = session.createConsumer(queue);
        var producer = session.createProducer(queue);
        producer.setDeliveryDelay(1000);
        var began = System.currentTimeMillis();
        producer.send(session.createTextMessage("a"));
        return List.of(next(consumer), System.currentTimeMillis() - began < 990 ? "early" : "delayed");
    }

    Object selector() throws JMSException {
        send(queue, "a", "b");
        return next(session.createConsumer(queue, "text = 'b'"));
    }

    Object browser() throws JMSException {
        send(queue, "a");
        var browser = session.createBrowser(queue);
        var seen = text((Message) browser.getEnumeration().nextElement());
        browser.close();
        return List.of(seen, next(session.createConsumer(queue)));
    }

    Object messageTypes() throws JMSException {
        var bytes = session.createBytesMessage();
        bytes.writeInt(7);
        bytes.setShortProperty("size", (short) 4);
        var map = session.createMapMessage();
        map.setDouble("price", 1.5);
        var stream = session.createStreamMessage();
        stream.writeChar('c');
        var producer = session.createProducer(queue);
        for (var message : List.of(bytes, map, stream, session.createObjectMessage("object"), session.createMessage())) {
            producer.send(message);
        }
        var consumer = session.createConsumer(queue);
        bytes = (BytesMessage) consumer.receive(TIMEOUT_MS);
        return List.of(
            bytes.readInt(),
            (Short) bytes.getObjectProperty("size"),
            ((MapMessage) consumer.receive(TIMEOUT_MS)).getDouble("price"),
            ((StreamMessage) consumer.receive(TIMEOUT_MS)).readChar(),
            ((ObjectMessage) consumer.receive(TIMEOUT_MS)).getObject(),
            consumer.receive(TIMEOUT_MS).getJMSDestination().equals(queue));
    }

    Object redelivery() throws JMSException {
        send(queue, "a");
        var counts = new ArrayList<Integer>();
        while (counts.size() < 3) {
            try (var unacknowledged = connection.createSession(Session.CLIENT_ACKNOWLEDGE)) {
                counts.add(unacknowledged.createConsumer(queue).receive(TIMEOUT_MS).getIntProperty("JMSXDeliveryCount"));
            }
        }
        // A closing session can get its own message once more, which a broker may count as a further attempt.
        return counts.get(0) == 1 && counts.get(1) > 1 && counts.get(2) > counts.get(1) ? "counted" : counts;
    }

    Object noLocal() throws JMSException {
        var consumer = session.createConsumer(topic, null, true);
        send(topic, "own");
        return text(consumer.receive(300));
    }
}
