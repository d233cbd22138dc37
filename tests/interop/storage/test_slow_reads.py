"""A slow disk delays only the clients whose records must be read from it (ADR 46)."""

import multiprocessing
import time
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest

from harness import kafka, nats
from harness.amqp import Consumer, connect
from harness.api import Api
from harness.mqtt import Client
from harness.populated import uses_other_engine
from harness.server import Server, preloaded
from harness.waiting import wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has files")

SESSION = {"client_id": "uplink", "clean": False, "expiry": 3_600}
SMALL_WAL = '[storage]\nsegment_bytes = "1MiB"\nflush_threshold_segments = 2\n'
COUNT = 60
PROBE_INTERVAL = 0.005


def body(number):
    return b"%03d" % number + b"x" * 30_000


def fill(server):
    """Stores the backlogs, so that the older records are in data files and the newer ones are in the WAL."""
    with Client(server.address("mqtt"), **SESSION) as device:
        device.subscribe("plant/#", 1)
    with Client(server.address("mqtt")) as publisher, connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        for number in range(COUNT):
            publisher.publish("plant/temp", body(number), 1)
            channel.basic_publish("", "jobs", body(number), pika.BasicProperties(delivery_mode=2))
    wait_until(lambda: "robust_storage_flushes_total 1" in server.http("/metrics")[1], "the WAL is flushed")


def read_session(server):
    with Client(server.address("mqtt"), **SESSION) as device:
        return [device.next(30).payload for _ in range(COUNT)]


def read_replay(server):
    with Client(server.address("mqtt")) as reader:
        reader.subscribe("$stream/plant.temp@first/plant/#", 0)
        return [reader.next(30).payload for _ in range(COUNT)]


def read_queue(server):
    with connect(server.address("amqp")) as connection:
        channel = connection.channel()
        first = channel.basic_get("jobs", auto_ack=True)[2]
        consumer = Consumer(channel, "jobs", auto_ack=True)
        return [first] + [consumer.next(30)[2] for _ in range(COUNT - 1)]


def read_topic(server):
    with kafka.RawClient(server.address("kafka")) as wire:
        bodies = []
        while len(bodies) < COUNT:
            records = kafka.fetch(wire, "plant.temp", len(bodies)).records
            bodies += [body(number) for number in range(COUNT) if body(number) in records]
        return bodies


def probe(address, stop, results):
    """Publishes to its own subscription at a fixed rate. A stall counts for every round trip that it delays."""
    times = []
    with nats.RawClient(address) as client:
        client.send(b"SUB probe 1\r\n")
        due = time.monotonic()
        while not stop.is_set():
            if (early := due - time.monotonic()) > 0:
                time.sleep(early)
                due = time.monotonic()
            client.send(b"PUB probe 1\r\nx\r\n")
            client.message()
            times.append(time.monotonic() - due)
            due += PROBE_INTERVAL
    results.send(sorted(times))


@pytest.mark.performance
def test_round_trips_stay_fast_while_backlogs_are_read_from_a_slow_disk(tmp_path):
    flag = tmp_path / "slow"
    processes = multiprocessing.get_context("fork")
    stop, (results, sender) = processes.Event(), processes.Pipe(duplex=False)
    # The probes can notice a blocked worker only if they share it with the readers.
    server = Server(tmp_path, workers=1, more=SMALL_WAL)
    try:
        fill(server)
        with kafka.RawClient(server.address("kafka")) as wire:
            topic = kafka.REQUESTS["MetadataRequest"].MetadataRequestTopic(name="plant.temp")
            wire.call("Metadata", 4, topics=[topic], allow_auto_topic_creation=False)
        server.stop()
        server.start(preloaded("slow_reads", tmp_path) | {"SLOW_READS_FLAG": str(flag)})
        flag.touch()
        processes.Process(target=probe, args=(server.address("nats"), stop, sender), daemon=True).start()
        with ThreadPoolExecutor(5) as threads:
            reads = [threads.submit(read, server) for read in (read_session, read_replay, read_queue, read_topic)]
            page = threads.submit(Api(server).get, "streams/_default/records?offset=0&limit=1")
            assert all(read.result() == [body(number) for number in range(COUNT)] for read in reads)
            assert len(page.result()["items"]) == 1
        stop.set()
        assert results.poll(10), "the probe has failed"
        times = results.recv()
    finally:
        stop.set()
        flag.unlink(missing_ok=True)
        server.close()
    p99 = times[len(times) * 99 // 100]
    print(f"{len(times)} round trips: p99 {p99 * 1000:.1f} ms, maximum {times[-1] * 1000:.1f} ms")
    assert len(times) * PROBE_INTERVAL > 1, "the reads were not slow"
    assert p99 < 0.010
