import jakarta.jms.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.apache.camel.builder.RouteBuilder;
import org.apache.camel.component.jms.JmsComponent;
import org.apache.camel.component.jms.JmsEndpoint;
import org.apache.camel.impl.DefaultCamelContext;
import org.apache.camel.spi.BrowsableEndpoint;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.messaginghub.pooled.jms.JmsPoolConnectionFactory;
import org.springframework.context.annotation.*;
import org.springframework.integration.channel.QueueChannel;
import org.springframework.integration.config.EnableIntegration;
import org.springframework.integration.jms.outbound.JmsOutboundGateway;
import org.springframework.jms.connection.*;
import org.springframework.jms.core.*;
import org.springframework.jms.listener.*;
import org.springframework.messaging.support.GenericMessage;
import org.springframework.transaction.support.*;

/**
 * Uses Spring JMS, Spring Integration and Camel with their default settings. The argument is the URL of the broker.
 *
 * <p>Each line of the input names a scenario, and gets a line with its result. A scenario can first print CRASH, and
 * continues when an empty line says that the broker has been killed and has started again.
 */
public class Applications {
    static final int TIMEOUT_MS = 90_000;
    static final int ORDERS = 1000;
    static final int ENDLESS_ATTEMPTS = 50;
    static final Scanner input = new Scanner(System.in);
    static String url;

    /** The name of the scenario, and of its queue or topic. */
    final String name;
    final Deque<AutoCloseable> resources = new ArrayDeque<>();
    final List<String> received = new CopyOnWriteArrayList<>();
    final CachingConnectionFactory cached = new CachingConnectionFactory(uncached());
    final JmsTemplate template = template(cached);

    Applications(String name) {
        this.name = name;
        resources.push(cached::destroy);
    }

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        while (input.hasNextLine()) {
            var scenario = new Applications(input.nextLine());
            Object result;
            try {
                result = scenario.run();
            } catch (Exception error) {
                error.printStackTrace();
                result = error + " after " + scenario.received.size() + " messages";
            }
            for (var resource : scenario.resources) {
                resource.close();
            }
            System.out.println(String.valueOf(result).replace('\n', ' '));
        }
    }

    Object run() throws Exception {
        return switch (name) {
            case "spring-request-temporary" -> request(null);
            case "spring-request-reply-queue" -> request(name + ".replies");
            case "spring-receive-selected" -> receiveSelected();
            case "spring-listener-selector" -> listenWithSelector(false);
            case "spring-topic-selector" -> listenWithSelector(true);
            case "spring-browse" -> browse();
            case "spring-poison" -> poison(url);
            case "spring-poison-prefetch-1" -> poison(url + "?jms.prefetchPolicy.all=1");
            case "spring-poison-auto" -> poisonInContainer(Session.AUTO_ACKNOWLEDGE, "");
            case "spring-poison-recover" -> poisonInContainer(Session.CLIENT_ACKNOWLEDGE, "");
            case "spring-poison-recover-limited" -> poisonInContainer(
                Session.CLIENT_ACKNOWLEDGE, "?jms.redeliveryPolicy.maxRedeliveries=9&jms.redeliveryPolicy.outcome=REJECTED");
            case "listener-poison" -> poisonInListener(Session.AUTO_ACKNOWLEDGE, 1000);
            case "listener-poison-prefetch-0" -> poisonInListener(Session.AUTO_ACKNOWLEDGE, 0);
            case "listener-poison-dups-ok" -> poisonInListener(Session.DUPS_OK_ACKNOWLEDGE, 1);
            case "close-before-acknowledge" -> closeBeforeAcknowledge();
            case "group-with-selectors" -> groupWithSelectors();
            case "spring-rollback-order" -> rollbackOrder();
            case "spring-template-uncached" -> receiveUncached();
            case "spring-template-nowait" -> receiveWithoutWaiting();
            case "spring-transaction-manager" -> transactionManager();
            case "spring-priority" -> priority();
            case "spring-message-groups" -> messageGroups();
            case "spring-body-types" -> bodyTypes();
            case "spring-names" -> names();
            case "spring-large-transaction" -> largeTransaction();
            case "spring-shared-durable" -> sharedDurable();
            case "spring-pooled" -> pooled();
            case "integration-gateway-temporary" -> gateway(null);
            case "integration-gateway-reply-queue" -> gateway(name + ".replies");
            case "camel-request-temporary" -> camelRequest("");
            case "camel-request-reply-queue" -> camelRequest("&replyTo=" + name + ".replies");
            case "camel-request-exclusive" -> camelRequest("&replyToType=Exclusive&replyTo=" + name + ".replies");
            case "camel-browse" -> camelBrowse();
            case "camel-dead-letter" -> camelDeadLetter();
            case "crash-spring" -> crashSpring(url);
            case "crash-spring-failover" -> crashSpring("failover:(" + url + ")");
            case "crash-camel" -> crashCamel();
            case "crash-camel-between-commits" -> crashCamelBetweenCommits();
            case "crash-camel-request" -> crashCamelRequest();
            default -> throw new IllegalArgumentException(name);
        };
    }

    static JmsConnectionFactory uncached() {
        return new JmsConnectionFactory(url);
    }

    static JmsTemplate template(ConnectionFactory factory) {
        var template = new JmsTemplate(factory);
        template.setReceiveTimeout(TIMEOUT_MS);
        return template;
    }

    static void await(Callable<Boolean> condition) throws Exception {
        for (int waited = 0; !condition.call(); waited += 20) {
            if (waited > TIMEOUT_MS) {
                throw new TimeoutException();
            }
            Thread.sleep(20);
        }
    }

    /** Returns the text of a message, with an "r" if it is redelivered. */
    static String describe(Message message) throws JMSException {
        return message.getBody(String.class) + (message.getJMSRedelivered() ? "r" : "");
    }

    static void crash() {
        System.out.println("CRASH");
        input.nextLine();
    }

    List<String> awaitReceived(int count) throws Exception {
        await(() -> received.size() >= count);
        return received;
    }

    void note(Message message, Session session) throws JMSException {
        received.add(describe(message));
    }

    /** Sends messages whose text is also their correlation id and their property "kind". */
    void send(String... texts) {
        for (var text : texts) {
            template.convertAndSend(name, text, message -> {
                message.setJMSCorrelationID(text);
                message.setStringProperty("kind", text);
                return message;
            });
        }
    }

    /** Sends the numbers from 0 on in one transaction. */
    void sendNumbers(int count, MessagePostProcessor change) throws JMSException {
        try (var context = uncached().createContext(JMSContext.SESSION_TRANSACTED)) {
            var destination = template.isPubSubDomain() ? context.createTopic(name) : context.createQueue(name);
            for (int number = 0; number < count; number++) {
                context.createProducer().send(destination, change.postProcessMessage(context.createTextMessage("" + number)));
            }
            context.commit();
        }
    }

    void sendNumbers(int count) throws JMSException {
        sendNumbers(count, message -> message);
    }

    DefaultMessageListenerContainer listen(
            SessionAwareMessageListener<Message> listener, Consumer<DefaultMessageListenerContainer> configure) {
        var container = new DefaultMessageListenerContainer();
        container.setConnectionFactory(uncached());
        container.setDestinationName(name);
        container.setSessionTransacted(true);
        container.setMessageListener(listener);
        container.setErrorHandler(error -> {});
        configure.accept(container);

        container.afterPropertiesSet();
        container.start();
        resources.push(container::shutdown);
        return container;
    }

    void respond() {
        listen((request, session) -> {
            var reply = session.createTextMessage("re:" + request.getBody(String.class));
            reply.setJMSCorrelationID(Objects.requireNonNullElse(request.getJMSCorrelationID(), request.getJMSMessageID()));
            session.createProducer(request.getJMSReplyTo()).send(reply);
        }, container -> {});
    }

    DefaultCamelContext camel(Consumer<RouteBuilder> routes) throws Exception {
        var camel = new DefaultCamelContext();
        camel.addComponent("jms", JmsComponent.jmsComponent(uncached()));
        RouteBuilder.addRoutes(camel, routes::accept);
        camel.getShutdownStrategy().setTimeout(3);
        camel.start();
        resources.push(camel);
        return camel;
    }

    Object request(String replies) throws Exception {
        respond();
        MessageCreator request = session -> session.createTextMessage("a");
        if (replies == null) {
            return describe(template.sendAndReceive(name, request));
        }
        template.convertAndSend(replies, "for another requestor");
        return describe(template.sendAndReceive(name, replies, request));
    }

    Object receiveSelected() {
        send("b", "a");
        return template.receiveSelectedAndConvert(name, "JMSCorrelationID='a'");
    }

    Object listenWithSelector(boolean isTopic) throws Exception {
        var listener = listen(this::note, container -> {
            container.setMessageSelector("kind='a'");
            container.setPubSubDomain(isTopic);
        });
        await(listener::isRegisteredWithDestination);
        template.setPubSubDomain(isTopic);
        send("b", "a");
        return awaitReceived(1);
    }

    Object browse() throws Exception {
        sendNumbers(2500);
        return List.of(count(name, null), describe(template.receive(name)));
    }

    Object poison(String listenerUrl) throws Exception {
        var attempts = new AtomicInteger();
        send(name);
        sendNumbers(20);
        listen((message, session) -> {
            if (message.getBody(String.class).equals(name)) {
                attempts.incrementAndGet();
                throw new IllegalArgumentException("cannot parse the message");
            }
            note(message, session);
        }, container -> container.setConnectionFactory(new JmsConnectionFactory(listenerUrl)));

        var others = awaitReceived(20).size();
        var isKept = name.equals(template.receiveSelectedAndConvert("DLQ", "kind = '" + name + "'"));
        return attempts + " attempts, " + others + " others, " + (isKept ? "kept" : "lost");
    }

    int count(String queue, String selector) {
        return template.browseSelected(
            queue, selector, (session, browser) -> Collections.list((Enumeration<?>) browser.getEnumeration()).size());
    }

    /** Fails for the message with the name of the scenario, until its attempts count as endless. */
    void failForPoison(Message message) {
        try {
            var text = message.getBody(String.class);
            received.add(text);
            if (text.equals(name) && Collections.frequency(received, name) < ENDLESS_ATTEMPTS) {
                throw new IllegalArgumentException("cannot parse the message");
            }
        } catch (JMSException error) {
            throw new AssertionError(error);
        }
    }

    /** Sends a message that fails and 20 others, and returns the number of its attempts. */
    Object poisonResult(boolean isRedelivered) throws Exception {
        send(name);
        sendNumbers(20);
        await(() -> Set.copyOf(received).size() == 21);

        Callable<Boolean> isEndless = () -> Collections.frequency(received, name) == ENDLESS_ATTEMPTS;
        Callable<Boolean> isKept = () -> count("DLQ", "kind = '" + name + "'") == 1;
        await(() -> !isRedelivered || isEndless.call() || isKept.call());
        return isEndless.call() ? "endless" : Collections.frequency(received, name) + (isKept.call() ? ", kept" : ", lost");
    }

    Object poisonInContainer(int mode, String options) throws Exception {
        listen((message, session) -> failForPoison(message), container -> {
            container.setConnectionFactory(new JmsConnectionFactory(url + options));
            container.setSessionTransacted(false);
            container.setSessionAcknowledgeMode(mode);
        });
        return poisonResult(mode == Session.CLIENT_ACKNOWLEDGE);
    }

    Object poisonInListener(int mode, int prefetch) throws Exception {
        try (var context = new JmsConnectionFactory(url + "?jms.prefetchPolicy.all=" + prefetch).createContext(mode)) {
            context.createConsumer(context.createQueue(name)).setMessageListener(this::failForPoison);
            return poisonResult(true);
        }
    }

    /** Each consumer releases its prefetched messages, which have not failed. */
    Object closeBeforeAcknowledge() throws Exception {
        sendNumbers(12);
        try (var context = uncached().createContext(Session.CLIENT_ACKNOWLEDGE)) {
            while (received.size() < 12) {
                try (var consumer = context.createConsumer(context.createQueue(name))) {
                    received.add(describe(consumer.receive(TIMEOUT_MS)));
                }
                context.acknowledge();
            }
        }
        return received;
    }

    Object groupWithSelectors() throws Exception {
        sendNumbers(3, message -> {
            message.setStringProperty("JMSXGroupID", "account");
            message.setStringProperty("kind", describe(message));
            return message;
        });
        try (var context = uncached().createContext()) {
            var owner = context.createConsumer(context.createQueue(name), "kind <> '1'");
            received.add(owner.receiveBody(String.class, TIMEOUT_MS));
            received.add(owner.receiveBody(String.class, TIMEOUT_MS));
            var other = context.createConsumer(context.createQueue(name), "kind = '1'");
            received.add(other.receiveBody(String.class, 1000));

            // Artemis does not offer the message again to a consumer that has skipped it.
            other.close();
            owner.close();
            received.add(context.createConsumer(context.createQueue(name)).receiveBody(String.class, TIMEOUT_MS));
        }
        return received;
    }

    Object rollbackOrder() throws Exception {
        sendNumbers(6);
        listen((message, session) -> {
            note(message, session);
            if (describe(message).equals("1")) {
                throw new IllegalArgumentException("fails once");
            }
        }, container -> {});
        return awaitReceived(7);
    }

    Object receiveUncached() throws Exception {
        sendNumbers(12);
        while (received.size() < 12) {
            received.add(describe(template(uncached()).receive(name)));
        }
        return received;
    }

    Object receiveWithoutWaiting() throws Exception {
        var receiver = template(uncached());
        receiver.setReceiveTimeout(JmsTemplate.RECEIVE_TIMEOUT_NO_WAIT);
        while (received.size() < 20) {
            send("" + received.size());
            received.add(describe(receiver.receive(name)));
        }
        return received;
    }

    Object transactionManager() throws Exception {
        sendNumbers(15);
        listen(this::note, container -> container.setTransactionManager(new JmsTransactionManager(container.getConnectionFactory())));
        return awaitReceived(15);
    }

    Object priority() {
        template.setExplicitQosEnabled(true);
        for (int priority : List.of(1, 4, 9)) {
            template.setPriority(priority);
            send("" + priority);
        }
        return List.of(template.receiveAndConvert(name), template.receiveAndConvert(name), template.receiveAndConvert(name));
    }

    Object messageGroups() throws Exception {
        var latest = new ConcurrentHashMap<String, Integer>();
        var overtaken = new AtomicInteger();
        var random = new Random(1);
        var listener = listen((message, session) -> {
            // The time that a message takes varies.
            java.util.concurrent.locks.LockSupport.parkNanos(random.nextInt(40_000_000));
            int number = Integer.parseInt(message.getBody(String.class));
            var previous = latest.put(message.getStringProperty("JMSXGroupID"), number);
            if (previous != null && previous > number) {
                overtaken.incrementAndGet();
            }
            note(message, session);
        }, container -> container.setConcurrentConsumers(4));
        await(() -> listener.getActiveConsumerCount() == 4 && listener.isRegisteredWithDestination());

        sendNumbers(300, message -> {
            message.setStringProperty("JMSXGroupID", "account-" + Integer.parseInt(describe(message)) % 3);
            return message;
        });
        awaitReceived(300);
        return overtaken + " out of order";
    }

    Object bodyTypes() {
        for (Object body : List.of("text", new byte[] {1}, Map.of("a", 1), new Date(5), "x".repeat(3 << 20))) {
            template.convertAndSend(name, body);
            received.add(template.receiveAndConvert(name).getClass().getSimpleName());
        }
        return received;
    }

    /** Returns the names that do not work. */
    Object names() {
        var failures = new ArrayList<String>();
        for (var start : List.of("jms/orders", "/jms/orders", "DEV.QUEUE.1", "my orders", "orders::billing", "orders-$x",
                "$orders", "a+b", "price#1", "java:/jms/queue/x", "bestellungen.gr\u00f6\u00dfe", "a..b")) {
            for (var kind : List.of("Queue", "Topic")) {
                try (var context = uncached().createContext()) {
                    var destination = kind.equals("Topic") ? context.createTopic(start + kind) : context.createQueue(start + kind);
                    var consumer = context.createConsumer(destination);
                    context.createProducer().send(destination, "a");
                    if (!consumer.receive(TIMEOUT_MS).getJMSDestination().equals(destination)) {
                        failures.add(start + kind);
                    }
                } catch (Exception error) {
                    error.printStackTrace();
                    failures.add(start + kind);
                }
            }
        }
        return failures;
    }

    Object largeTransaction() throws Exception {
        sendNumbers(20_000, message -> {
            ((TextMessage) message).setText("x".repeat(2000));
            return message;
        });
        try (var context = uncached().createContext(JMSContext.SESSION_TRANSACTED)) {
            var consumer = context.createConsumer(context.createQueue(name));
            int count = 0;
            while (count < 20_000 && consumer.receive(TIMEOUT_MS) != null) {
                count++;
            }
            context.commit();
            return count;
        }
    }

    Object sharedDurable() throws Exception {
        Consumer<DefaultMessageListenerContainer> shared = container -> {
            container.setSubscriptionDurable(true);
            container.setSubscriptionShared(true);
            container.setSubscriptionName("com.example.Billing.onOrder");
            container.setConcurrentConsumers(3);
        };
        var first = listen(this::note, shared);
        await(first::isRegisteredWithDestination);
        first.shutdown();

        template.setPubSubDomain(true);
        sendNumbers(30);
        listen(this::note, shared);
        return Set.copyOf(awaitReceived(30)).size();
    }

    Object pooled() {
        var pool = new JmsPoolConnectionFactory();
        pool.setConnectionFactory(uncached());
        resources.push(pool::stop);
        template.setConnectionFactory(pool);
        send("a", "b", "c", "d", "e");
        return template.receiveAndConvert(name);
    }

    @Configuration(proxyBeanMethods = false)
    @EnableIntegration
    static class Integration {}

    Object gateway(String replies) {
        respond();
        var context = new AnnotationConfigApplicationContext(Integration.class);
        resources.push(context);

        var output = new QueueChannel();
        var gateway = new JmsOutboundGateway();
        gateway.setConnectionFactory(cached);
        gateway.setRequestDestinationName(name);
        if (replies != null) {
            gateway.setReplyDestinationName(replies);
        }
        gateway.setOutputChannel(output);
        gateway.setBeanFactory(context.getBeanFactory());
        gateway.setReceiveTimeout(TIMEOUT_MS);
        gateway.afterPropertiesSet();
        gateway.start();

        gateway.handleMessage(new GenericMessage<>("a"));
        return output.receive(TIMEOUT_MS).getPayload();
    }

    DefaultCamelContext camelResponder() throws Exception {
        return camel(routes -> routes.from("jms:" + name).transform(routes.simple("re:${body}")));
    }

    Object camelRequest(String options) throws Exception {
        return camelResponder().createProducerTemplate().requestBody("jms:" + name + "?requestTimeout=" + TIMEOUT_MS + options, "a");
    }

    Object camelBrowse() throws Exception {
        send("a");
        return camel(routes -> {}).getEndpoint("jms:" + name, BrowsableEndpoint.class).getExchanges().size();
    }

    Object camelDeadLetter() throws Exception {
        var camel = camel(routes -> {
            routes.errorHandler(routes.deadLetterChannel("jms:" + name + ".dead").maximumRedeliveries(2).redeliveryDelay(10));
            routes.from("jms:" + name + "?transacted=true").throwException(new IllegalArgumentException("always fails"));
        });
        send("a");
        return camel.createConsumerTemplate().receiveBody("jms:" + name + ".dead", TIMEOUT_MS);
    }

    Object crashSpring(String listenerUrl) throws Exception {
        sendNumbers(ORDERS);
        listen((message, session) -> {
            note(message, session);
            try (var producer = session.createProducer(session.createQueue(name + ".results"))) {
                producer.send(session.createTextMessage(message.getBody(String.class)));
            }
        }, container -> {
            container.setConcurrentConsumers(3);
            container.setConnectionFactory(new JmsConnectionFactory(listenerUrl));
        });
        return resultsAfterCrash();
    }

    Object crashCamel() throws Exception {
        sendNumbers(ORDERS);
        // With its own transaction manager, Camel would commit the receive, and only then the send on another connection.
        var options = "?transacted=true&lazyCreateTransactionManager=false&concurrentConsumers=3&cacheLevelName=CACHE_CONSUMER";
        camel(routes -> routes.from("jms:" + name + options)
            .process(exchange -> received.add(exchange.getIn().getBody(String.class)))
            .to("jms:" + name + ".results?transacted=true"));
        return resultsAfterCrash();
    }

    /** Shows that Camel's own transaction manager loses a message with any broker if the consumer is cached. */
    Object crashCamelBetweenCommits() throws Exception {
        sendNumbers(1);
        var crashBeforeSend = new TransactionSynchronization() {
            @Override
            public void beforeCommit(boolean readOnly) {
                crash();
            }

            @Override
            public void afterCompletion(int status) {
                received.add(status == STATUS_COMMITTED ? "committed" : "not committed");
            }
        };
        var camel = camel(routes -> {});
        var orders = camel.getEndpoint("jms:" + name + "?transacted=true&cacheLevelName=CACHE_CONSUMER", JmsEndpoint.class);
        var manager = (JmsTransactionManager) orders.getConfiguration().getOrCreateTransactionManager();
        manager.setTransactionSynchronization(JmsTransactionManager.SYNCHRONIZATION_ALWAYS);
        RouteBuilder.addRoutes(camel, routes -> routes.from(orders)
            .process(exchange -> TransactionSynchronizationManager.registerSynchronization(crashBeforeSend))
            .to("jms:" + name + ".results?transacted=true"));

        awaitReceived(1);
        camel.stop();
        return received + ", " + count(name, null) + " orders, " + count(name + ".results", null) + " results";
    }

    /** Kills the broker while transactions turn orders into results, and counts these. */
    Object resultsAfterCrash() throws Exception {
        awaitReceived(ORDERS / 5);
        crash();

        var results = new ArrayList<String>();
        try (var context = uncached().createContext()) {
            var consumer = context.createConsumer(context.createQueue(name + ".results"));
            for (String text; (text = consumer.receiveBody(String.class, results.size() < ORDERS ? TIMEOUT_MS : 1000)) != null; ) {
                results.add(text);
            }
        }
        return results.size() + " results, " + Set.copyOf(results).size() + " distinct";
    }

    Object crashCamelRequest() throws Exception {
        var requestor = camelResponder().createProducerTemplate();
        var before = requestor.requestBody("jms:" + name, "a");
        crash();
        // Camel replaces its temporary queue at its next recovery, which runs every 5 seconds and cannot be observed.
        Thread.sleep(12_000);
        return List.of(before, requestor.requestBody("jms:" + name, "b"));
    }
}
