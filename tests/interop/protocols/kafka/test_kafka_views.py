"""Device data as Kafka topics, and the permissions of views, administration and the schema registry."""

import json
import re
import struct

import pytest
from confluent_kafka import OFFSET_INVALID, Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.error import SchemaRegistryError

from harness.api import Api
from harness.kafka import bootstrap, kcat
from harness.mqtt_packets import text
from harness.probes import KafkaProbe, MqttProbe, array_of_one
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until

pytestmark = pytest.mark.on_shards

PASSWORD = "a password for tests"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("kafka-views")
    password = ADMIN_PASSWORD
    server = start_with_admin(directory)
    server.admin = Api(server, "admin", password)
    add_user(server, "root", "allow all subject **", "allow all stream **", "allow all group **", "allow all schema **")
    yield server
    server.close()


def add_user(server, name, *grants):
    assert server.admin.request("PUT", f"users/{name}", {"grants": grants})[0] < 300
    assert server.admin.request("PUT", f"users/{name}/password", {"password": PASSWORD})[0] < 300


def login(user):
    sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    return sasl | {"sasl.username": user, "sasl.password": PASSWORD}


def run(server, user, *arguments, given=None):
    options = [word for name, value in login(user).items() for word in ("-X", f"{name}={value}")]
    return kcat(server.address("kafka"), *options, *arguments, given=given)


def topics(server, user):
    return {topic["topic"] for topic in json.loads(run(server, user, "-L", "-J"))["topics"]}


def read(server, user, topic):
    """Returns the subject header and the value of each record."""
    lines = run(server, user, "-C", "-t", topic, "-e", "-q", "-f", "%h %s\n")
    return sorted(re.findall(r"robust\.subject=.*", lines))


def probe(server, user):
    return KafkaProbe(server.address("kafka"), user, PASSWORD)


def test_subjects_are_listed_and_read_through_overlapping_views(broker):
    for name, subjects in {"temps": "factory/+/temp", "line1": "factory/1/#"}.items():
        assert broker.admin.request("PUT", f"views/{name}", {"filter": subjects})[0] == 201
    device = MqttProbe(broker.address("mqtt"), "root", PASSWORD)
    device.packet(0x30, text(b"factory/1/temp") + b"\0qos0")
    assert device.publish("factory/2/temp") and device.publish("factory/1/speed") and device.publish("office/door")
    first, second = "robust.subject=factory/1/temp qos0", "robust.subject=factory/2/temp x"
    wait_until(lambda: read(broker, "root", "temps") == [first, second], "the view has both records")
    assert read(broker, "root", "line1") == ["robust.subject=factory/1/speed x", first]
    assert {"temps", "line1", "factory.2.temp", "office.door"} <= topics(broker, "root")

    assert device.subscribe("factory/3/temp", keep=True)
    run(broker, "root", "-P", "-t", "temps", "-H", "robust.subject=factory/3/temp", given="21\n")
    kind, length = device.wire.read(2)
    body = device.wire.read(length)
    assert kind == 0x30 and body.startswith(text(b"factory/3/temp")) and body.endswith(b"21")
    with pytest.raises(AssertionError, match="(?i)validate record"):
        run(broker, "root", "-P", "-t", "temps", "-H", "robust.subject=office/door", given="open\n")

    add_user(broker, "ada", "allow all subject factory/**", "allow all stream temps", "deny all subject factory/2/**")
    listed = topics(broker, "ada")
    assert "factory.1.speed" in listed and not listed & {"factory.2.temp", "office.door"}
    assert read(broker, "ada", "line1") == ["robust.subject=factory/1/speed x", first]
    assert not probe(broker, "ada").fetch("temps") and not probe(broker, "ada").fetch("factory.2.temp")
    assert not MqttProbe(broker.address("mqtt"), "ada", PASSWORD, "replay").subscribe("$stream/temps@first")
    with pytest.raises(AssertionError, match="(?i)authoriz"):
        run(broker, "ada", "-P", "-t", "temps", "-H", "robust.subject=factory/2/temp", given="99\n")
    assert read(broker, "root", "temps") == [first, second, "robust.subject=factory/3/temp 21"]


@pytest.mark.parametrize(
    ("grants", "is_allowed"),
    [
        (["allow consume stream __consumer_offsets", "allow describe group **"], True),
        (["allow consume subject **", "allow describe group **"], False),
        (["allow consume stream **", "allow all group own"], False),
        (["allow consume stream **", "allow all group **", "deny describe group payroll"], False),
    ],
    ids=["monitor", "subjects", "one group", "denied group"],
)
def test_reading_consumer_offsets_requires_access_to_all_groups(broker, token, grants, is_allowed):
    run(broker, "root", "-P", "-t", token, given="1\n")
    address = "{}:{}".format(*broker.address("kafka"))
    consumer = Consumer(login("root") | {"bootstrap.servers": address, "group.id": "payroll"})
    consumer.commit(offsets=[TopicPartition(token, 0, 1)], asynchronous=False)
    consumer.close()
    add_user(broker, token, *grants)
    assert probe(broker, token).fetch("__consumer_offsets") == is_allowed
    assert (
        MqttProbe(broker.address("mqtt"), token, PASSWORD, token).subscribe("$stream/__consumer_offsets") == is_allowed
    )
    assert (Api(broker, token, PASSWORD).request("GET", "streams/__consumer_offsets/records")[0] == 200) == is_allowed


def test_administration_requires_permissions(broker):
    run(broker, "root", "-P", "-t", "ledger", given="1\n")
    add_user(broker, "eve", "allow all stream own", "allow all group own")
    ledger, zero = text(b"ledger"), array_of_one(bytes(4))
    for user, is_allowed in (("eve", False), ("root", True)):
        client = probe(broker, user)
        create_partitions = array_of_one(ledger + struct.pack(">ii", 2, -1)) + struct.pack(">ib", 1000, 0)
        assert client.is_authorized(37, 0, create_partitions, 8 + len(ledger)) == is_allowed
        epoch_end = array_of_one(ledger + array_of_one(struct.pack(">iii", 0, -1, 0)))
        assert client.is_authorized(23, 2, epoch_end, 12 + len(ledger)) == is_allowed
        assert client.is_authorized(47, 0, text(b"payroll") + array_of_one(ledger + zero), 0) == is_allowed
        assert (b"ledger" in client.call(35, 1, struct.pack(">i", -1))) == is_allowed
        retention = array_of_one(text(b"log.retention.ms") + b"\0" + text(b"1000"))
        assert not client.is_authorized(44, 0, array_of_one(b"\x04" + text(b"") + retention) + b"\0", 8)


def test_the_schema_registry_requires_permissions(broker):
    url = "http://{}:{}/schema-registry".format(*broker.address("http"))
    add_user(broker, "bob", "allow alter schema own")
    root, bob = (
        SchemaRegistryClient({"url": url, "basic.auth.user.info": f"{of}:{PASSWORD}"}) for of in ("root", "bob")
    )
    secret = root.register_schema("secret", Schema('"long"', "AVRO"))
    bob.register_schema("own", Schema('"string"', "AVRO"))
    assert bob.get_subjects() == ["own"]
    for status, attempt in (
        (401, SchemaRegistryClient({"url": url}).get_subjects),
        (404, lambda: bob.get_schema(secret)),
        (403, lambda: bob.get_latest_version("secret")),
        (403, lambda: bob.register_schema("secret", Schema('"double"', "AVRO"))),
        (403, lambda: bob.delete_subject("own")),
        (403, lambda: bob.set_compatibility(level="NONE")),
    ):
        with pytest.raises(SchemaRegistryError) as rejection:
            attempt()
        assert rejection.value.http_status_code == status


def test_a_stream_can_require_only_a_schema_that_its_creator_can_describe(broker):
    add_user(broker, "sam", "allow all stream sam**", "allow describe schema public")
    for schema, status in (("secret", 403), ("public", 201)):
        body = {"settings": {"schema": schema}}
        assert Api(broker, "sam", PASSWORD).request("PUT", f"streams/sam-{schema}", body)[0] == status


def test_deleting_offsets_requires_the_permission_to_read_the_topic(broker, token):
    run(broker, "root", "-P", "-t", token, given="1\n")
    consumer = Consumer(login("root") | {"bootstrap.servers": bootstrap(broker), "group.id": token})
    consumer.commit(offsets=[TopicPartition(token, 0, 1)], asynchronous=False)
    request = text(token.encode()) + array_of_one(text(token.encode()) + array_of_one(bytes(4)))
    for action, code, offset in (("describe", 29, 1), ("consume", 0, OFFSET_INVALID)):
        add_user(broker, token, "allow all group **", f"allow {action} stream {token}")
        assert probe(broker, token).call(47, 0, request)[-2:] == struct.pack(">h", code)
        assert consumer.committed([TopicPartition(token, 0)], 10)[0].offset == offset
    consumer.close()


def test_moving_a_group_requires_the_permission_to_read_the_whole_topic(broker, token):
    def error_of(commit, *arguments, **more):
        try:
            commit(*arguments, **more)
        except KafkaException as failure:
            return failure.args[0].name()

    assert broker.admin.request("PUT", f"streams/{token}", {"filters": [f"{token}/#"], "partitions": 1})[0] == 201
    grants = [f"allow all {kind} **" for kind in ("stream", "group", "transactional_id")]
    denied = [f"deny consume subject {token}/secret"], "TOPIC_AUTHORIZATION_FAILED", 403
    for user, (denies, error, status) in {f"{token}-a": ([], None, 200), f"{token}-b": denied}.items():
        add_user(broker, user, *grants, *denies)
        options, offsets = login(user) | {"bootstrap.servers": bootstrap(broker)}, [TopicPartition(token, 0, 0)]
        consumer, producer = Consumer(options | {"group.id": token}), Producer(options | {"transactional.id": user})
        assert error_of(consumer.commit, offsets=offsets, asynchronous=False) == error
        assert (
            Api(broker, user, PASSWORD).request("POST", f"groups/{token}/reset-offsets", {"to": "latest"})[0] == status
        )
        producer.list_topics(token, 10)
        producer.init_transactions(30)
        producer.begin_transaction()
        assert error_of(producer.send_offsets_to_transaction, offsets, consumer.consumer_group_metadata(), 10) == error
        producer.abort_transaction(10)
        consumer.close()


def admin_client(server):
    return AdminClient(login("root") | {"bootstrap.servers": bootstrap(server), "allow.auto.create.topics": False})


def create_view(server, name, subjects):
    assert server.admin.request("PUT", f"views/{name}", {"filter": subjects})[0] == 201


def retention_ms(server, topic):
    admin = admin_client(server)
    (described,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    return int(described.result(10)["retention.ms"].value)


def test_a_deny_for_a_named_view_applies_to_its_subjects(broker):
    assert MqttProbe(broker.address("mqtt"), "root", PASSWORD).publish("hr/ada/pay")
    add_user(broker, "clerk", "allow all subject **", "allow all stream **", "deny all stream salaries")

    def can_read():
        return probe(broker, "clerk").fetch("hr.ada.pay")

    assert can_read()
    create_view(broker, "salaries", "hr/+/pay")
    assert not can_read()
    assert Api(broker, "clerk", PASSWORD).request("PUT", "views/copy", {"filter": "hr/+/pay"})[0] == 403
    broker.kill_and_restart()
    assert not can_read()
    assert broker.admin.request("DELETE", "streams/salaries")[0] < 300
    assert can_read()


def test_the_figures_of_a_named_view_need_the_permission_to_read_it(broker):
    create_view(broker, "sizes", "sizes/#")
    assert MqttProbe(broker.address("mqtt"), "root", PASSWORD).publish("sizes/private")
    add_user(broker, "writer", "allow all subject sizes/public")
    for api, is_shown in ((broker.admin, True), (Api(broker, "writer", PASSWORD), False)):
        assert (api.get("streams/sizes")["partition_details"][0]["end_offset"] > 0) == is_shown


def test_a_view_with_too_many_partitions_fails_instead_of_blocking_new_topics(broker):
    create_view(broker, "wide", "wide/#")
    admin, body = admin_client(broker), {"partitions": 600, "durability": "memory"}
    for name in ("wide.a", "wide.b"):
        assert broker.admin.request("PUT", f"streams/{name}", body)[0] == 201
        assert broker.admin.request("DELETE", f"streams/{name}")[0] < 300
    assert admin.list_topics("wide", 10).topics["wide"].error.name() == "POLICY_VIOLATION"
    assert "too many partitions" in broker.log()
    assert broker.admin.request("DELETE", "streams/wide")[0] < 300
    create_view(broker, "wide", "wide/#")
    assert admin.list_topics("wide", 10).topics["wide"].error is None


@pytest.mark.parametrize(
    ("configs", "record", "error"),
    [
        ({}, {"headers": {"robust.subject": "batch/denied"}}, "TOPIC_AUTHORIZATION_FAILED"),
        ({"message.timestamp.before.max.ms": "60000"}, {"timestamp": 5}, "INVALID_TIMESTAMP"),
        ({"cleanup.policy": "compact"}, {"key": None}, "INVALID_RECORD"),
    ],
    ids=["permission", "timestamp", "key"],
)
def test_a_rejected_batch_for_a_named_view_has_no_effect(broker, token, configs, record, error):
    admin = admin_client(broker)
    admin.create_topics([NewTopic(f"batch.{token}", 1, config=configs)])[f"batch.{token}"].result(10)
    create_view(broker, token, "batch/#")
    add_user(broker, token, f"allow publish subject batch/{token}")
    settings = {"bootstrap.servers": bootstrap(broker), "linger.ms": 5_000, "batch.num.messages": 2}
    producer, errors = Producer(login(token) | settings), []
    producer.list_topics(token, 10)
    valid = {"key": "k", "value": "v", "headers": {"robust.subject": f"batch/{token}"}, "partition": 0}
    for fields in (valid, valid | record):
        producer.produce(token, **fields, on_delivery=lambda error, _: errors.append(error and error.name()))
    wait_until(lambda: producer.poll(0.05) >= 0 and len(errors) == 2, "both records are answered")
    assert errors == [error] * 2 and read(broker, "root", token) == []


def test_a_kafka_write_keeps_the_retention_and_the_view_partition_of_a_device(broker):
    create_view(broker, "meters", "meter/+")
    device = MqttProbe(broker.address("mqtt"), "root", PASSWORD)
    for age_ms in (3_600_000, 7_200_000):
        assert broker.admin.request("PATCH", "streams/_default", {"max_age_ms": age_ms})[0] < 300
        assert device.publish("meter/1") and device.publish(f"gate/{age_ms}")
        for topic in ("meter.1", f"gate.{age_ms}"):
            assert retention_ms(broker, topic) == age_ms
            run(broker, "root", "-P", "-t", topic, given="command\n")
            assert retention_ms(broker, topic) == age_ms
    assert retention_ms(broker, "meters") == 7_200_000
    assert run(broker, "root", "-C", "-t", "meters", "-e", "-q", "-f", "%p %s,") == "0 x,0 command," * 2


def test_changing_or_purging_a_view_names_the_remedy(broker):
    create_view(broker, "fixed", "fixed/#")
    entry = ConfigEntry("retention.ms", "1", incremental_operation=AlterConfigOpType.SET)
    admin, resource = admin_client(broker), ConfigResource("topic", "fixed", incremental_configs=[entry])
    with pytest.raises(KafkaException, match="a view has no settings of its own"):
        admin.incremental_alter_configs([resource])[resource].result(10)
    assert "purge the streams" in str(broker.admin.request("POST", "streams/fixed/purge", {}))


def test_an_empty_cleanup_policy_suspends_the_retention(broker, token):
    admin = admin_client(broker)
    admin.create_topics([NewTopic(token, 1, config={"cleanup.policy": "", "retention.ms": "5000"})])[token].result(10)
    assert retention_ms(broker, token) == 5_000
    assert broker.admin.get(f"streams/{token}")["settings"].get("max_age_ms") is None
    entry = ConfigEntry("cleanup.policy", "delete", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", token, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(10)
    assert broker.admin.get(f"streams/{token}")["settings"]["max_age_ms"] == 5_000
