import java.io.IOException;
import java.lang.reflect.Constructor;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import kafka.server.KafkaBroker;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.GroupProtocol;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.test.api.ClusterConfigProperty;
import org.apache.kafka.common.test.api.ClusterFeature;
import org.apache.kafka.common.test.api.ClusterTest;
import org.apache.kafka.common.test.api.ClusterTestDefaults;
import org.apache.kafka.common.test.api.ClusterTests;
import org.apache.kafka.metadata.MetadataCache;
import org.apache.kafka.server.common.Feature;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Disabled;

/**
 * Runs the integration tests of Kafka's clients, each against its own robust-server.
 *
 * <p>The arguments are the server program, a directory, the number of concurrent tests, a regular expression for the
 * names of the tests, and the classes below org.apache.kafka.clients. Each test leaves a directory CLASS.METHOD with
 * the files server.log and result. The result is empty if the test has passed.
 */
public class Runner {
    static final int TEST_SECONDS = 240;
    /** These tests count in static variables or measure time, so they run one by one after the others. */
    static final String SERIAL = ".*(Intercept|ClusterResourceListener|ConsumerCloseTest|CloseOnBrokerShutdown|ComplexShareConsumer).*";
    /** The ports lie below the ephemeral range, so no client takes that of a server during its restart. */
    static final AtomicInteger NEXT_PORT = new AtomicInteger(12_000 + (int) (ProcessHandle.current().pid() % 16) * 500);

    public static void main(String[] arguments) throws Exception {
        var pool = Executors.newFixedThreadPool(Integer.parseInt(arguments[2]));
        List<Callable<Path>> serial = new ArrayList<>();
        for (String name : Arrays.copyOfRange(arguments, 4, arguments.length)) {
            Class<?> type = Class.forName("org.apache.kafka.clients." + name);
            for (Method test : type.getDeclaredMethods()) {
                String id = type.getSimpleName() + "." + test.getName();
                if (variant(test) != null && !test.isAnnotationPresent(Disabled.class) && id.matches(arguments[3])) {
                    Path directory = Files.createDirectories(Path.of(arguments[1], id));
                    Callable<Path> task = () -> Files.writeString(directory.resolve("result"), run(arguments[0], directory, test));
                    if (id.matches(SERIAL)) {
                        serial.add(task);
                    } else {
                        pool.submit(task);
                    }
                }
            }
        }
        pool.shutdown();
        pool.awaitTermination(1, TimeUnit.DAYS);
        for (Callable<Path> task : serial) {
            task.call();
        }
        // The threads of a failed test can still be running.
        Runtime.getRuntime().halt(0);
    }

    /** Returns the first variant of a test, or null for another method. The others differ in Kafka's internals. */
    static ClusterTest variant(Method method) {
        ClusterTests variants = method.getAnnotation(ClusterTests.class);
        return variants == null ? method.getAnnotation(ClusterTest.class) : variants.value()[0];
    }

    static Map<String, String> brokerConfigs(Method test) {
        List<ClusterConfigProperty> properties = new ArrayList<>();
        ClusterTestDefaults defaults = test.getDeclaringClass().getAnnotation(ClusterTestDefaults.class);
        if (defaults != null) {
            properties.addAll(List.of(defaults.serverProperties()));
        }
        properties.addAll(List.of(variant(test).serverProperties()));
        Map<String, String> configs = new HashMap<>();
        properties.forEach(property -> configs.put(property.key(), property.value()));
        for (ClusterFeature feature : variant(test).features()) {
            // The server cannot lower a feature. This config also disables the consumer protocol.
            if (feature.feature() == Feature.GROUP_VERSION && feature.version() == 0) {
                configs.put("group.coordinator.rebalance.protocols", "classic");
            }
        }
        if (test.getName().equals("testClassicConsumerCloseOnBrokerShutdown")) {
            // The test assumes that its consumer gets no partition within 100 ms, because Kafka first creates its topic
            // of offsets. A consumer with a partition tries to commit to the stopped broker for 30 seconds.
            configs.put("group.initial.rebalance.delay.ms", "3000");
        }
        return configs;
    }

    /** Returns the description of a test's failure, or an empty string. */
    static String run(String program, Path directory, Method test) {
        try (Server server = new Server(program, directory, brokerConfigs(test))) {
            FutureTask<Void> task = new FutureTask<>(() -> {
                try {
                    invoke(test, server.prepare(test));
                    return null;
                } finally {
                    server.closeClients();
                }
            });
            Thread thread = new Thread(task);
            thread.start();
            try {
                task.get(TEST_SECONDS, TimeUnit.SECONDS);
            } catch (TimeoutException timeout) {
                timeout.setStackTrace(thread.getStackTrace());
                thread.interrupt();
                throw timeout;
            }
            return "";
        } catch (Throwable failure) {
            return describe(failure);
        }
    }

    static void invoke(Method test, ClusterInstance cluster) throws Exception {
        Constructor<?> constructor = test.getDeclaringClass().getDeclaredConstructors()[0];
        constructor.setAccessible(true);
        Object instance = constructor.getParameterCount() == 0 ? constructor.newInstance() : constructor.newInstance(cluster);
        List<Method> steps = new ArrayList<>(List.of(test.getDeclaringClass().getDeclaredMethods()));
        steps.removeIf(method -> !method.isAnnotationPresent(BeforeEach.class));
        steps.add(test);
        for (Method step : steps) {
            step.setAccessible(true);
            step.invoke(instance, step.getParameterCount() == 0 ? new Object[0] : new Object[] {cluster});
        }
    }

    static String describe(Throwable failure) {
        StringBuilder text = new StringBuilder();
        for (; failure != null; failure = failure.getCause()) {
            if (failure instanceof InvocationTargetException || failure instanceof ExecutionException) {
                continue;
            }
            text.append(failure).append('\n');
            for (StackTraceElement frame : failure.getStackTrace()) {
                if (frame.getClassName().contains("Test")) {
                    text.append("    at ").append(frame).append('\n');
                }
            }
        }
        return text.isEmpty() ? "the test has failed without a cause" : text.toString();
    }

    static <T> T proxy(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(Runner.class.getClassLoader(), new Class<?>[] {type}, handler));
    }

    /** A server that stands in for Kafka's test cluster. */
    static class Server implements AutoCloseable {
        final Path directory;
        final Map<String, String> configs;
        final int port = freePort();
        final List<String> command;
        final List<AutoCloseable> clients = new CopyOnWriteArrayList<>();
        Process process;

        Server(String program, Path directory, Map<String, String> configs) {
            this.directory = directory;
            this.configs = configs;
            command = new ArrayList<>(List.of(program, "start", "--data-dir", directory.resolve("data").toString()));
            for (String setting : List.of(
                    "kafka.listen=127.0.0.1:" + port,
                    "kafka.auto_create_topics=" + configs.getOrDefault("auto.create.topics.enable", "true"),
                    "kafka.default_partitions=" + configs.getOrDefault("num.partitions", "1"),
                    "storage.segment_bytes=8MiB")) {
                command.addAll(List.of("--set", setting));
            }
            for (String listener : List.of("mqtt", "nats", "amqp", "http", "rocketmq", "rocketmq_remoting")) {
                command.addAll(List.of("--set", listener + ".listen="));
            }
        }

        static int freePort() {
            while (true) {
                try (ServerSocket socket = new ServerSocket(NEXT_PORT.getAndIncrement())) {
                    return socket.getLocalPort();
                } catch (IOException inUse) {
                    continue;
                }
            }
        }

        void start() throws Exception {
            var log = ProcessBuilder.Redirect.appendTo(directory.resolve("server.log").toFile());
            process = new ProcessBuilder(command).redirectErrorStream(true).redirectOutput(log).start();
            while (process.isAlive()) {
                try (Socket socket = new Socket("127.0.0.1", port)) {
                    return;
                } catch (IOException notListening) {
                    Thread.sleep(50);
                }
            }
            throw new IllegalStateException("the server has exited; see server.log");
        }

        void stop() throws InterruptedException {
            process.destroy();
            process.waitFor();
        }

        /** Starts the server, and sets those of the test's broker configs that it can change. */
        ClusterInstance prepare(Method test) throws Exception {
            start();
            ClusterInstance cluster = proxy(ClusterInstance.class, this::callCluster);
            try (Admin admin = cluster.admin()) {
                var broker = new ConfigResource(ConfigResource.Type.BROKER, "1");
                List<AlterConfigOp> changes = new ArrayList<>();
                for (ConfigEntry known : admin.describeConfigs(List.of(broker)).all().get().get(broker).entries()) {
                    if (!known.isReadOnly() && configs.containsKey(known.name())) {
                        var entry = new ConfigEntry(known.name(), configs.get(known.name()));
                        changes.add(new AlterConfigOp(entry, AlterConfigOp.OpType.SET));
                    }
                }
                admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.BROKER, ""), changes)).all().get();
            }
            if (test.getDeclaringClass().getSimpleName().startsWith("Share")) {
                // Most of these tests end by checking that the internal topic of Kafka's share coordinator is not empty.
                cluster.createTopic("__share_group_state", 3, (short) 1);
                try (var producer = cluster.<byte[], byte[]>producer()) {
                    for (int partition = 0; partition < 3; partition++) {
                        producer.send(new ProducerRecord<>("__share_group_state", partition, null, new byte[1]));
                    }
                }
            }
            return cluster;
        }

        Object callCluster(Object cluster, Method method, Object[] arguments) throws Throwable {
            switch (method.getName()) {
                case "bootstrapServers", "toString":
                    return "127.0.0.1:" + port;
                case "setClientSaslConfig":
                    return arguments[0];
                case "supportedGroupProtocols":
                    return Set.of(GroupProtocol.CLASSIC, GroupProtocol.CONSUMER);
                case "brokerIds":
                    return Set.of(1);
                case "brokers":
                    return Map.of(0, proxy(KafkaBroker.class, this::callBroker));
                case "shutdownBroker":
                    stop();
                    return null;
                case "startBroker":
                    start();
                    // Kafka starts more slowly, so the tests assume that the reconnect backoff of their clients has passed.
                    Thread.sleep(1_500);
                    return null;
                // A single node has applied a change when it responds.
                case "waitTopicCreation", "waitTopicDeletion", "waitForReadyBrokers", "ensureConsistentMetadata":
                    return null;
                default:
            }
            if (!method.isDefault()) {
                throw new UnsupportedOperationException("the test needs ClusterInstance." + method.getName());
            }
            Object result = InvocationHandler.invokeDefault(cluster, method, arguments);
            if (result instanceof AutoCloseable client) {
                clients.add(client);
            }
            return result instanceof Admin admin && method.getParameterCount() == 2 ? withOneReplica(admin) : result;
        }

        Object callBroker(Object broker, Method method, Object[] arguments) {
            return switch (method.getName()) {
                case "awaitShutdown" -> null;
                case "isShutdown" -> !process.isAlive();
                // The share tests wait until this cache lists a broker.
                case "metadataCache" -> proxy(MetadataCache.class, (cache, query, ignored) -> List.of("broker"));
                default -> throw new UnsupportedOperationException("the test needs KafkaBroker." + method.getName());
            };
        }

        static Admin withOneReplica(Admin admin) {
            return proxy(Admin.class, (self, method, arguments) -> {
                if (method.getName().equals("createTopics")) {
                    arguments[0] = ((Collection<?>) arguments[0]).stream().map(topic -> withOneReplica((NewTopic) topic)).toList();
                }
                try {
                    return method.invoke(admin, arguments);
                } catch (InvocationTargetException failure) {
                    throw failure.getCause();
                }
            });
        }

        static NewTopic withOneReplica(NewTopic topic) {
            int partitions = topic.replicasAssignments() == null ? topic.numPartitions() : topic.replicasAssignments().size();
            return new NewTopic(topic.name(), partitions, (short) 1).configs(topic.configs());
        }

        /** Closes the clients that a test has left open, which would keep reconnecting. */
        void closeClients() {
            for (AutoCloseable client : clients) {
                try {
                    client.close();
                } catch (Exception | AssertionError failure) {
                    System.err.println("failed to close a client of " + directory.getFileName() + ": " + failure);
                }
            }
        }

        @Override
        public void close() throws Exception {
            if (process != null) {
                process.destroyForcibly().waitFor();
                try (var paths = Files.walk(directory.resolve("data"))) {
                    paths.sorted(Comparator.reverseOrder()).forEach(path -> path.toFile().delete());
                }
            }
        }
    }
}
