"""A Flink job with the Kafka source and the exactly-once sink, while the server or the leader is killed or replaced."""

import contextlib
import subprocess
from collections import Counter

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from harness import librdkafka
from harness.api import Api
from harness.cluster import BalancedCluster
from harness.kafka import JVM_OPTIONS, RawClient, bootstrap, cache, create_topic, running_java
from harness.kafka_broker import KafkaBroker
from harness.mqtt import Client
from harness.paths import CLIENTS, ROOT
from harness.server import HOST, Server, reserve_port
from harness.tasks import administrator, table
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.jvm
KEYS, PARTITIONS = 10, 3


@pytest.fixture(scope="module")
def class_path(tmp_path_factory):
    """Compiles the job. Flink cannot load its classes if Java runs it from the source file."""
    subprocess.run([ROOT / "scripts/install-peers.sh", "flink"], check=True)
    classes = tmp_path_factory.mktemp("flink")
    path = ":".join(map(str, [classes, *sorted(cache().glob("peers/flink/*.jar"))]))
    compiler = ["java", "-m", "jdk.compiler/com.sun.tools.javac.Main", "-proc:none"]
    subprocess.run([*compiler, "-cp", path, "-d", classes, CLIENTS / "flink/CountByKey.java"], check=True)
    return path


@pytest.mark.parametrize("kind", [Server, BalancedCluster], ids=["restart", "failover"])
def test_flink_counts_exactly_once_when_server_is_killed(kind, class_path, tmp_path):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(kind(tmp_path, workers=2)))
        servers = bootstrap(*server.cluster.nodes) if kind is BalancedCluster else bootstrap(server)
        with RawClient(server.address("kafka")) as wire:
            for topic in ("events", "counts"):
                create_topic(wire, topic, PARTITIONS)
        common = {"bootstrap.servers": servers, "reconnect.backoff.max.ms": 200, "log_level": 0}
        producer = confluent_kafka.Producer(common | {"enable.idempotence": True})
        consumer = confluent_kafka.Consumer(common | {"group.id": "unused", "isolation.level": "read_committed"})
        consumer.assign([confluent_kafka.TopicPartition("counts", number, 0) for number in range(PARTITIONS)])
        stack.callback(consumer.close)
        command = ["java", *JVM_OPTIONS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path]
        job = subprocess.Popen([*command, "CountByKey", servers], stdin=subprocess.DEVNULL)
        stack.callback(job.wait, 10)
        stack.callback(job.kill)
        expected, output, sent, failures = [], [], Counter(), []

        def send(*keys, partition=-1):
            for key in keys:
                producer.produce(
                    "events", key, partition=partition, on_delivery=lambda error, _: failures.append(error)
                )
                sent[key] += 1
                expected.append(f"{key} {sent[key]}")

        def has_output(count, flowing=KEYS):
            assert job.poll() is None, "the job has stopped"
            send(*map(str, range(flowing)))
            output.extend(got.value().decode() for got in consumer.consume(10_000, 0.05) if got.error() is None)
            return len(output) >= count

        def await_progress():
            """Keeps the input flowing, so that transactions are open when the server is killed."""
            target = len(expected) + 100
            wait_until(lambda: has_output(target), "the job commits new output", 180)

        await_progress()
        server.kill_and_restart()
        await_progress()
        # The job also restores a checkpoint and repeats output, which an at-least-once sink would duplicate.
        send(*map(str, range(KEYS)), "fail", partition=0)
        producer.flush(60)
        let_time_pass(1, "the sink writes the output that is never committed")
        server.kill_and_restart()
        await_progress()
        send("last")
        assert producer.flush(60) == 0 and not any(failures)
        wait_until(lambda: has_output(len(expected), 0) and "last 1" in output, "all records are counted", 180)
    assert sorted(output) == sorted(expected)


def test_flink_resumes_from_a_checkpoint_that_it_took_on_kafka(class_path, tmp_path):
    """Each record has its own key, so a repeated one would get the count 2. The output always goes to RobustMQ."""
    with contextlib.ExitStack() as stack:
        kafka = stack.enter_context(contextlib.closing(KafkaBroker(tmp_path)))
        librdkafka.new_topic(kafka, "events", PARTITIONS)
        # The removed start, the markers and the aborted records would shift the offsets of an ordinary copy.
        librdkafka.write(kafka, "events", *[b"removed"] * 5)
        admin = AdminClient(librdkafka.settings(kafka))
        for result in admin.delete_records([confluent_kafka.TopicPartition("events", 0, 5)]).values():
            result.result(60)
        keys = {"type": "source", "url": f"kafka://{bootstrap(kafka)}", "from_": "events", "keep_offsets": True}
        server = stack.enter_context(contextlib.closing(Server(tmp_path, more=table("connector", name="move", **keys))))
        librdkafka.new_topic(server, "counts")
        checkpoints, expected = tmp_path / "checkpoints", []

        def send(broker):
            producer = librdkafka.transactional_producer(broker, "events")
            for _ in range(10):
                values = [str(len(expected) + number) for number in range(PARTITIONS)]
                librdkafka.commit(producer, "events", *values)
                librdkafka.abort(producer, "events", b"aborted")
                expected.extend(f"{value} 1".encode() for value in values)

        def count_everything(broker, *restored):
            command = ["java", *JVM_OPTIONS, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path]
            arguments = ["CountByKey", bootstrap(server), bootstrap(broker), checkpoints.as_uri(), *restored]
            job = subprocess.Popen([*command, *arguments], stdin=subprocess.DEVNULL)

            def is_done():
                assert job.poll() is None, "the job has stopped"
                return set(expected[-PARTITIONS:]) <= set(librdkafka.read_all(server, "counts"))

            try:
                wait_until(is_done, "the last record of each partition is counted", 180, interval=0.5)
            finally:
                job.kill()
                job.wait(10)
            assert sorted(librdkafka.read_all(server, "counts")) == sorted(expected)

        send(kafka)
        count_everything(kafka)
        send(kafka)
        administrator(tmp_path, server).run("connector", "promote", "move")
        kafka.close()
        send(server)
        newest = max(checkpoints.glob("*/chk-*/_metadata"), key=lambda path: int(path.parent.name.removeprefix("chk-")))
        count_everything(server, newest.parent.as_uri())


def test_flink_and_connect_read_mqtt_topics_through_silence_and_a_crash(class_path, tmp_path):
    """Flink reads the view `events`, and a sink of Kafka Connect reads a pattern that also finds new devices."""
    sent = []
    counts = []
    sink = tmp_path / "sink"
    flink_log = tmp_path / "flink.log"

    def publish(*topics):
        with Client(server.address("mqtt")) as client:
            for topic in topics:
                sent.append(str(len(sent)))
                client.publish(topic, sent[-1].encode(), qos=1)
                client.publish("unrelated", b"", qos=1)
                if topic == "events":
                    counts.append(f"{sent[-1]} 1".encode())

    def check_output():
        wait_until(lambda: sink.exists() and sorted(sink.read_text().split()) == sorted(sent), "Connect copies", 300)
        wait_until(lambda: librdkafka.read_all(server, "counts") == counts, "Flink counts", 300, interval=0.5)

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(Server(tmp_path, workers=2)))
        librdkafka.new_topic(server, "counts")
        publish("site/door", "events")

        worker = tmp_path / "worker.properties"
        worker.write_text(f"""
            bootstrap.servers={bootstrap(server)}
            listeners=http://{HOST}:{reserve_port()}
            key.converter=org.apache.kafka.connect.storage.StringConverter
            value.converter=org.apache.kafka.connect.storage.StringConverter
            plugin.discovery=service_load
            offset.storage.file.filename={tmp_path}/offsets
            offset.flush.interval.ms=500
            consumer.metadata.max.age.ms=2000
        """)
        connector = tmp_path / "connector.properties"
        connector.write_text(f"""
            name=sink
            connector.class=org.apache.kafka.connect.file.FileStreamSinkConnector
            file={sink}
            topics.regex=site.*|events
        """)
        connect = "org.apache.kafka.connect.cli.ConnectStandalone"
        stack.enter_context(running_java(tmp_path / "connect.log", connect, worker, connector))
        command = ["java", *JVM_OPTIONS, "-cp", class_path, "CountByKey", bootstrap(server)]
        job = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=stack.enter_context(flink_log.open("w")))
        stack.callback(job.wait, 10)
        stack.callback(job.kill)
        check_output()

        for device in ("site/meter", "site/pump"):
            assert Api(server).request("POST", "streams/_default/purge", {})[0] < 300
            server.kill_and_restart()
            publish(device, "site/door", "events")
            check_output()

    # Flink resets its position by itself, so only its log would show a false loss.
    assert "Resetting offset" in flink_log.read_text(), "the first position in a topic is logged at the same level"
    assert "out of range" not in flink_log.read_text()
