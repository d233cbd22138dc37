"""One producer and one reader for each protocol, for mailboxes and for tasks. All are under the history checker.

Each producer waits for every acknowledgement, which gives the latency. The clients of tests/cluster/workload.py run
beside them, and add QoS 2, transactions, takeovers and registers.
"""

import asyncio
import base64
import contextlib

import confluent_kafka
import robustmq_agents
from nats.js.api import RetentionPolicy

from activity import TIMEOUT, Activity, amqp_channel, jetstream, nats_url
from harness import amqp10, mqtt, rocketmq
from harness.mq9 import Mq9Client
from operations import PERSISTENT


class Exchange(Activity):
    """Sends a message in each step, and receives those that have arrived. `subject` is also the client's name."""

    rate = 4
    subject = None
    # The delivery guarantees of the protocol.
    exactly_once, ordered = False, True

    def __init__(self, workload):
        super().__init__(workload, self.subject)
        self.history.producer(self.name, self.subject)
        self.history.reader(self.name, self.subject, self.exactly_once, self.ordered)

    def count_step(self):
        """The progress of a producer is the number of its acknowledged messages."""

    def send(self, publish):
        """Sends the next message with a function that waits for its acknowledgement and can return its offset."""
        if self.writing.is_set():
            number, data = self.history.send(self.name)
            with self.timed():
                offset = publish(data)
            self.history.sent(self.name, number, offset=offset)

    def receive(self, data, offset=None):
        self.history.receive(self.name, data, offset)

    def is_behind(self):
        return len(self.history.received[self.name]) < len(self.history.acknowledged[self.subject])


class Mqtt(Exchange):
    """QoS 1 into a shared subscription of a durable session."""

    subject = "mqtt"
    # A shared subscription is a queue, to which the deliveries of a closed connection return.
    ordered = False

    def use(self, node):
        client = mqtt.Client(node.address("mqtt"), client_id=self.name, clean=False, expiry=3_600)
        client.paho.on_message = lambda _client, _data, message: self.receive(message.payload)

        def publish(data):
            code = client.publish("readings/line1", data, 1)
            assert not code.is_failure, code

        with client:
            client.subscribe("$share/readers/readings/#", 1)
            for _ in self.steps():
                self.send(publish)


class Kafka(Exchange):
    """An idempotent producer and a member of a consumer group, both of which are replaced regularly."""

    subject = "kafka-group"

    def use(self, _node):
        producer = confluent_kafka.Producer(self.kafka_settings() | {"enable.idempotence": True, "linger.ms": 0})

        def publish(data):
            results = []
            producer.produce(self.subject, data, partition=0, on_delivery=lambda *result: results.append(result))
            producer.flush(TIMEOUT)
            [(error, message)] = results
            assert error is None, error
            return message.offset()

        self.send(publish)
        group = {"group.id": self.name, "auto.offset.reset": "earliest"}
        with contextlib.closing(confluent_kafka.Consumer(self.kafka_settings() | group)) as consumer:
            consumer.subscribe([self.subject])
            for _ in self.steps():
                self.send(publish)
                for message in consumer.consume(100, 0):
                    assert message.error() is None, message.error()
                    self.receive(message.value(), message.offset())


class Nats(Exchange):
    """A JetStream work queue with a pull consumer."""

    subject = "nats"

    def prepare(self, node):
        with jetstream(node) as (run, js):
            run(js.add_stream(name="work", subjects=["work.>"], retention=RetentionPolicy.WORK_QUEUE))
            run(js.add_consumer("work", durable_name="workers"))

    @staticmethod
    async def pull(js):
        """Repeats a pull that a move has ended. The `fetch` of nats-py would wait for its timeout instead."""
        while True:
            message = await js._nc.request("$JS.API.CONSUMER.MSG.NEXT.work.workers", b"1", TIMEOUT, old_style=True)
            if message.reply:
                return message
            assert message.headers["Description"] == "Leadership Change", message.headers

    def use(self, node):
        with jetstream(node) as (run, js):
            for _ in self.steps():
                self.send(lambda data: run(js.publish("work.new", data)).seq)
                while self.is_behind():
                    message = run(self.pull(js))
                    self.receive(message.data, message.metadata.sequence.stream)
                    run(message.ack_sync(TIMEOUT))


class Amqp(Exchange):
    """Every message is rejected once, and is then read from the dead-letter queue."""

    subject = "amqp-dead-letters"

    def prepare(self, node):
        with amqp_channel(node) as channel:
            channel.queue_declare("mail.dead", durable=True)
            dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "mail.dead"}
            channel.queue_declare("mail", durable=True, arguments=dead_letters)

    def use(self, node):
        with amqp_channel(node) as channel:
            for _ in self.steps():
                self.send(lambda data: channel.basic_publish("", "mail", data, PERSISTENT, mandatory=True))
                while method := channel.basic_get("mail")[0]:
                    channel.basic_reject(method.delivery_tag, requeue=False)
                while (delivery := channel.basic_get("mail.dead"))[0]:
                    self.receive(delivery[2])
                    channel.basic_ack(delivery[0].delivery_tag)


class Amqp10(Exchange):
    """Qpid Proton, with a sender and a receiver on one queue."""

    subject = "amqp10"
    rate = 2

    def use(self, node):
        with amqp10.connect(node.address("amqp")) as connection:
            connection.timeout = TIMEOUT
            sender, receiver = amqp10.sender(connection, self.subject), amqp10.receiver(connection, self.subject)

            def publish(data):
                outcome = amqp10.send(sender, data)
                assert outcome == "accepted", outcome

            for _ in self.steps():
                self.send(publish)
                while self.is_behind():
                    self.receive(amqp10.take(receiver)[0].body)


class RocketMq(Exchange):
    """The gRPC client, with FIFO messages and a FIFO group."""

    subject = "rocketmq"
    rate = 3

    def prepare(self, node):
        with rocketmq.RemotingClient(node.address("rocketmq_remoting")) as admin:
            admin.create_topic(self.subject, queues=1, kind="FIFO")
            admin.create_group(self.name, fifo=True)

    def use(self, node):
        address = node.address("rocketmq")
        with (
            rocketmq.producer(address, self.subject) as producer,
            rocketmq.simple_consumer(address, self.subject, self.name) as consumer,
        ):

            def publish(data):
                producer.send(rocketmq.message(self.subject, data, message_group="all"))

            for _ in self.steps():
                self.send(publish)
                while self.is_behind() and (messages := consumer.receive(16, TIMEOUT)):
                    for message in messages:
                        self.receive(message.body)
                        consumer.ack(message)


class Mailbox(Exchange):
    """The mailbox is soon full, and then removes the messages that its group has acknowledged."""

    subject = "mailbox"

    def prepare(self, node):
        with Mq9Client(node) as client:
            client.create(self.subject, ttl=0)

    def use(self, node):
        with Mq9Client(node) as client:
            for _ in self.steps():
                self.send(lambda data: client.send(self.subject, data))
                for message in client.fetch(self.subject, "readers"):
                    self.receive(base64.b64decode(message["payload"]), message["msg_id"])
                    client.ack(self.subject, "readers", message["msg_id"])


class Tasks(Exchange):
    """A caller and a worker of the Python SDK. The latency is that of a whole task."""

    subject = "tasks"
    rate = 2

    async def echo(self, task):
        self.receive(task.input.encode())
        await task.partial("working")
        return task.input

    def use(self, node):
        with asyncio.Runner() as runner:
            loop = runner.get_loop()
            client = runner.run(robustmq_agents.connect(nats_url(node)))
            worker = loop.create_task(client.serve("echo", self.echo, drain=None))

            def call(data):
                assert runner.run(client.call("echo", data.decode(), timeout=TIMEOUT)) == data.decode()

            try:
                for _ in self.steps():
                    self.send(call)
            finally:
                runner.run(client.close())
                loop.run_until_complete(worker)

    def prepare(self, node):
        with Mq9Client(node) as client:
            client.call("API.AGENT.REGISTER", {"name": "echo"})


def clients(workload):
    return [kind(workload) for kind in (Mqtt, Kafka, Nats, Amqp, Amqp10, RocketMq, Mailbox, Tasks)]
