"""Creates bucket streams, changes their mode, and finds where their payloads have gone (ADR 176)."""

import collections
import contextlib
import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor

from . import kafka, librdkafka, tier
from .waiting import TIMEOUT, let_time_pass, wait_until

# The size of the staged objects that packs have yet to replace. Only the leader of their shard counts them.
STAGED_BYTES = "robust_storage_tier_staged_bytes"
# A batch of this many records exceeds what a quiet stream replicates in a second, so even the first one is staged.
BATCH_RECORDS = 24
LARGE_BATCHES = {"batch.size": 1_000_000, "batch.num.messages": BATCH_RECORDS, "linger.ms": 100}
# With this variable, a test build does not replicate a batch because a busy machine has delayed its upload.
PATIENT_STAGING = "ROBUST_TEST_PATIENT_STAGING"


def create(api, name, partitions=1, bucket=True):
    body = {"filters": [name], "partitions": partitions, "settings": {"bucket": True} if bucket else {}}
    status, answer = api.request("PUT", f"streams/{name}", body)
    assert status == 201, answer


def set_mode(api, name, bucket):
    status, answer = api.request("PATCH", f"streams/{name}", {"bucket": bucket})
    assert status == 200, answer


def routes(api, name):
    """Returns the bytes of a stream that its current leader has staged, and has replicated for each reason."""
    return collections.Counter(api.get(f"streams/{name}").get("bucket_bytes") or {})


def await_staged(api, name, size, write):
    """Calls `write`, which must write more than a quiet stream may, until a stream has staged `size` more bytes.

    A leader replicates the first writes if it has not yet reserved names for its objects, and all others for a second.
    """
    staged = routes(api, name)["staged"]
    wanted = staged + size

    def write_while_staged():
        nonlocal staged
        while staged < wanted:
            write()
            before, staged = staged, routes(api, name)["staged"]
            if staged == before:
                return False
        return True

    # Without the pause, the replicated batches would cause a flush, and then a pack with the staged ones.
    wait_until(write_while_staged, f"the records of {name} are staged", 40, interval=0.5)


def client_in(zone):
    """Returns the setting with which a Kafka producer names its zone."""
    return {"client.id": f"producer,diskless_az={zone}"}


class Statistics:
    """The latest statistics of a producer, which show the retries that librdkafka hides from its caller."""

    def __init__(self):
        self.reports = []
        self.settings = {"statistics.interval.ms": 200, "stats_cb": self.reports.append}

    def transmitted(self, producer):
        """Returns the number of records that the producer has sent to a broker, with each repetition."""
        producer.poll(0)
        seen = len(self.reports)
        while len(self.reports) < seen + 2:
            producer.poll(0.1)
        return json.loads(self.reports[-1])["txmsgs"]


def write_idempotently(nodes, topic, settings, is_done):
    """Writes until an event is set. Returns the numbers of the records, and the number of repeated ones."""
    statistics = Statistics()
    # The small queue limits what is left to write at the end.
    settings = settings | statistics.settings | {"queue.buffering.max.kbytes": 4 << 10}
    writer = tier.Writer(nodes[0], topic, **settings)
    while not is_done.wait(0.02):
        writer.send(2)
    writer.write(0)
    return range(writer.sent), statistics.transmitted(writer.producer) - writer.sent


def write_transactions(nodes, topic, settings, is_done):
    """Like `write_idempotently`, but aborts every third transaction, and returns only the committed numbers."""
    statistics = Statistics()
    producer = librdkafka.transactional_producer(nodes[0], topic, settings | statistics.settings)
    committed, sent = [], 0
    while not is_done.is_set():
        numbers = range(sent, sent := sent + BATCH_RECORDS)
        producer.begin_transaction()
        for number in numbers:
            producer.produce(topic, tier.value(number), partition=0)
        assert producer.flush(3 * TIMEOUT) == 0

        if sent // BATCH_RECORDS % 3 == 0:
            producer.abort_transaction(3 * TIMEOUT)
        else:
            producer.commit_transaction(3 * TIMEOUT)
            committed += numbers
        is_done.wait(0.1)
    return committed, statistics.transmitted(producer) - sent


def change_modes(nodes, api, changes, zone):
    """Changes the mode of two new streams under an idempotent and a transactional producer in one zone.

    Returns the numbers of `written`, `duplicate`, `missing`, `unexpected`, `reordered` and `repeated` records, and
    the bytes of each route. A producer repeats records after a sequence error. Any other error is raised.
    """
    writers = {"idempotent": write_idempotently, "transactional": write_transactions}
    settings = LARGE_BATCHES | client_in(zone) | {"bootstrap.servers": kafka.bootstrap(*nodes)}
    is_done, counts, routed = threading.Event(), collections.Counter(), collections.Counter()
    for topic in writers:
        create(api, topic, bucket=False)

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(is_done.set)
        results = {topic: pool.submit(write, nodes, topic, settings, is_done) for topic, write in writers.items()}
        pauses = random.Random(1)
        for change in range(changes):
            for topic in writers:
                set_mode(api, topic, change % 2 == 0)
            let_time_pass(pauses.uniform(0.05, 0.7), "the changes meet writes in every phase of their upload")

    for topic, result in results.items():
        expected, repeated = result.result()
        counts.update(compare(librdkafka.read_all(nodes[0], topic), list(expected)), repeated=repeated)
        # Only a bucket stream shows its routes.
        set_mode(api, topic, True)
        routed += routes(api, topic)
    return counts, routed


def compare(values, expected):
    numbers = [int(value[:12]) for value in values]
    assert all(value == tier.value(number) for value, number in zip(values, numbers)), "a record is damaged"
    return {
        "written": len(expected),
        "duplicate": len(numbers) - len(set(numbers)),
        "missing": len(set(expected) - set(numbers)),
        "unexpected": len(set(numbers) - set(expected)),
        "reordered": sum(later < earlier for earlier, later in zip(numbers, numbers[1:])),
    }
