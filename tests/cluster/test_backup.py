"""Backups of a cluster with data shards under load, and their restore onto empty machines (ADR 120)."""

import contextlib
import itertools
import os
import shutil
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import pytest

from harness import mqtt
from harness.api import Api
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.ctl import Ctl
from harness.server import binary, plain_environment, run_cli
from harness.waiting import wait_until
from test_shard_recovery import PARTITIONS, PASSWORD, USER, channel_of, create_stream, read_stream, settings, write

pytestmark = pytest.mark.slow

TRANSACTIONAL = ("t1", "t2", "t3")


@contextlib.contextmanager
def cluster_in(directory, store):
    directory.mkdir()
    with contextlib.closing(Cluster(directory, data_shards=3, more=f'[backup]\nurl = "file://{store}"\n')) as cluster:
        try:
            yield cluster
        finally:
            print(cluster.log())


@pytest.fixture
def store(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def found_with_orders(cluster, directory, count=3):
    """Creates an administrator, the spread stream `orders`, and a queue that is bound to it. Returns a node."""
    node = cluster.found(count).nodes[0]
    Ctl(directory, node).run("setup", "--password-stdin", text=f"{PASSWORD}\n")
    create_stream(node, "orders")
    channel = channel_of(node)
    channel.queue_declare("all", durable=True)
    channel.queue_bind("all", "amq.topic", "orders.#")
    channel.connection.close()
    return node


@pytest.fixture
def live(tmp_path, store):
    with cluster_in(tmp_path / "live", store) as cluster:
        found_with_orders(cluster, tmp_path)
        yield cluster


def transact(node, name):
    """Yields after each transaction, which has one record in each partition."""
    producer = confluent_kafka.Producer(settings(node, **{"transactional.id": name, "linger.ms": 0}))
    producer.init_transactions(30)
    for number in itertools.count():
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce("orders", f"{name} {number} {partition}", partition=partition)
        producer.commit_transaction(30)
        yield


def produce(node, name):
    """Yields after each record. The relay copies it from its partition to the queue."""
    producer = confluent_kafka.Producer(settings(node, **{"enable.idempotence": True, "linger.ms": 0}))
    for number in itertools.count():
        errors = []
        producer.produce(
            "orders", f"{name} {number}", partition=number % PARTITIONS, on_delivery=lambda e, _, a=errors: a.append(e)
        )
        assert producer.flush(30) == 0 and errors == [None], errors
        yield


def publish(node, name):
    """Yields after each message. The relay copies it from the home to its partition."""
    client = mqtt.Client(node.address("mqtt"))
    client.paho.username_pw_set(USER, PASSWORD)
    with client:
        for number in itertools.count():
            assert not client.publish(f"orders/{number}", f"{name} {number}", 1).is_failure
            yield


class Load:
    """Writers that each wait for one acknowledgement at a time. `done` counts these by the name of the writer."""

    def __init__(self, nodes):
        writers = dict.fromkeys(TRANSACTIONAL, transact) | {"kafka": produce, "mqtt1": publish, "mqtt2": publish}
        self.done, self.stopping = dict.fromkeys(writers, 0), threading.Event()
        self.pool = ThreadPoolExecutor(len(writers))
        self.tasks = [
            self.pool.submit(self.run, name, writer(node, name))
            for (name, writer), node in zip(writers.items(), itertools.cycle(nodes))
        ]

    def run(self, name, steps):
        with contextlib.closing(steps):
            for _ in steps:
                self.done[name] += 1
                if self.stopping.is_set():
                    return

    def await_progress(self):
        before = dict(self.done)
        wait_until(lambda: all(self.done[name] > count + 2 for name, count in before.items()), "all writers go on", 40)

    def close(self):
        self.stopping.set()
        for task in self.tasks:
            task.result(40)


def empty_nodes(cluster):
    """Adds three stopped nodes that have a configuration and no data."""
    for node in [cluster.add() for _ in range(3)]:
        # The harness writes the configuration when it starts a node.
        node.start()
        node.kill()
        if node.data.exists():
            node.wipe()
    return cluster.nodes


def restore(cluster, *arguments):
    """Restores onto the first of three new nodes, and starts them."""
    first, *others = empty_nodes(cluster)
    done = run_cli("restore", "--init", "--config", first.config, *arguments, timeout=60)
    assert done.returncode == 0 and len(done.stdout.splitlines()) == 2, done.stdout + done.stderr
    for node in (*others, first):
        node.start()
    cluster.settle()
    return first


def read_all(node):
    """Returns the committed records of the stream and the messages of the queue, once the relay has caught up."""
    for name in TRANSACTIONAL:
        # A new instance of a producer ends the transaction that the backup has found open.
        confluent_kafka.Producer(settings(node, **{"transactional.id": name})).init_transactions(30)
    # The relay keeps the order of each partition, so these records follow all others in both directions.
    last = write(node, "orders", "last", 30)
    consumer, stream = confluent_kafka.Consumer(settings(node, **{"group.id": "unused"})), Counter()
    consumer.assign([confluent_kafka.TopicPartition("orders", number, 0) for number in range(PARTITIONS)])

    def has_last():
        stream.update(message.value() for message in consumer.consume(500, 0.2) if not message.error())
        return last <= stream.keys()

    with contextlib.closing(consumer):
        wait_until(has_last, "the stream has the last records", SETTLE_TIMEOUT)
    channel, queue = channel_of(node), Counter()
    for method, _, body in channel.consume("all", auto_ack=True, inactivity_timeout=15):
        queue[body] += 1
        if not method or last <= queue.keys():
            break
    channel.connection.close()
    assert stream == queue, "the relay has lost or doubled a record"
    return stream - Counter(last)


def check(records, acknowledged):
    """Each writer has its first writes without a gap, each of them once and complete."""
    assert set(records.values()) == {1}
    writes = Counter((name.decode(), int(number)) for name, number, *_ in map(bytes.split, records))
    for name, count in acknowledged.items():
        own = {number: size for (writer, number), size in writes.items() if writer == name}
        assert len(own) >= count, f"{name} has lost acknowledged writes"
        assert own == dict.fromkeys(range(len(own)), PARTITIONS if name in TRANSACTIONAL else 1), name


def test_backups_under_load_restore_whole_transactions_and_relayed_records(live, store, tmp_path):
    ctl, backups = Ctl(tmp_path, live.nodes[0]), {}
    with contextlib.closing(Load(live.nodes)) as load:
        for _ in range(4):
            load.await_progress()
            acknowledged = dict(load.done)
            backups[ctl.json("backup", "create")["backup"]] = acknowledged
    # A deletion keeps the parts that the data shards of the other backups need.
    first, *kept = backups
    ctl.run("backup", "delete", first, "--yes")
    assert [(one["id"], one["data_shards"]) for one in ctl.json("backup", "list")] == [(name, 3) for name in kept]
    ctl.run("backup", "verify", kept[0])
    print(*(line for node in live.nodes for line in node.log().splitlines() if "paused the writes" in line), sep="\n")
    for node in live.nodes:
        node.kill()
    for name in kept:
        with cluster_in(tmp_path / name, store) as cluster:
            restore(cluster, name).kill()
            check(read_all(cluster.settle()), backups[name])


def test_restore_and_detach_during_moves_lose_nothing(live, store, tmp_path):
    node = live.nodes[0]
    ctl, api = Ctl(tmp_path, node), Api(node, USER, PASSWORD)

    def shards(stream):
        return [partition["shard"] for partition in api.get(f"streams/{stream}")["partition_details"]]

    def move(stream, partition, shard):
        return api.request("POST", f"streams/{stream}/move", {"partition": partition, "shard": shard})

    def keep_moving():
        while not is_done.wait(0.05):
            for partition, shard in enumerate(shards("orders")):
                move("orders", partition, 3 if shard == 2 else 2)

    # A home copies 32 MiB per second, so this move outlasts the backup. The others are found at any of their steps.
    create_stream(node, "held")
    values, placed = write(node, "held", "early", 6), shards("held")
    producer = confluent_kafka.Producer(settings(node, **{"transactional.id": "held"}))
    producer.init_transactions(30)
    producer.begin_transaction()
    for _ in range(640):
        producer.produce("held", os.urandom(512 * 1024), partition=placed.index(1))
    assert producer.flush(60) == 0
    is_done = threading.Event()
    with contextlib.closing(Load(live.nodes)) as load, ThreadPoolExecutor(1) as pool:
        mover = pool.submit(keep_moving)
        try:
            load.await_progress()
            status, body = move("held", placed.index(1), 2)
            assert status < 300, body
            acknowledged = dict(load.done)
            ctl.run("backup", "create")
        finally:
            is_done.set()
        mover.result()
    assert "held" in [each["stream"] for each in ctl.json("stream", "moves")]
    live.settle()
    for partition, shard in enumerate(shards("orders")):
        move("orders", partition, 3 if shard == 2 else 2)
    for each in live.nodes:
        each.kill()

    def verify(leader, expected):
        check(read_all(leader), expected)
        assert read_stream(leader, "held", values) == values
        assert not Api(leader, USER, PASSWORD).get("moves")["items"]

    # The balancer would start new moves.
    with cluster_in(tmp_path / "restored", store) as cluster:
        cluster.options["settings"]["balance_partitions"] = False
        verify(restore(cluster), acknowledged)
    done = run_cli("storage", "detach", "--data-dir", node.data, timeout=60)
    assert done.returncode == 0, done.stderr
    for each in live.nodes[1:]:
        each.wipe()
    for each in live.nodes:
        each.settings["balance_partitions"] = False
        each.start()
    live.initialize(node)
    verify(live.settle(), load.done)


def test_backup_fails_without_a_shard_and_succeeds_when_it_is_back(tmp_path, store):
    with cluster_in(tmp_path / "live", store) as cluster:
        # The data shards are on the second node alone.
        meta, engine = cluster.add(("broker", "meta")), cluster.add(("engine",))
        meta.start()
        engine.start()
        cluster.initialize(meta)
        cluster.settle()
        Ctl(tmp_path, meta).run("setup", "--password-stdin", text=f"{PASSWORD}\n")
        api = Api(meta, USER, PASSWORD)
        engine.pause()
        assert api.request("POST", "backups", {})[0] == 202
        wait_until(lambda: api.get("backup-operation")["state"] != "running", "the backup ends", 40, interval=0.2)
        operation = api.get("backup-operation")
        assert operation["state"] == "failed" and "failed to reach shard" in operation["error"]
        assert api.get("backups")["items"] == []
        engine.resume()
        cluster.settle()
        assert Ctl(tmp_path, meta).json("backup", "create")["state"] == "succeeded"


def test_interrupted_restore_starts_no_node_and_can_be_repeated(live, store, tmp_path):
    values = write(live.settle(), "orders", "early", 6)
    Ctl(tmp_path, live.nodes[0]).run("backup", "create")
    for node in live.nodes:
        node.kill()
    node = live.nodes[0]

    def run():
        return run_cli("restore", "--init", "--config", node.config, timeout=60)

    assert "not empty" in run().stderr
    for each in live.nodes:
        each.wipe()
    (manifest,) = (store / "backups" / "manifests").iterdir()
    text = manifest.read_bytes()
    # The last part that the manifest names belongs to a data shard.
    part = store / text[text.rindex(b"backups/data/") :].split(b'"')[0].decode()
    part.rename(tmp_path / "part")
    assert "is missing" in run().stderr
    node.start()
    assert node.process.wait(SETTLE_TIMEOUT) != 0 and "its restore is incomplete" in node.log()
    # A restore waits for a part that is a pipe, and a second one must not disturb it meanwhile.
    os.mkfifo(part)
    shutil.rmtree(node.data / "shards" / "3")
    with subprocess.Popen([binary(), "restore", "--config", node.config], env=plain_environment()) as first:
        try:
            wait_until((node.data / "shards" / "3").exists, "the restore reaches the last shard", SETTLE_TIMEOUT)
            refusal = run().stderr
            assert (node.data / "shards" / "1").exists() and "another process" in refusal
        finally:
            first.kill()
    (tmp_path / "part").rename(part)
    assert run().returncode == 0
    for each in live.nodes:
        each.start()
    assert read_all(live.settle()) == Counter(values)
