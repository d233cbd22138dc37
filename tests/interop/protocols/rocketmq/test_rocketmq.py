"""RocketMQ with the Python gRPC client and raw remoting requests. test_rocketmq_java.py has the Java clients."""

import concurrent.futures
import contextlib
import logging
import queue
import socket
import ssl
import struct
import time
import zlib

import confluent_kafka
import pika
import pytest
import rocketmq

from conftest import PLAIN_CLASS
from harness import amqp, mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.nats import with_nats
from harness.rocketmq import RemotingClient, configuration, message, producer, receive, simple_consumer, started
from harness.server import Server, hold_port
from harness.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.core, pytest.mark.on_cluster, pytest.mark.on_bucket]

GRPC, REMOTING = "rocketmq", "rocketmq_remoting"
SOURCES = ["amqp", "grpc", "kafka", "mqtt", "nats", "remoting"]
# The response codes of the remoting protocol.
NOT_SUPPORTED, MESSAGE_ILLEGAL, NO_PERMISSION, PULL_NOT_FOUND, OFFSET_MOVED = 3, 13, 16, 19, 21
TOPIC_NOT_FOUND, RETRY_IMMEDIATELY, INVALID_FILTER = 17, 20, 23


@pytest.fixture(scope="module")
def module_server(tmp_path_factory):
    """The proxy of INTEROP_LOGIN does not support RocketMQ, so these tests never use it."""
    with contextlib.closing(PLAIN_CLASS(tmp_path_factory.mktemp("server"))) as server:
        yield server


@pytest.fixture
def own_server(configured):
    return configured("")


@pytest.fixture
def remoting(robustmq):
    with RemotingClient(robustmq.address(REMOTING)) as client:
        yield client


@pytest.fixture
def secured(configured):
    """A server that requires authentication, and the access keys of two users of the topic `orders`."""
    server, logins = configured(""), []
    Api(server).request("POST", "setup", {"user": "admin", "password": "a password for tests"})
    admin = Api(server, "admin", "a password for tests")
    grants = ["allow all subject orders", "allow all stream orders"]
    for name in ("ada", "bob"):
        assert admin.request("PUT", f"users/{name}", {"grants": grants, "roles": [], "enabled": True})[0] == 200
        created = admin.request("POST", f"users/{name}/access-keys")[1]
        logins.append({"key": created["access_key"], "secret": created["secret_key"]})
    server.stop()
    server.more = '[security]\nanonymous = "never"\n[limits]\nmax_message_bytes = "1MiB"\n'
    server.start()
    return server, *logins


def bodies(messages):
    return sorted(one.body.decode() for one in messages)


def kafka_config(server, **more):
    return {"bootstrap.servers": "{}:{}".format(*server.address("kafka")), **more}


def publish_through_each_protocol(server, topic):
    """Publishes the name of each protocol with the tag `paid` and the property `color`, and waits for the disk."""
    headers = {"rocketmq-tag": "paid", "color": "red"}
    with producer(server.address(GRPC), topic) as sender:
        sender.send(message(topic, b"grpc", {"color": "red"}, tag="paid"))
    with RemotingClient(server.address(REMOTING)) as client:
        assert client.send(topic, b"remoting", {"TAGS": "paid", "color": "red"})["code"] == 0
    with mqtt.Client(server.address("mqtt")) as client:
        client.publish(topic, b"mqtt", 1, UserProperty=list(headers.items()))
    sender = confluent_kafka.Producer(kafka_config(server))
    sender.produce(topic, b"kafka", headers=headers)
    assert sender.flush(TIMEOUT) == 0

    async def publish(connection):
        await connection.jetstream().publish(topic, b"nats", headers=headers)

    with_nats(server.address("nats"), publish)
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", topic, b"amqp", pika.BasicProperties(delivery_mode=2, headers=headers))


def consume_through_each_protocol(server, topic):
    """Returns the payload and the headers of the messages that each protocol receives."""
    count, got = len(SOURCES), {}
    with simple_consumer(server.address(GRPC), topic, topic) as consumer:
        got["grpc"] = [(one.body, one.properties | {"rocketmq-tag": one.tag}) for one in receive(consumer, count)]
    with RemotingClient(server.address(REMOTING)) as client:
        got["remoting"] = [(body, of | {"rocketmq-tag": of["TAGS"]}) for body, of in client.pull(topic, topic)[1]]
    with mqtt.Client(server.address("mqtt")) as client:
        # An offline session would not get the NATS message, which has QoS 0.
        client.subscribe(f"$stream/{topic}@first")
        got["mqtt"] = [(one.payload, dict(one.properties.UserProperty)) for one in client.take(count)]
    with contextlib.closing(confluent_kafka.Consumer(kafka_config(server, **{"group.id": topic}))) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
        records = consumer.consume(count, TIMEOUT)
        got["kafka"] = [
            (one.value(), {name: text.decode("latin-1") for name, text in one.headers()}) for one in records
        ]

    async def fetch(connection):
        subscription = await connection.jetstream().pull_subscribe(topic, "reader", stream=topic)
        got["nats"] = [(one.data, one.headers) for one in await subscription.fetch(count, TIMEOUT)]

    with_nats(server.address("nats"), fetch)
    with amqp.connect(server.address("amqp")) as connection:
        deliveries = amqp.Consumer(connection.channel(), topic, auto_ack=True).take(count)
        got["amqp"] = [(body, properties.headers) for _, properties, body in deliveries]
    return got


@pytest.mark.parametrize("crashes", [False, True], ids=["running", "after-kill"])
def test_all_protocol_pairs_deliver(own_server, token, crashes):
    with RemotingClient(own_server.address(REMOTING)) as client:
        client.create_topic(token, queues=1)
    with amqp.connect(own_server.address("amqp")) as connection:
        channel = connection.channel()
        channel.queue_declare(token, durable=True)
        channel.queue_bind(token, "amq.topic", token)
    publish_through_each_protocol(own_server, token)
    if crashes:
        own_server.kill_and_restart()
    got = consume_through_each_protocol(own_server, token)
    assert sorted(got) == SOURCES
    for target, messages in got.items():
        fields = sorted((body.decode(), headers["rocketmq-tag"], headers["color"]) for body, headers in messages)
        assert fields == [(source, "paid", "red") for source in SOURCES], target


def test_consumer_state_delay_and_half_message_survive_kill(own_server, token):
    class Checker(rocketmq.TransactionChecker):
        def check(self, message):
            return rocketmq.TransactionResolution.COMMIT

    with RemotingClient(own_server.address(REMOTING)) as client:
        client.create_topic(token, queues=1)
    with producer(own_server.address(GRPC), token, Checker()) as sender:
        sender.send(message(token, b"done"))
        with simple_consumer(own_server.address(GRPC), token, token) as consumer:
            consumer.ack(receive(consumer)[0])
            sender.send(message(token, b"unacknowledged"))
            receive(consumer, invisible=2)
        sender.send(message(token, b"half"), sender.begin_transaction())
        sender.send(message(token, b"delayed", delivery_timestamp=int(time.time()) + 4))
    position = {"consumerGroup": f"{token}-classic", "topic": token, "queueId": 0}
    with RemotingClient(own_server.address(REMOTING)) as client:
        client.call(15, **position, commitOffset=2)
    own_server.kill_and_restart()
    with RemotingClient(own_server.address(REMOTING)) as client:
        assert client.call(14, **position) == {"offset": "2"}
    with simple_consumer(own_server.address(GRPC), token, token) as consumer:
        assert bodies(receive(consumer, 2)) == ["delayed", "unacknowledged"]
        with producer(own_server.address(GRPC), token, Checker()):
            # The client drops a check that arrives before its startup has ended. The next one follows after 30 s.
            assert bodies(receive(consumer, seconds=30 + 2 * TIMEOUT)) == ["half"]


def test_transaction_is_committed_once(remoting, token):
    half = remoting.send(token, b"once", {"TRAN_MSG": "true", "PGROUP": token})["extFields"]
    assert remoting.pull(token, token)[0]["code"] == PULL_NOT_FOUND
    for outcome in (8, 8, 12):
        remoting.call(37, commitLogOffset=int(half["msgId"][16:], 16), commitOrRollback=outcome)
    assert [body for body, _ in remoting.pull(token, token)[1]] == [b"once"]


def test_commit_that_a_full_topic_rejects_is_repeated_without_a_check(robustmq, remoting, token):
    def jetstream(call):
        with_nats(robustmq.address("nats"), lambda client: call(client.jetstream(timeout=TIMEOUT)))

    jetstream(lambda js: js.add_stream(name=token, max_msgs=1, discard="new"))
    remoting.send(token, b"first")
    properties = {"TRAN_MSG": "true", "PGROUP": token, "CHECK_IMMUNITY_TIME_IN_SECONDS": "2"}
    half = remoting.send(token, b"paid", properties)["extFields"]
    assert remoting.request(37, commitLogOffset=int(half["msgId"][16:], 16), commitOrRollback=8)[0]["code"]
    jetstream(lambda js: js.purge_stream(token))
    with RemotingClient(robustmq.address(REMOTING)) as consumer:
        messages = wait_until(lambda: consumer.pull(token, token, 1)[1], "the repeated commit", 45, 0.1)
    assert [body for body, _ in messages] == [b"paid"]


def test_simple_consumer_receives_from_every_queue_and_filters(robustmq, remoting, token):
    remoting.create_topic(token, queues=8)
    expression = rocketmq.FilterExpression("number >= 4", rocketmq.v5.model.filter_expression.FilterType.SQL)
    with simple_consumer(robustmq.address(GRPC), token, token, expression) as consumer:
        waiting = consumer.receive_async(32, 60)
        for number in range(8):
            remoting.send(token, str(number).encode(), {"number": number}, queue=number)
        found = list(waiting.result() or ())
        found += receive(consumer, 4 - len(found))
    assert bodies(found) == ["4", "5", "6", "7"]
    assert [one.delivery_attempt for one in found] == [1] * 4


def test_filter_leaves_the_records_of_other_tags_in_an_interest_stream(robustmq, remoting, token):
    api = Api(robustmq)
    stream = {"filters": [token], "settings": {"retention_policy": "interest"}}
    assert api.request("PUT", f"streams/{token}", stream)[0] == 201
    for tag in ("order", "refund"):
        assert remoting.send(token, tag.encode(), {"TAGS": tag})["code"] == 0

    with simple_consumer(robustmq.address(GRPC), token, token, rocketmq.FilterExpression("refund")) as consumer:
        [refund] = receive(consumer, 1)
        consumer.ack(refund)
    wait_until(lambda: api.get(f"streams/{token}")["records"] < 2, "the refund is deleted")
    assert api.get(f"streams/{token}")["records"] == 1


def send_in_groups(server, topic, names):
    """Sends each name in the message group of its first letter. The Kafka producer does that in one batch."""
    sender = confluent_kafka.Producer(kafka_config(server))
    for name in names:
        sender.produce(topic, name, key=name[0], partition=0)
    assert sender.flush(TIMEOUT) == 0


def test_fifo_group_blocks_only_the_message_group_also_after_kill(own_server, token):
    with RemotingClient(own_server.address(REMOTING)) as client:
        client.create_topic(token, queues=2)
        client.create_group(token, fifo=True)
    send_in_groups(own_server, token, ["a1", "a2", "b1", "a3", "b2"])
    with simple_consumer(own_server.address(GRPC), token, token) as consumer:
        a1, b1 = receive(consumer, 2)
        consumer.ack(b1)
        (b2,) = receive(consumer)
        assert bodies([a1, b1, b2]) == ["a1", "b1", "b2"]
        consumer.ack(b2)
    own_server.kill_and_restart()
    send_in_groups(own_server, token, ["a4", "c1"])
    with simple_consumer(own_server.address(GRPC), token, token) as consumer:
        assert bodies(receive(consumer)) == ["c1"]
        consumer.change_invisible_duration(a1, 1)
        for expected in (("a1", 2), ("a2", 1), ("a3", 1), ("a4", 1)):
            (one,) = receive(consumer)
            assert (one.body.decode(), one.delivery_attempt) == expected
            consumer.ack(one)


def test_fifo_group_reads_a_limited_distance_past_a_blocked_message(robustmq, remoting, token):
    remoting.create_topic(token, queues=2)
    remoting.create_group(token, fifo=True)
    send_in_groups(robustmq, token, [*(f"a{number}" for number in range(4096)), "b"])
    with simple_consumer(robustmq.address(GRPC), token, token) as consumer:
        (first,) = receive(consumer)
        assert not consumer.receive(32, 60)
        consumer.ack(first)
        assert bodies(receive(consumer, 2)) == ["a1", "b"]


@pytest.mark.parametrize("queues", [4, 300], ids=["few-queues", "more-queues-than-waits"])
def test_waiting_receives_get_a_redelivery_and_a_new_message(robustmq, remoting, token, queues):
    remoting.create_topic(token, queues)
    remoting.send(token, b"again", queue=1)
    with simple_consumer(robustmq.address(GRPC), token, token, wait=int(TIMEOUT)) as consumer:
        receive(consumer, invisible=1)
        waiting = [consumer.receive_async(1, 60) for _ in range(2)]
        concurrent.futures.wait(waiting, return_when="FIRST_COMPLETED")
        remoting.send(token, b"new", queue=queues - 1)
        assert bodies(one for each in waiting for one in each.result()) == ["again", "new"]


def test_push_consumer_retries_and_dead_letters(robustmq, token):
    attempts = queue.Queue()

    class Failing(rocketmq.MessageListener):
        def consume(self, message):
            attempts.put(message.delivery_attempt)
            return rocketmq.ConsumeResult.FAILURE

    api, path, address = Api(robustmq), f"rocketmq/groups/{token}", robustmq.address(GRPC)
    assert api.request("PUT", path, {"max_retries": 1, "retry_delays_ms": [1000]})[0] == 200
    with producer(address, token) as sender:
        sender.send(message(token, b"poison"))
    consumer = rocketmq.PushConsumer(configuration(address), token, Failing(), {token: rocketmq.FilterExpression()})
    with started(consumer), simple_consumer(address, f"%DLQ%{token}", f"{token}-reader") as letters:
        assert bodies(receive(letters, seconds=2 * TIMEOUT)) == ["poison"]
        assert api.request("DELETE", path)[0] == 409
    assert list(attempts.queue) == [1, 2]
    wait_until(lambda: api.get(path)["members"] == 0, "the consumer has left")
    group = api.get(path)
    assert (group["lag"], [(at["stream"], at["offset"]) for at in group["positions"] if at["offset"]]) == (
        0,
        [(token, 1)],
    )
    assert token in [one["name"] for one in api.all("rocketmq/groups")]
    assert api.request("DELETE", path)[0] == 204
    with simple_consumer(address, token, token) as again:
        assert bodies(receive(again)) == ["poison"], "the position was deleted with the group"


def test_ctl_manages_groups(robustmq, tmp_path, token):
    ctl = Ctl(tmp_path, robustmq)
    ctl.run("rocketmq-group", "set", token, "--fifo", "--retry-delays", "1s,1m")
    group = ctl.json("rocketmq-group", "show", token)
    assert (group["fifo"], group["max_retries"], group["retry_delays_ms"]) == (True, 16, [1_000, 60_000])
    ctl.run("rocketmq-group", "delete", token, "--yes")
    assert token not in ctl.run("rocketmq-group", "list")


def test_namespaces_have_separate_topics(robustmq, remoting, token):
    remoting.create_topic(f"eu%{token}", queues=1)
    with producer(robustmq.address(GRPC), token, namespace="eu") as sender:
        sender.send(message(token, b"eu"))
    remoting.create_topic(token)
    assert [len(remoting.pull(topic, token)[1]) for topic in (f"eu%{token}", token)] == [1, 0]


@pytest.mark.single_node("the first user is created on the node that is asked")
def test_access_key_has_the_permissions_of_its_user(configured, caplog, monkeypatch):
    # The client only logs the reason why it cannot get a route.
    monkeypatch.setattr(logging.getLogger("rocketmq-python-client"), "handlers", [caplog.handler])
    server = configured("")
    Api(server).request("POST", "setup", {"user": "admin", "password": "a password for tests"})
    admin = Api(server, "admin", "a password for tests")
    grants = ["allow all subject orders", "allow create stream orders", "allow consume group billing"]
    assert admin.request("PUT", "users/ada", {"grants": grants, "roles": [], "enabled": True})[0] == 200
    status, created = admin.request("POST", "users/ada/access-keys")
    login = {"key": created["access_key"], "secret": created["secret_key"]}
    assert status == 201 and admin.get("users/ada")["access_keys"] == [login["key"]]
    assert login["secret"] not in f"{admin.get('users')} {admin.get('audit')} {server.log()}"
    server.stop()
    server.more = '[security]\nanonymous = "never"\n'
    server.start()

    endpoint, remoting = server.address(GRPC), server.address(REMOTING)
    with RemotingClient(remoting, **login) as client:
        client.create_topic("orders", queues=1)
    with producer(endpoint, "orders", **login) as sender:
        sender.send(message("orders", b"signed"))
        with pytest.raises(Exception, match="failed to fetch topic:payroll route"):
            sender.send(message("payroll", b"denied"))
    with simple_consumer(endpoint, "orders", "billing", **login) as consumer:
        consumer.ack(receive(consumer)[0])
    for wrong in ({}, login | {"secret": "wrong"}, login | {"key": "unknown"}):
        with RemotingClient(remoting, **wrong) as client:
            assert client.send("orders", b"refused")["code"] == NO_PERMISSION
        caplog.clear()
        with producer(endpoint, "orders", **wrong) as sender, pytest.raises(Exception, match="failed to fetch topic"):
            sender.send(message("orders", b"refused"))
        assert "authentication failed" in caplog.text
    with RemotingClient(remoting, **login) as client:
        assert [body for body, _ in client.pull("orders", "billing")[1]] == [b"signed"]
        assert client.pull("orders", "another")[0]["code"] == NO_PERMISSION
        assert client.request(215, topic="orders")[0]["code"] == NO_PERMISSION
        grants.append("deny consume subject orders")
        admin.request("PUT", "users/ada", {"grants": grants, "roles": [], "enabled": True})
        assert client.pull("orders", "billing")[0]["code"] == NO_PERMISSION
        assert admin.request("DELETE", f"users/ada/access-keys/{login['key']}")[0] == 204
        assert client.input.read(1) == b"", "the connection ends with its key"


def test_heartbeats_register_a_limited_number_of_producer_groups(remoting, token):
    # The coordinator would reject the heartbeat at 4,096 registrations.
    groups = [{"groupName": f"{token}-{number}"} for number in range(4097)]
    remoting.call(34, {"clientID": token, "producerDataSet": groups})
    assert remoting.send(token, b"x", {"TRAN_MSG": "true", "PGROUP": groups[-1]["groupName"]})["code"] == 0


def test_pull_outside_the_queue_returns_the_next_offset(remoting, token):
    remoting.send(token, b"only")
    header, _ = remoting.pull(token, token, offset=9)
    assert (header["code"], header["extFields"]["nextBeginOffset"]) == (OFFSET_MOVED, "1")


def test_deleted_topic_loses_its_offsets(remoting, token):
    position = {"consumerGroup": token, "topic": token, "queueId": 0}
    remoting.send(token, b"old")
    remoting.call(15, **position, commitOffset=1)
    remoting.call(215, topic=token)
    remoting.create_topic(token)
    assert remoting.call(14, **position) == {"offset": "0"}


def test_hostile_requests_get_errors(robustmq, remoting, token):
    assert remoting.request(9999)[0]["code"] == NOT_SUPPORTED
    assert remoting.send(token, zlib.compress(bytes(17 << 20), 1), flags=1)["code"] == MESSAGE_ILLEGAL
    assert "invalid name" in remoting.send("a/#", b"x")["remark"]
    assert "no queue 99" in remoting.send(token, b"x", queue=99)["remark"]
    frames = [b"\x7f\xff\xff\xff", struct.pack(">II", 6, 2) + b"{]", struct.pack(">II", 4, 0x01FFFFFF)]
    for protocol, data in [*((REMOTING, frame) for frame in frames), (GRPC, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")]:
        with socket.create_connection(robustmq.address(protocol), TIMEOUT) as connection:
            connection.sendall(data)
            while connection.recv(4096):
                pass


@pytest.mark.single_node("between nodes, the replies arrive slowly enough to be read")
def test_waiting_pulls_do_not_multiply_a_message(robustmq, remoting, token):
    remoting.create_topic(token)
    where = {"consumerGroup": token, "topic": token, "queueId": 0, "queueOffset": 0}
    remoting.pull(token, token)
    remoting.socket.sendall(remoting.frame(11, **where, maxMsgNums=1, sysFlag=6, suspendTimeoutMillis=9000) * 100)
    # This pull takes the same steps, so the others are waiting when it returns.
    assert remoting.pull(token, token)[0]["code"] == PULL_NOT_FOUND
    with RemotingClient(robustmq.address(REMOTING)) as sender:
        assert sender.send(token, bytes(900_000))["code"] == 0
        # A further write makes sure that the pulls are answered before their responses are read.
        assert sender.send(token, b"x", queue=1)["code"] == 0
    connections = Api(robustmq).request("GET", "connections")[1]["items"]
    assert max(it["pending_bytes"] for it in connections) < 20 * 900_000
    # The other pulls continue to wait until the client reads, or tell it to ask again.
    headers = [remoting.response()[0] for _ in range(100)]
    assert {(it["code"], it["extFields"]["nextBeginOffset"]) for it in headers} <= {(0, "1"), (RETRY_IMMEDIATELY, "0")}
    assert len(remoting.pull(token, token)[1]) == 1


def pull_with_sql(client, topic, expression):
    """Returns the response code of a pull from the start of queue 0."""
    where = {"consumerGroup": topic, "topic": topic, "queueId": 0, "queueOffset": 0, "maxMsgNums": 32}
    return client.request(11, **where, sysFlag=4, expressionType="SQL92", subscription=expression)[0]["code"]


def test_sql_filter_with_a_long_list_is_cheap(robustmq, remoting, token):
    for value in ["1" * 30_000] * 48 + ["7"]:
        assert remoting.send(token, b"x", {"a": value})["code"] == 0
    start = robustmq.cpu_seconds()
    assert pull_with_sql(remoting, token, f"a IN ({'1,' * 8000}7)") == 0
    assert robustmq.cpu_seconds() - start < 1
    assert pull_with_sql(remoting, token, "a IN (b, c)") == INVALID_FILTER


def test_delayed_message_to_a_deleted_topic_is_refused(robustmq, remoting, token):
    assert remoting.send(token, b"first")["code"] == 0
    with RemotingClient(robustmq.address(REMOTING)) as other:
        other.call(215, topic=token)
    assert remoting.send(token, b"late", {"TIMER_DELAY_MS": 60_000})["code"] == TOPIC_NOT_FOUND


@pytest.mark.single_node("the first user is created on the node that is asked")
def test_every_remoting_signature_is_verified(secured):
    server, ada, _ = secured
    with RemotingClient(server.address(REMOTING), **ada) as client:
        assert client.send("orders", b"signed")["code"] == 0
        client.secret = "wrong"
        for _ in range(10):
            assert client.request(215, topic="orders")[0]["code"] == NO_PERMISSION
        assert client.input.read(1) == b"", "the connection ends after 10 failures"


def test_half_message_above_the_size_limit_of_its_topic_is_rejected(robustmq, remoting, token):
    with_nats(robustmq.address("nats"), lambda client: client.jetstream().add_stream(name=token, max_msg_size=100))
    half = {"TRAN_MSG": "true", "PGROUP": token}
    assert [remoting.send(token, bytes(size), half)["code"] for size in (100, 101)] == [0, MESSAGE_ILLEGAL]


def test_open_transactions_of_one_group_do_not_block_another(remoting, token):
    body, half = bytes(1 << 20), {"TRAN_MSG": "true", "PGROUP": token}
    assert remoting.send(token, b"x", half | {"CHECK_IMMUNITY_TIME_IN_SECONDS": 10**12})["code"] == MESSAGE_ILLEGAL
    assert [remoting.send(token, body, half)["code"] for _ in range(17)] == [0] * 17
    other = remoting.send(token, b"other", half | {"PGROUP": f"{token}-other"})["extFields"]
    remoting.call(37, commitLogOffset=int(other["msgId"][16:], 16), commitOrRollback=8)
    assert [body for body, _ in remoting.pull(token, token)[1]] == [b"other"]
    remoting.call(215, topic=token)


def test_delayed_message_enters_the_queue_that_its_producer_chose(remoting, token):
    remoting.create_topic(token, queues=4)
    for number in range(4):
        assert remoting.send(token, b"%d" % number, {"TIMER_DELAY_MS": 200}, queue=number)["code"] == 0
    for number in range(4):
        _, found = remoting.pull(token, token, queue=number, wait_ms=5_000)
        assert [body for body, _ in found] == [b"%d" % number]


@pytest.mark.performance
@pytest.mark.single_node("the test measures the memory of one process")
def test_delayed_and_half_messages_wait_on_disk(own_server, token):
    before, body = own_server.rss_bytes(), bytes(1 << 20)
    with RemotingClient(own_server.address(REMOTING)) as client:
        for properties, count in ({"DELAY": 18}, 300), ({"TRAN_MSG": "true", "PGROUP": token}, 150):
            assert [client.send(token, body, properties)["code"] for _ in range(count)] == [0] * count
    assert own_server.rss_bytes() - before < 120 << 20


def test_tls_shares_the_port(robustmq):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with context.wrap_socket(socket.create_connection(robustmq.address(GRPC), TIMEOUT)) as connection:
        assert connection.selected_alpn_protocol() == "h2"
        assert connection.recv(9)[3] == 4, "the server starts with a SETTINGS frame"


@pytest.mark.single_node("each node has its own address")
def test_name_server_returns_the_advertised_address(configured):
    server = configured("", sections={REMOTING: ['advertised_address = "mq.example:19876"']})
    with RemotingClient(server.address(REMOTING)) as client:
        assert b'"0":"mq.example:19876"' in client.request(105, topic="TBW102")[1]


@pytest.mark.single_node("tests the startup of one process")
def test_server_starts_when_the_default_port_is_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr("harness.server.optional_protocols", lambda _: ())
    with contextlib.ExitStack() as stack:
        # If the port cannot be taken, another program has it.
        with contextlib.suppress(OSError):
            stack.enter_context(hold_port(8081)).listen()
        server = stack.enter_context(contextlib.closing(Server(tmp_path)))
        assert "port 8081 is in use by another program" in server.log()
