"""Each protocol writes and reads bucket streams on a single node, with a directory as the store (ADR 176).

tests/cluster/test_bucket_streams.py has backups, recoveries, moves and the failures of the store.
"""

import base64
import contextlib
import json
import random

import pika
import pytest
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from harness import bucket_streams, kafka, librdkafka, tasks, tier
from harness.amqp import Consumer, connect
from harness.api import Api
from harness.ctl import Ctl
from harness.mqtt import Client
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.server import Server, run_cli
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")

DISKLESS = "diskless.enable"


def large(number):
    """Returns a value that exceeds what a quiet stream replicates in a second, so that it is staged."""
    return random.Random(number).randbytes(600 << 10)


@contextlib.contextmanager
def start(directory, more=""):
    """Starts a server that is ready to stage the next write."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(bucket_streams.PATIENT_STAGING, "1")
        server = Server(directory, more=to_toml({"tier.url": f"file://{directory}/objects"}) + more)

    with contextlib.closing(server):
        bucket_streams.create(Api(server), "first")
        bucket_streams.await_staged(Api(server), "first", 1, lambda: librdkafka.write(server, "first", large(0)))
        yield server


@pytest.fixture(scope="module")
def tiered(tmp_path_factory):
    with start(tmp_path_factory.mktemp("bucket")) as server:
        yield server


def assert_staged(server, stream, values):
    routes = bucket_streams.routes(Api(server), stream)
    assert routes["staged"] >= sum(map(len, values)), routes


def create_topic(server, topic, configs):
    admin = AdminClient(librdkafka.settings(server))
    admin.create_topics([NewTopic(topic, 1, config=configs)])[topic].result(TIMEOUT)
    return admin


def test_kafka_switches_the_setting_and_reads_only_committed_transactions(tiered, token):
    admin = create_topic(tiered, token, {DISKLESS: "true"})
    producer = librdkafka.transactional_producer(tiered, token)
    librdkafka.abort(producer, token, large(0))
    librdkafka.commit(producer, token, large(1))
    assert librdkafka.read_all(tiered, token) == [large(1)]
    assert_staged(tiered, token, [large(0), large(1)])

    def described():
        (result,) = admin.describe_configs([ConfigResource("topic", token)]).values()
        return result.result(TIMEOUT)[DISKLESS].value

    assert described() == "true"
    entry = ConfigEntry(DISKLESS, "false", incremental_operation=AlterConfigOpType.SET)
    (result,) = admin.incremental_alter_configs([ConfigResource("topic", token, incremental_configs=[entry])]).values()
    result.result(TIMEOUT)
    assert described() == "false" and not Api(tiered).get(f"streams/{token}")["settings"]["bucket"]


def test_compaction_keeps_the_newest_staged_record_of_each_key(tiered, token):
    compacted = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
    create_topic(tiered, token, compacted | {DISKLESS: "true"})
    with kafka.RawClient(tiered.address("kafka")) as wire:
        for records in [(b"a", large(0), []), (b"b", b"kept", [])], [(b"a", large(1), [])]:
            assert kafka.produce(wire, token, kafka.batch(records)).error_code == 0

    assert_staged(tiered, token, [large(0), large(1)])
    wait_until(lambda: Api(tiered).get(f"streams/{token}")["records"] == 2, "the compaction", 30)
    assert librdkafka.read_all(tiered, token) == [b"kept", large(1)]


def test_mqtt_session_gets_its_staged_backlog(tiered, token):
    bucket_streams.create(Api(tiered), token)
    address = tiered.address("mqtt")
    with Client(address, client_id=token, clean=False, expiry=60) as subscriber:
        subscriber.subscribe(token, 2)
    with Client(address) as publisher:
        assert not any(publisher.publish(token, large(qos), qos).is_failure for qos in (1, 2))

    assert_staged(tiered, token, [large(1), large(2)])
    with Client(address, client_id=token, clean=False, expiry=0) as subscriber:
        assert [message.payload for message in subscriber.take(2)] == [large(1), large(2)]


def test_jetstream_keeps_the_setting_and_deduplicates_a_staged_message(tiered, token):
    tier.create_stream(tiered, token)
    bucket_streams.set_mode(Api(tiered), token, True)

    async def scenario(js):
        await js.update_stream(name=token, subjects=[token], max_msgs=10)
        acks = [await js.publish(token, large(0), headers={"Nats-Msg-Id": "one"}) for _ in range(2)]
        assert [(ack.seq, bool(ack.duplicate)) for ack in acks] == [(1, False), (1, True)]
        (message,) = await (await js.pull_subscribe(token, stream=token)).fetch(1)
        assert message.data == large(0)

    tier.with_jetstream(tiered, scenario)
    assert_staged(tiered, token, [large(0)])


def test_queue_refers_to_a_staged_record_that_survives_a_crash_and_is_not_dumped(tmp_path):
    with start(tmp_path) as server:
        bucket_streams.create(Api(server), "jobs")
        with connect(server.address("amqp")) as connection:
            channel = connection.channel()
            channel.queue_declare("work", durable=True)
            channel.queue_bind("work", "amq.topic", "jobs")
            channel.confirm_delivery()
            for body in b"before", large(0), b"after":
                channel.basic_publish("amq.topic", "jobs", body, pika.BasicProperties(delivery_mode=2))
        assert_staged(server, "jobs", [large(0)])
        stream = Api(server).get("streams/jobs")
        replicated = {route for route, size in stream["bucket_bytes"].items() if size} - {"staged"}
        assert stream["bucket_percent"] == 99 and set(stream["bucket_advice"]) == replicated, stream
        shown = Ctl(tmp_path, server).run("stream", "show", "jobs")
        assert "bucket percent" in shown and "staged" in shown, shown
        server.kill()

        assert run_cli("storage", "verify", "--data-dir", server.data).returncode == 0
        dump = run_cli("storage", "dump", "--data-dir", server.data, "--log", "jobs", "-o", "json")
        assert dump.returncode == 0 and "offsets 1 to 1 are only in the object tier" in dump.stderr, dump
        assert [json.loads(line)["offset"] for line in dump.stdout.splitlines()] == [0, 2]

        server.start()
        with connect(server.address("amqp")) as connection:
            deliveries = Consumer(connection.channel(), "work").take(3)
        assert [delivery[-1] for delivery in deliveries] == [b"before", large(0), b"after"]


def test_tenant_imports_a_staged_message_and_stages_its_own_copy(tmp_path):
    exported = '[[export]]\nname = "orders"\nstream = "orders"\n'
    imported = '[[import]]\nname = "orders"\ntenant = "billing"\nstream = "orders"\n'
    with start(tmp_path, exported + imported) as server:
        tasks.administrator(tmp_path, server)
        exporter, importer = Api(server, **tasks.ADMIN), Api(server, **tasks.ADMIN)
        assert exporter.request("PUT", "tenants/billing")[0] == 200
        importer.headers["Tenant"] = "billing"
        for api in exporter, importer:
            bucket_streams.create(api, "orders")
        wait_until(lambda: [item["state"] for item in exporter.all("imports")] == ["active"], "the import is active")

        librdkafka.write(server, "orders", large(0))
        wait_until(lambda: importer.get("streams/orders")["records"] == 1, "the importer has stored the message")
        for api in exporter, importer:
            assert bucket_streams.routes(api, "orders")["staged"] >= len(large(0))

        server.kill_and_restart()
        for api in exporter, importer:
            (record,) = api.get("streams/orders/records?offset=0")["items"]
            assert base64.b64decode(record["value"]["base64"]) == large(0)


def test_shutdown_answers_the_writes_that_wait(tmp_path):
    with start(tmp_path) as server:
        bucket_streams.create(Api(server), "orders", partitions=2)
        before = tier.metric(server, "broker_messages_in_total")
        with kafka.RawClient(server.address("kafka")) as wire:
            # At least one of the partitions belongs to a worker without connections.
            data = [kafka.produce_topic("orders", kafka.batch([(None, large(0), [])]), index) for index in (0, 1)]
            request = wire.send("Produce", 8, transactional_id=None, acks=-1, timeout_ms=10_000, topic_data=data)
            wait_until(lambda: tier.metric(server, "broker_messages_in_total") >= before + 2, "both writes wait")
            server.process.terminate()
            topics = wire.receive(request).responses
        assert [partition.error_code for topic in topics for partition in topic.partition_responses] == [0, 0]


def test_setting_is_refused_without_a_tier(server, tmp_path):
    with pytest.raises(KafkaException, match="tier.url") as refusal:
        create_topic(server, "orders", {DISKLESS: "true"})
    assert refusal.value.args[0].code() == KafkaError.INVALID_CONFIG

    (tmp_path / "robust.toml").write_text('[[stream]]\nname = "orders"\nbucket = true\n')
    checked = run_cli("config", "check", "--config", tmp_path / "robust.toml")
    assert checked.returncode != 0 and "tier.url" in checked.stderr, checked
