"""The RocketMQ topics of subjects with several levels (ADR 98), on a server with the default configuration."""

import asyncio
import contextlib
import json

import confluent_kafka
import pytest

from harness import amqp, mqtt
from harness.api import Api
from harness.nats import with_nats
from harness.rocketmq import PASSWORD, RemotingClient, message, producer, receive, simple_consumer
from harness.waiting import TIMEOUT

GRPC, REMOTING = "rocketmq", "rocketmq_remoting"
# The example of the README.
SUBJECT, DOTTED, TOPIC = "factory/line1/temp", "factory.line1.temp", "%SUBJECT%factory%line1%temp"
# Request and response codes of the remoting protocol.
HEARTBEAT, LIST_TOPICS, NO_PERMISSION = 34, 206, 16


@pytest.fixture
def server(configured):
    return configured("")


def publish(server, payload, subject=SUBJECT):
    mqtt.mosquitto_pub(server.address("mqtt"), subject, payload, qos=1)


def pulled(client, topic, offset=0):
    return [body for body, _ in client.pull(topic, "readers", offset)[1]]


@pytest.mark.parametrize("has_history", [False, True], ids=["new-subject", "subject-in-default-stream"])
def test_grpc_consumer_receives_from_mqtt(server, has_history):
    if has_history:
        publish(server, "before the topic")
    with simple_consumer(server.address(GRPC), TOPIC, "readers") as consumer:
        publish(server, "21.5")
        (got,) = receive(consumer)
        assert (got.topic, got.body) == (TOPIC, b"21.5")
        consumer.ack(got)


def test_classic_consumer_reads_what_mqtt_published_before_the_topic_existed(server):
    publish(server, "another subject", "factory/line2/temp")
    publish(server, "21.5")
    with RemotingClient(server.address(REMOTING)) as client:
        consumer = {"groupName": "readers", "subscriptionDataSet": [{"topic": TOPIC}]}
        client.call(HEARTBEAT, {"clientID": "a", "consumerDataSet": [consumer]})
        assert pulled(client, TOPIC, 0) == [b"21.5"]


def test_other_protocols_receive_from_rocketmq(server):
    def send():
        with producer(server.address(GRPC), TOPIC) as sender:
            sender.send(message(TOPIC, b"grpc"))
        with RemotingClient(server.address(REMOTING)) as client:
            assert client.send(TOPIC, b"remoting")["code"] == 0

    def expected(name):
        return [(name, b"grpc"), (name, b"remoting")]

    async def send_and_receive_through_nats(connection):
        subscription = await connection.subscribe("factory.>")
        await connection.flush()
        await asyncio.to_thread(send)
        got = [await subscription.next_msg(TIMEOUT) for _ in range(2)]
        assert sorted((one.subject, one.data) for one in got) == expected(DOTTED)

    with mqtt.Client(server.address("mqtt")) as subscriber, amqp.connect(server.address("amqp")) as connection:
        subscriber.subscribe("factory/+/temp", 1)
        channel = connection.channel()
        channel.queue_declare("readings", durable=True)
        channel.queue_bind("readings", "amq.topic", "factory.#")
        with_nats(server.address("nats"), send_and_receive_through_nats)
        assert sorted((one.topic, one.payload) for one in subscriber.take(2)) == expected(SUBJECT)
        deliveries = amqp.Consumer(channel, "readings", auto_ack=True).take(2)
        assert sorted((method.routing_key, body) for method, _, body in deliveries) == expected(DOTTED)
    config = {"bootstrap.servers": "{}:{}".format(*server.address("kafka")), "group.id": "kafka-readers"}
    with contextlib.closing(confluent_kafka.Consumer(config)) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(DOTTED, 0, 0)])
        assert sorted((one.topic(), one.value()) for one in consumer.consume(2, TIMEOUT)) == expected(DOTTED)


def test_topic_list_and_errors_have_rocketmq_names(server):
    with RemotingClient(server.address(REMOTING)) as client:
        client.create_topic(TOPIC)
        assert TOPIC in json.loads(client.request(LIST_TOPICS)[1])["topicList"]
        assert f"topic {TOPIC} has 4 queues" in client.send(TOPIC, b"x", queue=99)["remark"]
        assert "use the name orders" in client.send("%SUBJECT%orders", b"x")["remark"]


def test_captured_subject_is_consumed_through_the_topic_of_its_stream(configured):
    server = configured('[[stream]]\nname = "factory.all"\nfilters = ["factory/#"]\npartitions = 1\n')
    publish(server, "21.5")
    with RemotingClient(server.address(REMOTING)) as client:
        assert "topic %SUBJECT%factory%all already stores" in client.send(TOPIC, b"x")["remark"]
        assert pulled(client, "%SUBJECT%factory%all") == [b"21.5"]


@pytest.mark.single_node("the first user is created on the node that is asked")
def test_deny_on_the_subject_applies_to_its_topic(server):
    Api(server).request("POST", "setup", {"user": "admin", "password": PASSWORD})
    admin = Api(server, "admin", PASSWORD)
    grants = ["allow all subject **", "allow all stream **", "allow consume group readers"]
    user = {"grants": grants, "roles": [], "enabled": True}
    assert admin.request("PUT", "users/ada", user)[0] == 200
    created = admin.request("POST", "users/ada/access-keys")[1]
    login = {"key": created["access_key"], "secret": created["secret_key"]}
    with RemotingClient(server.address(REMOTING), **login) as client:
        assert client.send(TOPIC, b"secret")["code"] == 0
        assert pulled(client, TOPIC) == [b"secret"]

    grants.append("deny all subject factory/**")
    assert admin.request("PUT", "users/ada", user)[0] == 200
    with RemotingClient(server.address(REMOTING), **login) as client:
        assert client.send("%SUBJECT%office%temp", b"allowed")["code"] == 0
        assert pulled(client, "%SUBJECT%office%temp") == [b"allowed"]
        assert client.send(TOPIC, b"denied")["code"] == NO_PERMISSION
        # The grant for the stream allows the request, and the broker leaves out the denied messages.
        assert pulled(client, TOPIC) == []
    with producer(server.address(GRPC), TOPIC, **login) as sender, pytest.raises(Exception, match="failed to send"):
        sender.send(message(TOPIC, b"denied"))
    with simple_consumer(server.address(GRPC), TOPIC, "readers", **login) as consumer:
        with pytest.raises(Exception, match="failed to consume"):
            consumer.receive(32, 60)
