"""The operation of data shards: founding, growing, draining, restarts and recovery (ADR 89)."""

import collections
import contextlib
import json
import threading
import time

import confluent_kafka
import pytest

from conftest import closing
from harness import kafka, mqtt, nats, tier
from harness.cluster import SETTLE_TIMEOUT, SMALL_SEGMENTS, Cluster
from harness.ctl import Ctl
from harness.s3 import S3, to_toml
from harness.server import run_cli
from harness.waiting import wait_until

pytestmark = pytest.mark.slow

PARTITIONS = 6


def bootstrap(cluster):
    brokers = [node for node in cluster.nodes if "broker" in node.roles]
    return ",".join("{}:{}".format(*node.address("kafka")) for node in brokers)


def create_topic(node, name, partitions=PARTITIONS):
    with kafka.RawClient(node.address("kafka")) as wire:
        kafka.create_topic(wire, name, partitions)


class Load:
    """An idempotent producer that writes the numbers from 0 to all partitions in turn, until the block ends."""

    def __init__(self, cluster, topic):
        options = {"enable.idempotence": True, "reconnect.backoff.max.ms": 200, "log_level": 0}
        self.producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap(cluster)} | options)
        self.cluster, self.topic, self.sent, self.acknowledged, self.errors = cluster, topic, 0, 0, []
        self.stop, self.thread = threading.Event(), threading.Thread(target=self.run)

    def __enter__(self):
        self.thread.start()
        self.await_progress()
        return self

    def __exit__(self, failure, *_):
        self.stop.set()
        self.thread.join()
        if failure is None:
            assert self.producer.flush(60) == 0 and not self.errors, self.errors[:3]

    def on_result(self, error, _message):
        self.errors += [error] if error else []
        self.acknowledged += 1

    def run(self):
        while not self.stop.wait(0.005):
            value, partition = b"%d" % self.sent, self.sent % PARTITIONS
            self.producer.produce(self.topic, value, partition=partition, on_delivery=self.on_result)
            self.sent += 1
            self.producer.poll(0)

    def await_progress(self):
        target = self.sent + 2 * PARTITIONS
        wait_until(lambda: self.acknowledged >= target, "records are acknowledged", SETTLE_TIMEOUT)

    def check(self):
        """Asserts that each partition has exactly its numbers, in order."""
        read = read_numbers(self.cluster, self.topic, PARTITIONS, self.sent)
        assert read == [list(range(number, self.sent, PARTITIONS)) for number in range(PARTITIONS)]


def read_numbers(cluster, topic, partitions, count):
    """Reads until `count` different numbers have arrived, and returns the numbers of each partition."""
    options = {"group.id": "unused", "enable.auto.commit": False, "log_level": 0}
    consumer = confluent_kafka.Consumer({"bootstrap.servers": bootstrap(cluster)} | options)
    consumer.assign([confluent_kafka.TopicPartition(topic, number, 0) for number in range(partitions)])
    read, end = [[] for _ in range(partitions)], time.monotonic() + SETTLE_TIMEOUT
    with contextlib.closing(consumer):
        while len(set().union(*read)) < count and time.monotonic() < end:
            for message in consumer.consume(1000, 0.2):
                if not message.error():
                    read[message.partition()].append(int(message.value()))
    return read


class RetryingPublisher:
    """Publishes the numbers from 0 to one node until the block ends, and repeats each until it is acknowledged."""

    def __init__(self, node, subject):
        self.node, self.subject, self.acknowledged, self.retries, self.longest_wait = node, subject, 0, 0, 0
        self.stop, self.thread, self.error = threading.Event(), threading.Thread(target=self.run), None

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()
        assert self.error is None, self.error

    def __str__(self):
        return f"{self.acknowledged} messages, {self.retries} retries, longest wait {self.longest_wait:.1f} s"

    def run(self):
        try:
            with self.connect() as client:
                while not self.stop.wait(0.01):
                    began = time.monotonic()
                    while not self.publish(client, b"%d" % self.acknowledged):
                        assert time.monotonic() - began < SETTLE_TIMEOUT, f"{self.subject} accepts no message"
                        self.retries += 1
                        time.sleep(0.05)
                    self.longest_wait = max(self.longest_wait, time.monotonic() - began)
                    self.acknowledged += 1
        except Exception as error:
            self.error = error


class MqttPublisher(RetryingPublisher):
    """Uses QoS 1 and a durable session. Its messages reach their partition through the relay."""

    def connect(self):
        return mqtt.Client(self.node.address("mqtt"), client_id="publisher", clean=False, expiry=600)

    def publish(self, client, number):
        return not client.publish(self.subject, number, 1).is_failure


class JetStreamPublisher(RetryingPublisher):
    """Gives each message an id, so that the stream discards a repetition."""

    def connect(self):
        client = nats.RawClient(self.node.address("nats"))
        client.send(b"SUB acks.* 1\r\n")
        client.socket.settimeout(2)
        return client

    def publish(self, client, number):
        headers, reply = b"NATS/1.0\r\nNats-Msg-Id: %s\r\n\r\n" % number, b"acks." + number
        sizes = (len(headers), len(headers) + len(number))
        client.send(b"HPUB %s %s %d %d\r\n%s%s\r\n" % (self.subject.encode(), reply, *sizes, headers, number))
        with contextlib.suppress(TimeoutError):
            while True:
                subject, *_, payload = client.message()
                if subject == reply:
                    return payload.startswith(b"{") and "error" not in json.loads(payload)
        return False


def await_shards(cluster, condition, what):
    wait_until(lambda: condition(cluster.shards()), what, SETTLE_TIMEOUT, interval=0.1)
    return cluster.shards()


def replica_counts(shards):
    return collections.Counter(replica["node"] for shard in shards for replica in shard["replicas"])


def stored_shards(node):
    return sorted(int(path.name) for path in (node.data / "shards").iterdir() if path.name.isdigit())


@pytest.fixture
def growing(tmp_path):
    """A cluster with the default number of data shards."""
    yield from closing(Cluster(tmp_path, more=SMALL_SEGMENTS))


def test_new_node_gets_partitions_and_its_share_of_the_replicas(growing, tmp_path):
    sharded = growing.found()
    create_topic(sharded.nodes[0], "old")
    with Load(sharded, "old") as load:
        new, began = sharded.add(), time.monotonic()
        new.start()
        sharded.settle()
        ctl = Ctl(tmp_path, new)
        ctl.run("setup", "--password-stdin", text="admin-password\n")
        assert "cannot return to one" in ctl.run("cluster", "add-shard", code=2)
        assert new.request("POST", "/shards", {})[0] == 409
        assert [shard["id"] for shard in sharded.shards()] == [1]
        for _ in range(3):
            ctl.run("cluster", "add-shard", "--yes")
        await_shards(sharded, lambda shards: [shard["active"] for shard in shards] == [True] * 4, "four shards exist")
        sharded.settle()
        for topic in ("one", "two", "three"):
            create_topic(sharded.nodes[0], topic, 1)
        tier.Writer(new, "one").write(1)
        print(f"the new node has stored a record {time.monotonic() - began:.1f} s after its start")
        shards = await_shards(
            sharded, lambda shards: all(shard["partitions"] for shard in shards), "all have partitions"
        )
        assert new.name in [shard["leader"] for shard in shards]
        await_shards(sharded, lambda shards: set(replica_counts(shards).values()) == {3}, "the replicas are even")
        print(f"the replicas were even after {time.monotonic() - began:.1f} s")
        wait_until(
            lambda: all(len(stored_shards(node)) == 3 for node in sharded.nodes), "moved replicas are deleted", 20
        )
        load.await_progress()
    load.check()
    assert sum(node.metric("robust_shard_appended_records_total") for node in sharded.nodes) > 0
    ctl.run("cluster", "add-shard")
    assert len(await_shards(sharded, lambda shards: shards[-1]["active"], "the added shard is active")) == 5


def test_drained_and_removed_node_loses_nothing_under_load(sharded):
    # The drained node leads shard 0 and the shard of one partition of each topic.
    old = sharded.settle()
    other = sharded.others(old)[0]
    create_topic(other, "orders")
    for topic in ("devices", "events"):
        create_topic(other, topic, 3)
    with (
        Load(sharded, "orders") as load,
        MqttPublisher(other, "devices") as devices,
        JetStreamPublisher(other, "events") as events,
    ):
        other.operate(f"/nodes/{old.name}/drain")

        def has_handed_over(shards):
            return all(shard["leader"] not in (None, old.name) for shard in shards)

        assert replica_counts(await_shards(sharded, has_handed_over, "the leaders have moved"))[old.name] == 3
        load.await_progress()
        new = sharded.add()
        new.start()
        await_shards(sharded, lambda shards: old.name not in replica_counts(shards), "the replicas have moved")
        wait_until(lambda: not stored_shards(old), "the drained node has deleted its replicas", 20)
        other.operate(f"/nodes/{old.name}", method="DELETE")
        old.kill()
        load.await_progress()
        # The shards of a node that is lost for good keep their other two replicas.
        new.kill()
        other.operate(f"/nodes/{new.name}", method="DELETE")
        assert replica_counts(sharded.shards()) == {node.name: 3 for node in sharded.running()}
        load.await_progress()
    print(f"Kafka: {load.sent} records\nMQTT: {devices}\nJetStream: {events}")
    load.check()
    stored = sum(read_numbers(sharded, "events", 3, events.acknowledged), [])
    assert sorted(stored) == list(range(events.acknowledged))
    # QoS 1 allows repetitions.
    stored = sum(read_numbers(sharded, "devices", 3, devices.acknowledged), [])
    assert set(stored) == set(range(devices.acknowledged))


def test_data_shards_survive_a_restart_of_all_nodes(sharded):
    create_topic(sharded.nodes[0], "orders")
    with Load(sharded, "orders") as load:
        for node in sharded.nodes:
            node.kill()
        for node in sharded.nodes:
            node.start()
        sharded.settle()
        load.await_progress()
        await_shards(sharded, lambda shards: len({shard["leader"] for shard in shards} - {None}) == 3, "even leaders")
    load.check()


def test_data_shards_fail_over_while_shard_0_is_down(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=3)) as cluster:
        meta = cluster.add(("meta",))
        engines, broker = [cluster.add(("engine",)) for _ in range(3)], cluster.add(("broker",))
        for node in cluster.nodes:
            node.start()
        cluster.initialize(meta)
        cluster.settle()
        assert not stored_shards(meta)
        create_topic(broker, "orders")
        with Load(cluster, "orders") as load:
            meta.kill()
            for node in engines[:2]:
                node.kill()
                load.await_progress()
                node.start()

                def is_in_sync():
                    shards = broker.status()["shards"]
                    return all(replica["in_sync"] for shard in shards for replica in shard["replicas"])

                wait_until(is_in_sync, f"{node} is in sync", SETTLE_TIMEOUT, interval=0.1)
            assert not broker.is_ready() and broker.status()["leader"] is None
            engines[0].kill()
            engines[1].kill()
            alarm = 'robust_alarm{alarm="shard_leader"}'
            wait_until(lambda: broker.metric(alarm) == 1, "the alarm is raised", 20, interval=0.2)
            for node in (meta, *engines[:2]):
                node.start()
            cluster.settle()
        load.check()


def test_detached_shards_found_a_new_cluster(sharded):
    create_topic(sharded.nodes[0], "orders")
    with Load(sharded, "orders") as load:
        pass
    survivor, *lost = sharded.nodes
    for node in (*lost, survivor):
        assert node.stop() == 0
    done = run_cli("storage", "detach", "--data-dir", survivor.data, timeout=60)
    assert done.returncode == 0, done.stderr
    for node in lost:
        node.wipe()
    for node in sharded.nodes:
        node.start()
    sharded.initialize(survivor)
    sharded.settle()
    survivor.kill()
    load.check()
    create_topic(lost[0], "later")
    with Load(sharded, "later") as load:
        pass
    load.check()


def test_moved_replica_copies_only_hot_data_and_a_backup_restores_the_tier(tmp_path):
    (tmp_path / "s3").mkdir()
    with contextlib.closing(S3(tmp_path / "s3")) as s3:
        prefix, settings = s3.settings()
        with contextlib.closing(Cluster(tmp_path, data_shards=2, more=to_toml(settings | tier.SMALL))) as cluster:
            first, count = cluster.found().settle(), 512
            for topic in ("one", "two"):
                tier.create_stream(first, topic)
                tier.Writer(first, topic, **{"bootstrap.servers": bootstrap(cluster)}).write(count)

            def is_evicted(node):
                evicted = node.metric("robust_storage_tier_evicted_bytes_total")
                return evicted > 0 and tier.has_no_record(node.metric("robust_storage_data_file_bytes"))

            wait_until(lambda: all(map(is_evicted, cluster.nodes)), "every replica has evicted its data files", 40)
            assert len({key.rsplit("/", 1)[0] for key in s3.packs(f"{prefix}/tier")}) == 2, "one directory per shard"
            old, new = cluster.others(first)[0], cluster.add()
            new.start()
            cluster.settle()
            first.operate(f"/nodes/{old.name}", method="DELETE")
            old.kill()
            cluster.settle()
            assert stored_shards(new) == [1, 2]
            received = new.metric("robust_cluster_replication_received_bytes_total")
            print(f"the new node received {received:.0f} bytes for {2 * count * tier.RECORD_BYTES} bytes of records")
            assert received < count * tier.RECORD_BYTES
            for shard in (1, 2):
                first.operate("/transfer-leader", {"shard": shard, "node": new.name})
            for topic in ("one", "two"):
                tier.check_kafka(new, topic, count)

            cluster.settle()
            for node in reversed(cluster.running()):
                assert node.stop() == 0
            done = run_cli("storage", "detach", "--config", first.config, timeout=60)
            assert done.returncode == 0, done.stderr
            first.start()
            cluster.initialize(first)
            for topic in ("one", "two"):
                tier.check_kafka(first, topic, count)

            ctl = Ctl(tmp_path, first)
            ctl.run("setup", "--password-stdin", text="admin-password\n")
            ctl.run("backup", "create")
            assert first.stop() == 0
            first.wipe()
            originals = set(s3.packs(f"{prefix}/tier"))
            done = run_cli("restore", "--init", "--config", first.config, timeout=60)
            assert done.returncode == 0, done.stderr
            copies = set(s3.packs(f"{prefix}/tier")) - originals
            assert len({key.rsplit("/", 1)[0] for key in copies}) == 2, "one new directory per shard"
            first.start()
            cluster.settle()
            for topic in ("one", "two"):
                tier.check_kafka(first, topic, count)
