#!/usr/bin/env python3
"""Counts the bytes that cross zones and the requests to the object store, and compares them with their targets.

    make bench-zones BENCH_ARGS="--only readings,consumers --scale 0.2"

Three nodes run in three zones, with one data shard. The counts are the nodes' own metrics, and each load compares them
with the kernel's count for the sockets between the nodes. Neither includes the headers of TCP and IP.

readings   MQTT readings of 92 bytes of JSON, 16 per commit, on the leader. Then the publisher and a subscriber move
           to the two other zones.
consumers  A Kafka producer writes random records. librdkafka and the Java client read them from another zone than the
           leader's, without and with `client.rack`.
delay      The time that a record takes to a waiting consumer, and a fetch from a replica that has fallen behind.
cpu        The CPU time of all nodes per message, against that of three nodes in one zone, in alternating rounds.
history    The requests to an S3 server for writing 1 GiB, and for reading it twice.

All rows take about four minutes. The exit status is 1 if a target is missed.
"""

import argparse
import contextlib
import functools
import itertools
import os
import pathlib
import random
import signal
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))
import confluent_kafka
from benchlib import page
from benchlib.environment import ROOT, build, log_progress, machine, require_program, run
from benchlib.figures import figure, spread
from benchlib.loads import java
from benchlib.pipelined import mqtt_client, receive
from benchlib.telemetry import await_acks, publishes, random_bytes, readings
from benchlib.zoned_cluster import ZonedCluster, zone_of
from harness import kafka
from harness.mqtt_packets import packet, text
from harness.s3 import S3
from harness.tier import has_no_record
from harness.waiting import wait_until

ROWS = ("readings", "consumers", "delay", "cpu", "history")
GIB = 1 << 30
READINGS_PER_COMMIT = 16
RECORD_BYTES = 1024
PARTITIONS = 4
TOPIC = "events"
# The nodes' counts can differ from the kernel's by this share, because the two are not read at the same moment.
COUNT_TOLERANCE = 0.02
CPU_ROUNDS = 9


def agreement(traffic):
    difference = abs(traffic.purposes.total() / traffic.socket_bytes - 1)
    return figure("The difference between the nodes' count and the kernel's", difference, "{:.1%}", COUNT_TOLERANCE)


def commits_of(payloads, count):
    """Returns `count` PUBLISH packets, joined into the writes that each make one commit."""
    packets = publishes(payloads)
    return [b"".join(itertools.islice(packets, READINGS_PER_COMMIT)) for _ in range(count // READINGS_PER_COMMIT)]


def publish(node, commits):
    with mqtt_client(node, "gateway") as client:
        for packets in commits:
            client.sendall(packets)
            await_acks(client, READINGS_PER_COMMIT)


def publish_to_subscriber(node, commits, subscriber_node):
    with mqtt_client(subscriber_node, "subscriber") as subscriber, mqtt_client(node, "gateway") as client:
        subscriber.sendall(packet(0x82, b"\0\1" + text("factory/#") + b"\0"))
        assert receive(subscriber, 5)[-1] == 0, "the subscription was refused"
        for packets in commits:
            client.sendall(packets)
            await_acks(client, READINGS_PER_COMMIT)

            deliveries = b""
            while deliveries.count(b'"ok"}') < READINGS_PER_COMMIT:
                deliveries += (chunk := subscriber.recv(1 << 16))
                assert chunk, "the server closed the connection"


def create_topic(site):
    with kafka.RawClient(site.leader.address("kafka")) as wire:
        kafka.create_topic(wire, TOPIC, PARTITIONS)


def produce(site, count):
    """Writes random records in batches of 16 KiB, as Kafka's Java producer does by default."""
    settings = {"bootstrap.servers": kafka.bootstrap(site.leader), "batch.size": 16_384, "log_level": 0}
    errors = []
    settings |= {"delivery.report.only.error": True, "on_delivery": lambda error, _: errors.append(error)}
    producer = confluent_kafka.Producer(settings | {"queue.buffering.max.kbytes": 16_384})
    values = list(itertools.islice(random_bytes(RECORD_BYTES), 20_011))

    number = 0
    while number < count:
        try:
            producer.produce(TOPIC, values[number % len(values)], partition=number // 64 % PARTITIONS)
            number += 1
        except BufferError:
            producer.poll(0.002)
    assert producer.flush(120) == 0 and not errors, f"failed to write the records: {errors[:1]}"


def consume_with_librdkafka(node, rack, count):
    command = ["kcat", "-C", "-b", kafka.bootstrap(node), "-t", TOPIC, "-c", count, "-q", "-f", "."]
    command += ["-X", f"client.rack={rack}", "-X", "queued.max.messages.kbytes=2000000"]
    command += ["-X", "queued.min.messages=2000000"]
    assert len(run(*command, capture_output=True, timeout=300).stdout) == count, "records are missing"


def consume_with_java(node, rack, count):
    arguments = ["--bootstrap-server", kafka.bootstrap(node), "--topic", TOPIC, "--num-records", count]
    arguments += ["--command-property", f"client.rack={rack}", "--timeout", 30_000]
    report = java("kafka", "org.apache.kafka.tools.ConsumerPerformance", *arguments)
    assert f", {count}, " in report, f"records are missing: {report[-500:]}"


def median_delay_ms(site, rack, records):
    """Returns the median time from a produce request to the consumer that waits for its record."""
    settings = {"bootstrap.servers": kafka.bootstrap(site.leader), "group.id": "unused", "client.rack": rack}
    consumer = confluent_kafka.Consumer(settings | {"enable.auto.commit": False})
    with contextlib.closing(consumer), kafka.RawClient(site.leader.address("kafka")) as wire:
        batch = kafka.batch([(None, b"x" * RECORD_BYTES, [])])
        first = kafka.produce(wire, TOPIC, batch).base_offset
        consumer.assign([confluent_kafka.TopicPartition(TOPIC, 0, first)])
        assert consumer.poll(30).offset() == first

        delays = []
        for offset in range(first + 1, first + 1 + records):
            # The pauses vary, so that the records do not keep step with the timers of replication.
            time.sleep(random.uniform(0.02, 0.06))
            began = time.monotonic()
            assert kafka.produce(wire, TOPIC, batch).error_code == 0
            assert consumer.poll(30).offset() == offset
            delays.append(time.monotonic() - began)
    return 1000 * statistics.median(delays)


def lagging_fetch_ms(site, node):
    """Returns the time of a fetch for a record that the node's replica does not have yet."""
    with kafka.RawClient(site.leader.address("kafka")) as producer, kafka.RawClient(node.address("kafka")) as consumer:
        batch = kafka.batch([(None, b"x" * RECORD_BYTES, [])])
        assert kafka.fetch(consumer, TOPIC, wait_ms=0).error_code == 0
        with site.slow_disk(node):
            offset = kafka.produce(producer, TOPIC, batch).base_offset
            fields = kafka.fetch_fields([kafka.fetch_topic(TOPIC, [(0, offset)])]) | {"rack_id": zone_of(node)}
            began = time.monotonic()
            response = consumer.call("Fetch", 11, **fields).responses[0].partitions[0]
            seconds = time.monotonic() - began
    assert response.error_code == 0 and response.records, f"the fetch has returned no record: {response}"
    return 1000 * seconds


class Benchmark:
    """Each row is a method that starts its own clusters, and yields the lines of the table."""

    def __init__(self, options, stack):
        self.options, self.stack = options, stack

    def directory(self):
        return pathlib.Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="robustmq-bench-")))

    def start(self, binary=None, **options):
        return ZonedCluster(self.stack, self.directory(), binary or self.options.server, **options)

    def scaled(self, count):
        return int(count * self.options.scale) // READINGS_PER_COMMIT * READINGS_PER_COMMIT

    def readings(self):
        site, count = self.start(), self.scaled(80_000)
        commits = commits_of(readings(), count)
        publish(site.leader, commits[:100])

        traffic = site.traffic_of(lambda: publish(site.leader, commits))
        replicated = traffic.purposes["replication"] / count / len(site.followers)
        yield figure("Replicated bytes per reading and follower", replicated, "{:.1f}", 50)
        yield agreement(traffic)

        first, second = site.followers
        traffic = site.traffic_of(lambda: publish_to_subscriber(first, commits, second))
        forwarded = traffic.purposes["shard_connection"] / count
        yield figure("Bytes per reading from a publisher and to a subscriber in other zones", forwarded, "{:.1f}")
        yield figure("Crossings per byte of such a reading", traffic.purposes.total() / count / 92, "{:.2f}")
        yield agreement(traffic)

    def consumers(self):
        site, count = self.start(), self.scaled(256_000)
        size, node = count * RECORD_BYTES, site.followers[0]
        create_topic(site)

        traffic = site.traffic_of(lambda: produce(site, count))
        for place, zone in (("the leader's", zone_of(site.leader)), ("another", zone_of(node))):
            yield figure(
                f"Crossings per produced byte, from {place} zone", traffic.crossed_bytes(zone) / size, "{:.2f}"
            )
        yield agreement(traffic)

        for client, consume in (("librdkafka", consume_with_librdkafka), ("Java", consume_with_java)):
            for setting, rack, limit in (("without", "", None), ("with", zone_of(node), 0.01)):
                traffic = site.traffic_of(functools.partial(consume, node, rack, count))
                title = f"Crossings per consumed byte, {client} {setting} `client.rack`"
                yield figure(title, traffic.crossed_bytes(zone_of(node)) / size, "{:.4f}", limit)

    def delay(self):
        site = self.start()
        node = site.followers[0]
        create_topic(site)

        from_leader = median_delay_ms(site, "", 200)
        before = site.traffic().kafka_bytes
        from_replica = median_delay_ms(site, zone_of(node), 200)
        served = (site.traffic().kafka_bytes - before)[zone_of(node)]
        assert served > 200 * RECORD_BYTES, "the consumer has not read from the replica"
        yield figure("Median delay of a record from the leader", from_leader, "{:.1f} ms")
        yield figure("Added delay from a replica", from_replica - from_leader, "{:.1f} ms", 30)
        yield figure("A fetch from a replica that has fallen behind", lagging_fetch_ms(site, node), "{:.0f} ms", 150)

    def cpu(self):
        sites = [self.start(), self.start(self.options.baseline, zones="aaa")]
        count = self.scaled(24_000)
        of_readings, of_random = commits_of(readings(), count), commits_of(random_bytes(RECORD_BYTES), count)
        loads = [
            ("readings", 1.25, lambda site: publish(site.leader, of_readings)),
            ("random MQTT payloads of 1 KiB", 1.03, lambda site: publish(site.leader, of_random)),
            ("random Kafka records of 1 KiB", 1.03, lambda site: produce(site, 3 * count)),
        ]
        for site in sites:
            create_topic(site)

        for title, limit, load in loads:
            ratios = []
            # The first round warms up. The order alternates, because the second load can meet the writes of the first.
            for number in range(CPU_ROUNDS + 1):
                seconds = {}
                for site in sites[:: -1 if number % 2 else 1]:
                    before = site.cpu_seconds()
                    load(site)
                    seconds[site] = site.cpu_seconds() - before
                ratios.append(seconds[sites[0]] / seconds[sites[1]])
            row = figure(f"CPU time against one zone, {title}", statistics.median(ratios[1:]), "{:.2f}", limit)
            yield [row[0], spread(ratios[1:], "{:.2f}"), *row[2:]]

    def history(self):
        s3 = self.stack.enter_context(contextlib.closing(S3(self.directory(), volume_mib=1024)))
        site = self.start(settings=s3.settings()[1] | {"tier.local_max_age": "0s", "tier.upload_within": "20s"})
        count = self.scaled(GIB // RECORD_BYTES)
        create_topic(site)

        def is_evicted():
            names = ("robust_storage_tier_backlog_bytes", "robust_storage_data_file_bytes")
            return all(has_no_record(site.leader.metric(name)) for name in names)

        def write():
            produce(site, count)
            wait_until(is_evicted, "the records have left the leader's disk", 300, interval=1)

        read = functools.partial(consume_with_librdkafka, site.leader, "", count)
        for title, load in (("written", write), ("read for the first time", read), ("read again", read)):
            requests = site.traffic_of(load).requests
            per_gib = [
                f"{number * GIB / count / RECORD_BYTES:,.0f} {kind}" for kind, number in sorted(requests.items())
            ]
            yield [f"Requests per GiB {title}", ", ".join(per_gib) or "0", "", ""]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--only", type=lambda text: text.split(","), default=ROWS, help="rows, separated by commas (default: all)")
    add("--server", help="a robust-server binary (default: ROBUST_SERVER_BIN, or else `make build` runs)")
    add("--baseline", type=os.path.abspath, help="another binary for the cluster in one zone of the row `cpu`")
    add("--scale", type=float, default=1, help="a factor for the numbers of messages (default: 1)")
    options = parser.parse_args()
    if unknown := set(options.only) - set(ROWS):
        parser.error(f"--only takes {', '.join(ROWS)}, but not {', '.join(unknown)}")
    if options.scale < 0.05:
        parser.error("--scale must be at least 0.05, because the idle traffic of the nodes does not shrink")

    options.bench = None
    build(options)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    require_program("kcat", "kcat")
    require_program("ss", "iproute2")
    if "consumers" in options.only:
        run(ROOT / "scripts/install-peers.sh", "kafka", stdout=sys.stderr)

    lines = []
    for row in options.only:
        with contextlib.ExitStack() as stack:
            for line in getattr(Benchmark(options, stack), row)():
                log_progress(f"{row}: {', '.join(filter(None, line))}")
                lines.append(line)
    print(machine(), f"scale {options.scale:g}", end="\n\n")
    print(page.table(["Measurement", "Result", "Target", ""], lines))
    sys.exit(any(line[-1] == "MISSED" for line in lines))


if __name__ == "__main__":
    main()
