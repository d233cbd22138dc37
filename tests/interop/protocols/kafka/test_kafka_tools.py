"""Kafka's command line tools, MirrorMaker 2 and Kafka Connect in distributed mode."""

import contextlib
import json
import os
import re
import urllib.request

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from harness import cold_reads
from harness.kafka import bootstrap, finish, java, kcat, running_java
from harness.kafka_broker import KafkaBroker
from harness.mqtt import Client
from harness.paths import CLIENTS
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.server import HOST, reserve_port
from harness.waiting import wait_until

pytestmark = pytest.mark.jvm
MIRROR_MAKER = "org.apache.kafka.connect.mirror.MirrorMaker"
CONNECT = "org.apache.kafka.connect.cli.ConnectDistributed"
STRINGS = "org.apache.kafka.connect.storage.StringConverter"


def test_the_command_line_tools_succeed(configured):
    """Each line is a class and its arguments, in which B stands for the address of the server."""
    server, failures = configured(""), []
    for line in (CLIENTS / "java/tool-commands.txt").read_text().splitlines():
        tool, *arguments = line.replace(" B", f" --bootstrap-server {bootstrap(server)}").split()
        process = java(tool if tool.startswith("kafka.") else f"org.apache.kafka.tools.{tool}", *arguments)
        output = "".join(process.communicate(timeout=120))
        if "nosuch" in line:
            is_expected = "GroupIdNotFoundException" in output
        else:
            # Some tools report an error and still exit with 0.
            is_expected = not (process.returncode or re.search("Exception|Error:|ERROR", output))
        if not is_expected:
            failures.append(f"{line}\n{output[:600]}")
    assert not failures, "\n".join(failures)


@pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")
def test_the_command_line_tools_see_the_object_tier(configured, tmp_path):
    server = configured(to_toml(cold_reads.SETTINGS | {"tier.url": f"file://{tmp_path}/tier"}))
    cold_reads.Topic(server, "events", 1).append(10)
    cold_reads.await_upload(server)

    def run(tool, *arguments):
        return finish(java(f"org.apache.kafka.tools.{tool}", "--bootstrap-server", bootstrap(server), *arguments))

    for time, offset in (("earliest-local", 10), ("latest-tiered", 9), ("earliest-pending-upload", 10)):
        assert run("GetOffsetShell", "--topic", "events", "--time", time).strip() == f"events:0:{offset}"
    assert '"partition":"events-0","size":0,' in run("LogDirsCommand", "--describe", "--topic-list", "events")


def test_the_calls_of_web_interfaces_succeed(own_server):
    kcat(own_server.address("kafka"), "-P", "-t", "orders", "-p", "0", given="a\nb\nc\n")
    with Client(own_server.address("mqtt")) as device:
        device.publish("factory/temp", b"21", qos=1)
    admin = AdminClient({"bootstrap.servers": bootstrap(own_server)})
    position = ConsumerGroupTopicPartitions("billing", [TopicPartition("orders", 0, 1)])
    admin.alter_consumer_group_offsets([position])["billing"].result(30)
    shown = set(finish(java(CLIENTS / "java/WebInterface.java", bootstrap(own_server))).splitlines())
    assert shown >= {"lag billing orders-0 2", "has bytes orders-0 true", "record orders c", "record factory.temp 21"}
    assert shown & {"brokers [1]", "brokers [1, 2, 3]"}


def records(server, topic):
    """Returns the partitions and values in a topic, in their order within each partition."""
    if f'"{topic}"' not in kcat(server.address("kafka"), "-L"):
        return []
    lines = kcat(server.address("kafka"), "-C", "-t", topic, "-e", "-q", "-f", "%p %s\\n").splitlines()
    return sorted((line.split() for line in lines), key=lambda record: record[0])


@pytest.fixture
def kafka_broker(tmp_path):
    with contextlib.closing(KafkaBroker(tmp_path)) as broker:
        yield broker


def test_mirrormaker_copies_records_configs_and_offsets_from_kafka(kafka_broker, configured, tmp_path):
    server = configured("")
    source, target = (AdminClient({"bootstrap.servers": bootstrap(each)}) for each in (kafka_broker, server))
    configs = {
        "compressed": {"compression.type": "zstd", "segment.ms": "3600000"},
        "large": {"max.message.bytes": "4000000", "retention.ms": "86400000"},
        "growing": {"message.timestamp.type": "LogAppendTime"},
    }
    for created in source.create_topics([NewTopic(name, 1, config=own) for name, own in configs.items()]).values():
        created.result(60)

    def produce(topic, values, partition=0):
        producer = Producer({"bootstrap.servers": bootstrap(kafka_broker), "message.max.bytes": 4_000_000})
        for value in values:
            producer.produce(topic, str(value), partition=partition)
        assert producer.flush(60) == 0

    def await_copy(topic, count):
        wait_until(lambda: len(records(server, f"a.{topic}")) >= count, f"{topic} is copied", 240, interval=1)
        assert records(server, f"a.{topic}") == records(kafka_broker, topic)

    def commit_offset():
        offsets = ConsumerGroupTopicPartitions("readers", [TopicPartition("compressed", 0, 1_000)])
        return source.alter_consumer_group_offsets([offsets])["readers"].result(60).topic_partitions[0].error is None

    def mirrored_offset():
        (listed,) = target.list_consumer_group_offsets([ConsumerGroupTopicPartitions("readers")]).values()
        return [(each.topic, each.offset) for each in listed.result(30).topic_partitions]

    produce("compressed", range(1_000))
    produce("large", [os.urandom(1_500_000).hex()])
    produce("growing", range(10))
    wait_until(commit_offset, "Kafka has loaded its group coordinator", 60, interval=0.5)
    factors = ["", "checkpoints.topic.", "heartbeats.topic.", "offset-syncs.topic."]
    factors += ["offset.storage.", "status.storage.", "config.storage."]
    intervals = ["refresh.topics", "refresh.groups", "sync.topic.configs", "emit.checkpoints", "sync.group.offsets"]
    (tmp_path / "mirror.properties").write_text(
        f"clusters=a,b\na.bootstrap.servers={bootstrap(kafka_broker)}\nb.bootstrap.servers={bootstrap(server)}\n"
        + f"a->b.enabled=true\na->b.topics={','.join(configs)}\nb->a.emit.heartbeats.enabled=false\n"
        + "b.producer.max.request.size=4000000\nsync.group.offsets.enabled=true\noffset.lag.max=0\n"
        + "b.offset.flush.interval.ms=2000\nplugin.discovery=service_load\n"
        + "".join(f"{prefix}replication.factor=1\n" for prefix in factors)
        + "".join(f"{prefix}.interval.seconds=3\n" for prefix in intervals)
    )
    with running_java(tmp_path / "mirror.log", MIRROR_MAKER, tmp_path / "mirror.properties"):
        for topic, count in (("compressed", 1_000), ("large", 1), ("growing", 10)):
            await_copy(topic, count)
        wait_until(lambda: mirrored_offset() == [("a.compressed", 1_000)], "the offset is copied", 120, interval=1)
        source.create_partitions([NewPartitions("growing", 3)])["growing"].result(60)
        produce("growing", range(10, 20), partition=2)
        await_copy("growing", 20)
    for topic in ("compressed", "large"):
        (described,) = target.describe_configs([ConfigResource("topic", f"a.{topic}")]).values()
        assert configs[topic].items() <= {name: entry.value for name, entry in described.result(30).items()}.items()


def test_kafka_connect_runs_in_distributed_mode(own_server, tmp_path):
    url = f"http://{HOST}:{reserve_port()}"
    stores = ("config", "offset", "status")
    (tmp_path / "worker.properties").write_text(
        f"bootstrap.servers={bootstrap(own_server)}\ngroup.id=connect\nlisteners={url}\n"
        + f"key.converter={STRINGS}\nvalue.converter={STRINGS}\nplugin.discovery=service_load\n"
        + "".join(f"{of}.storage.topic=connect-{of}\n{of}.storage.replication.factor=1\n" for of in stores)
    )
    source, sink = tmp_path / "in.txt", tmp_path / "out.txt"
    source.write_text("one\ntwo\n")

    def put(kind, **config):
        config["connector.class"] = f"org.apache.kafka.connect.file.FileStream{kind}Connector"
        body, headers = json.dumps(config).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{url}/connectors/{kind}/config", body, headers, method="PUT")
        try:
            return urllib.request.urlopen(request, timeout=60).status < 300
        except OSError:
            return False

    with running_java(tmp_path / "worker.log", CONNECT, tmp_path / "worker.properties"):
        wait_until(lambda: put("Source", file=str(source), topic="lines"), "the source is created", 180)
        wait_until(lambda: put("Sink", file=str(sink), topics="lines"), "the sink is created", 60)
        wait_until(lambda: sink.exists() and sink.read_text() == "one\ntwo\n", "the sink writes", 120)
