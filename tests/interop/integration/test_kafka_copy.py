"""A Kafka source with `keep_offsets`. The remote side is a second RobustMQ or, with the marker `jvm`, Kafka."""

import contextlib
import functools
import json
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness import amqp, librdkafka, mqtt, nats
from harness.api import Api
from harness.cluster import BalancedCluster
from harness.kafka import RawClient, batch, fetch, has_leaders, produce
from harness.kafka_broker import KafkaBroker
from harness.kafka_copy import PATH, commit, committed, connector, consumer, contents
from harness.server import HOST, Server
from harness.tasks import ADMIN, Proxy, administrator, set_up, table, wait_for_status
from harness.waiting import TIMEOUT, wait_until

KAFKA = functools.partial(KafkaBroker, more="log.cleaner.backoff.ms=200\n")
SHARDED = functools.partial(BalancedCluster, data_shards=3)


@pytest.fixture
def start(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield lambda kind=Server, **more: stack.enter_context(
            contextlib.closing(kind(tmp_path_factory.mktemp("server"), **more))
        )


@pytest.fixture
def remote(start):
    """A server with two records in the topic `orders`."""
    server = start()
    librdkafka.new_topic(server, "orders")
    librdkafka.write(server, "orders", b"0", b"1")
    return server


def administer(server, operation, *arguments):
    admin = AdminClient(librdkafka.settings(server))
    return [result.result(TIMEOUT) for result in getattr(admin, operation)(list(arguments)).values()]


def add_user(server, home, grants):
    options = [f"--grant={grant}" for grant in grants]
    administrator(home, server).run("user", "create", "limited", "--password-file", home / "password", *options)
    return ADMIN | {"user": "limited"}


def promotion_error(server):
    return set_up(server).request("POST", f"{PATH}/promote", {})[1]["error"]["code"]


def wait_for_error(api, text):
    wait_until(lambda: text in (api.get(PATH)["error"] or ""), f"the connector reports {text!r}", 30)


@pytest.mark.parametrize(
    ("origin", "target"),
    [(Server, Server), pytest.param(KAFKA, SHARDED, marks=pytest.mark.jvm)],
    ids=["node", "kafka-to-cluster"],
)
def test_copy_equals_its_origin_when_server_is_killed(start, origin, target, tmp_path):
    remote = start(origin)
    topics = {
        "orders": {"retention.ms": "-1"},
        "app.stamped": {"message.timestamp.type": "LogAppendTime", "compression.type": "gzip"},
        "compacted": {"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0.01"},
    }
    if origin is not KAFKA:
        # The two sides would otherwise compact at different times.
        topics["compacted"]["min.compaction.lag.ms"] = "3600000"
    administer(remote, "create_topics", *(NewTopic(name, 3, config=config) for name, config in topics.items()))
    with RawClient(remote.address("kafka")) as wire:
        wait_until(lambda: all(has_leaders(wire, name, 3) for name in topics), "the topics have leaders")
    producer = Producer(librdkafka.settings(remote, {"compression.type": "zstd", "enable.idempotence": True}))
    transactions = librdkafka.transactional_producer(remote, "orders")

    def write():
        for topic in ("orders", "app.stamped"):
            for number in range(300):
                key, headers = (None, []) if number % 2 else (b"key", [("robust.flags", b"x"), ("empty", None)])
                producer.produce(topic, str(number) * 50, key, number % 3, timestamp=1000 + number, headers=headers)
        assert producer.flush(TIMEOUT) == 0
        librdkafka.commit(transactions, "orders", b"committed", b"committed")
        librdkafka.abort(transactions, "orders", b"aborted")

    def is_compacted():
        producer.produce("compacted", b"last", str(contents(remote, "compacted")[-1]), 0)
        assert producer.flush(TIMEOUT) == 0
        return contents(remote, "compacted")[0][0] > 0

    for key, value in zip("abacadd", [*"123456", None]):
        producer.produce("compacted", value, key, 0)
    write()
    if origin is KAFKA:
        wait_until(is_compacted, "compaction leaves gaps", 60)
    administer(remote, "delete_records", TopicPartition("orders", 0, 7), TopicPartition("app.stamped", 1, 7))
    server = start(target, more=connector(remote, topics))
    wait_for_status(server, PATH, 60, state="running", backlog=0, expired=0)
    write()
    librdkafka.add_partitions(remote, "orders", 4)
    librdkafka.write(remote, "orders", b"added", partition=3)
    server.kill_and_restart()
    write()
    commit(remote, "billing", 150)
    administrator(tmp_path, server).run("connector", "promote", "move")

    assert committed(server, "billing") == 150
    for topic, config in topics.items():
        (copied,) = administer(server, "describe_configs", ConfigResource("topic", topic))
        assert {name: copied[name].value for name in config} == config
    places = [("orders", 3), *((topic, number) for topic in topics for number in range(3))]
    with ThreadPoolExecutor(2 * len(places)) as pool:
        reads = {place: [pool.submit(contents, side, *place) for side in (server, remote)] for place in places}
    for place, (copy, original) in reads.items():
        assert copy.result() == original.result(), place
    remote_end = reads["orders", 0][1].result()[-1]
    server.kill_and_restart()
    wait_for_status(server, PATH, login=ADMIN, state="promoted")
    librdkafka.write(server, "orders", b"new")
    assert contents(server, "orders")[-2][::3] == (remote_end, b"new")


def test_copy_splits_batches_that_exceed_one_write(start, remote):
    options = {"compression.type": "lz4", "linger.ms": 1000, "batch.num.messages": 25_000}
    producer = Producer(librdkafka.settings(remote, options | {"batch.size": 4 << 20, "message.max.bytes": 4 << 20}))
    for value in [*(f"{number:0100}" for number in range(25_000)), "x" * 900_000]:
        producer.produce("orders", value)
    assert producer.flush(TIMEOUT) == 0
    server = start(more=connector(remote))
    wait_for_status(server, PATH, sent=25_003, failures=0)
    assert contents(server, "orders") == contents(remote, "orders")


def test_offset_before_the_first_committed_record_is_valid_unless_the_origin_has_deleted_it(start, remote):
    librdkafka.abort(librdkafka.transactional_producer(remote, "orders"), "orders", b"aborted")
    librdkafka.write(remote, "orders", b"4")
    administer(remote, "delete_records", TopicPartition("orders", 0, 2))
    server = start(more=connector(remote))
    wait_for_status(server, PATH, sent=1)
    with RawClient(server.address("kafka")) as wire:
        errors = [fetch(wire, "orders", offset).error_code for offset in range(5)]
    assert errors == [KafkaError.OFFSET_OUT_OF_RANGE] * 2 + [0] * 3
    commit(server, "billing", 2)
    with consumer(server, "billing") as client:
        client.assign([TopicPartition("orders", 0)])
        assert client.poll(TIMEOUT).value() == b"4"


def test_remote_configs_replace_a_local_change(start, remote):
    def retention():
        return administer(server, "describe_configs", ConfigResource("topic", "orders"))[0]["retention.ms"].value

    server = start(more=connector(remote))
    wait_for_status(server, PATH, state="running", sent=2)
    copied = retention()
    administer(server, "alter_configs", ConfigResource("topic", "orders", set_config={"retention.ms": "9000000"}))
    wait_until(lambda: retention() == copied, "the topic has the remote value again", 30, 0.5)


def test_partition_that_exists_only_in_the_copy_prevents_the_promotion(start, remote):
    server = start(more=connector(remote))
    wait_for_status(server, PATH, state="running", sent=2)
    librdkafka.add_partitions(server, "orders", 2)
    wait_for_error(Api(server), "more partitions here than its origin")
    assert promotion_error(server) == "conflict"


def test_forced_promotion_fails_for_a_topic_without_a_copy(start, remote):
    more = connector(remote)
    remote.stop()
    status, body = set_up(start(more=more)).request("POST", f"{PATH}/promote", {"force": True})
    assert status == 409 and "topic orders has no copy" in body["error"]["message"]


def test_copy_refuses_other_writers_until_it_is_promoted_by_force(start, remote):
    server = start(more=connector(remote))
    wait_for_status(server, PATH, sent=2)
    # No change of the settings opens the topic.
    administer(server, "alter_configs", ConfigResource("topic", "orders", set_config={"retention.ms": "9000000"}))
    assert Api(server).request("PATCH", "streams/orders", {"max_records": 99})[0] == 200
    with nats.RawClient(server.address("nats")) as client:
        update = b'{"name": "orders", "subjects": ["orders"], "max_msgs": 98}'
        client.send(b"SUB _INBOX.a 1\r\nPUB $JS.API.STREAM.UPDATE.orders _INBOX.a %d\r\n%s\r\n" % (len(update), update))
        assert json.loads(client.message()[-1])["config"]["max_msgs"] == 98
    with RawClient(server.address("kafka")) as wire:
        assert "promote" in produce(wire, "orders", batch([(None, b"refused", [])])).error_message
    with nats.RawClient(server.address("nats")) as client:
        client.send(b"SUB _INBOX.a 1\r\n" + b"PUB orders 1\r\nx\r\n" * 10 + b"PUB orders _INBOX.a 1\r\nx\r\n")
        assert b"seq" not in client.message()[-1]
    # A marker would take an offset too.
    transactions = librdkafka.transactional_producer(server, "orders")
    with pytest.raises(KafkaException):
        librdkafka.commit(transactions, "orders", b"refused")
    transactions.abort_transaction(TIMEOUT)
    librdkafka.write(remote, "orders", b"2")
    wait_for_status(server, PATH, sent=3, failures=0)
    remote.stop()
    assert promotion_error(server) == "conflict"
    assert Api(server, **ADMIN).request("POST", f"{PATH}/promote", {"force": True})[0] == 200
    librdkafka.write(server, "orders", b"3")
    assert librdkafka.read_all(server, "orders") == [b"0", b"1", b"2", b"3"]


def test_copy_refuses_mqtt_amqp_and_dead_letters(start, remote):
    server = start(more=connector(remote))
    wait_for_status(server, PATH, sent=2)
    with mqtt.RawClient(server.address("mqtt")) as client:
        client.connect()
        client.send(mqtt.publish_packet("orders", b"x") * 10 + mqtt.publish_packet("orders", b"x", qos=1))
        assert client.packet()[-1][2] >= 0x80
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        route = {"x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": "orders"}
        channel.queue_declare("expiring", durable=True, arguments=route | {"x-message-ttl": 0})
        channel.queue_declare("dead", durable=True)
        channel.queue_bind("dead", "amq.topic", "orders")
        channel.basic_publish("", "expiring", b"dead", pika.BasicProperties(delivery_mode=2))
        wait_until(lambda: channel.basic_get("dead", auto_ack=True)[2], "the bound queue gets the dead letter")
        with pytest.raises(pika.exceptions.AMQPChannelError):
            channel.basic_publish("amq.topic", "orders", b"x")
    assert contents(server, "orders") == contents(remote, "orders")


def test_promotion_waits_for_a_transaction_and_moves_no_group_back(start, remote, tmp_path):
    commit(remote, "moved", 1)
    transactions = librdkafka.transactional_producer(remote, "orders")
    librdkafka.begin(transactions, "orders", b"2")
    commit(remote, "ahead", 3)
    server = start(more=connector(remote))
    wait_for_status(server, PATH, state="running", backlog=1)
    assert 0 <= committed(server, "ahead") <= 2
    commit(server, "moved", 2)
    assert promotion_error(server) == "pending"
    transactions.commit_transaction(TIMEOUT)
    administrator(tmp_path, server).run("connector", "promote", "move")
    assert (committed(server, "moved"), committed(server, "ahead")) == (2, 3)
    assert librdkafka.read_all(server, "orders") == [b"0", b"1", b"2"]


def test_copy_stops_when_its_origin_is_created_again(start, remote):
    server = start(more=connector(remote))
    wait_for_status(server, PATH, sent=2)
    administer(remote, "delete_topics", "orders")
    librdkafka.new_topic(remote, "orders")
    librdkafka.write(remote, "orders", b"a", b"b")
    wait_for_error(Api(server), "no longer continues")
    assert promotion_error(server) == "conflict"
    administer(server, "delete_topics", "orders")
    wait_for_status(server, PATH, login=ADMIN, sent=4)
    assert librdkafka.read_all(server, "orders") == [b"a", b"b"]


def test_copy_leaves_an_existing_topic_alone(start, remote):
    server = start(more=table("stream", name="orders") + connector(remote))
    wait_for_error(Api(server), "is not a copy")
    assert contents(server, "orders") == [0]


def test_copy_is_confined_to_its_creator_and_the_allowed_hosts(start, remote, tmp_path):
    server = start(more=f'[security]\nallowed_hosts = ["{HOST}"]\n')
    admin = set_up(server)
    grants = ["allow alter admin connector-definitions", "allow create,describe,alter,consume stream orders"]
    login = add_user(server, tmp_path, grants)
    api = Api(server, **login)
    status, body = api.request("PUT", PATH, {"definition": connector(remote, schema_registry="http://10.0.0.1")})
    assert status == 400 and "allowed_hosts" in body["error"]["message"]
    assert api.request("PUT", PATH, {"definition": connector(remote)})[0] == 200
    wait_for_error(admin, "permission denied")
    assert admin.request("PUT", PATH, {"definition": connector(remote)})[0] == 200
    wait_until(lambda: admin.get(PATH)["sent"] == 2, "the records are copied")


def registry_url(server):
    return f"http://{HOST}:{server.ports['http']}/schema-registry"


def registry(server, method, path, body=None, login=ADMIN):
    data, headers = (
        body and json.dumps(body).encode(),
        {"Content-Type": "application/json"} | Api(server, **login).headers,
    )
    request = urllib.request.Request(f"{registry_url(server)}/{path}", data, headers, method=method)
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return json.load(response)


def register(server, subject, name, kind="int", login=ADMIN, **more):
    schema = json.dumps({"type": "record", "name": name, "fields": [{"name": "a", "type": kind}]})
    return registry(server, "POST", f"subjects/{subject}/versions", {"schema": schema} | more, login)["id"]


def test_schemas_keep_their_ids(start, remote, tmp_path):
    authorization = set_up(remote).headers["Authorization"]
    registry(remote, "PUT", "config/orders-value", {"compatibility": "NONE"})
    register(remote, "removed", "Removed")
    for query in ("", "?permanent=true"):
        registry(remote, "DELETE", f"subjects/removed{query}")
    register(remote, "types%2Fitem", "Item")
    register(remote, "orders-value", "Order")
    item = {"name": "Item", "subject": "types/item", "version": 1}
    register(remote, "orders-value", "Order", "Item", references=[item])
    registry(remote, "DELETE", "subjects/orders-value/versions/1")
    keys = {"schema_registry": registry_url(remote), "schema_registry_authorization": authorization}
    server = start(more=connector(remote, **keys))
    administrator(tmp_path, server).run("connector", "copy-schemas", "move")
    last = register(remote, "orders-value", "Order", "string")
    administrator(tmp_path, server).run("connector", "promote", "move")
    for path in ("schemas", "schemas?deleted=true", "config/orders-value"):
        assert registry(server, "GET", path) == registry(remote, "GET", path)
    assert register(server, "other", "Other") == last + 1


@pytest.mark.parametrize("is_registered_again", [False, True])
def test_deleted_schemas_can_be_copied_repeatedly(start, remote, is_registered_again, tmp_path):
    authorization = set_up(remote).headers["Authorization"]
    register(remote, "item", "Item")
    register(remote, "order", "Order", "Item", references=[{"name": "Item", "subject": "item", "version": 1}])
    for subject in ("order", "item"):
        registry(remote, "DELETE", f"subjects/{subject}")
    if is_registered_again:
        register(remote, "item", "Item")
    keys = {"schema_registry": registry_url(remote), "schema_registry_authorization": authorization}
    server = start(more=connector(remote, **keys))
    ctl = administrator(tmp_path, server)
    for _ in range(2):
        ctl.run("connector", "copy-schemas", "move")
        for path in ("schemas", "schemas?deleted=true"):
            assert registry(server, "GET", path) == registry(remote, "GET", path)


def test_promotion_continues_after_its_request_when_registry_is_slow(start, remote):
    register(remote, "orders-value", "Order", login={})
    with contextlib.closing(Proxy((HOST, remote.ports["http"]))) as proxy:
        answers = threading.Event()
        proxy.admit = lambda _: answers.wait(60)
        url = "http://{}:{}/schema-registry".format(*proxy.address)
        server = start(more=connector(remote, schema_registry=url, timeout="60s"))
        wait_for_status(server, PATH, sent=2)
        assert promotion_error(server) == "pending"
        answers.set()
        wait_for_status(server, PATH, login=ADMIN, state="promoted")
    assert registry(server, "GET", "subjects") == ["orders-value"]
    assert "promote connector" in json.dumps(Api(server, **ADMIN).get("audit"))


def test_import_accepts_an_invalid_avro_default(start):
    server = start()
    schema = json.dumps({"type": "record", "name": "A", "fields": [{"name": "a", "type": "string", "default": None}]})
    assert registry(server, "POST", "subjects/a/versions?import=true", {"schema": schema, "id": 7}, {}) == {"id": 7}
    assert registry(server, "POST", "subjects/a/versions", {"schema": schema}, {}) == {"id": 7}


@pytest.mark.parametrize("subject", ["orders-value", "other"])
def test_promotion_fails_when_an_id_has_another_schema(start, remote, subject, tmp_path):
    server = start(more=connector(remote, schema_registry=registry_url(remote)))
    assert register(remote, "orders-value", "Order", login={}) == register(server, subject, "Other", login={})
    assert "another schema" in administrator(tmp_path, server).run("connector", "promote", "move", code=6)
    wait_for_status(server, PATH, login=ADMIN, state="running")


def test_import_of_an_id_needs_the_permission_for_all_subjects(start, tmp_path):
    server = start()
    login = add_user(server, tmp_path, ["allow alter schema own"])
    assert registry(server, "POST", "subjects/own/versions", {"schema": '"int"'}, login) == {"id": 1}
    with pytest.raises(urllib.error.HTTPError, match="403"):
        registry(server, "POST", "subjects/own/versions?import=true", {"schema": '"long"', "id": 7}, login)
