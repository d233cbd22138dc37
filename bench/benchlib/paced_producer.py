"""Writes batches of random Kafka records at a fixed rate: paced_producer.py LOAD.

LOAD is a JSON object with the fields of `Load`. The output is a JSON list with an entry for each batch:
[time of the write, time of its result, number of failed records]. The times are those of `time.monotonic`.
"""

import dataclasses
import itertools
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka

# The start of every record, by which a search of the bucket finds it.
MARKER = b"<payload of the benchmark>"
FLUSH_SECONDS = 60


@dataclasses.dataclass(frozen=True)
class Load:
    topic: str
    partitions: int
    bytes_per_second: float
    seconds: float
    batch_records: int
    record_bytes: int = 4_000
    # Each client has its own connections, and a server reads only 256 requests ahead on one.
    clients: int = 1
    settings: dict = dataclasses.field(default_factory=dict)

    @property
    def batch_bytes(self):
        return self.batch_records * self.record_bytes


class Batch:
    def __init__(self):
        self.written_at, self.ended_at, self.failures = time.monotonic(), None, 0

    def on_result(self, error, _message):
        self.ended_at = time.monotonic()
        self.failures += error is not None


def write(load, client):
    """Writes the share of one client. A batch that is not yet written at the end is left out."""
    # Without retries, every failed write is reported. The queue holds more than the longest allowed delay.
    settings = {"retries": 0, "log_level": 0, "queue.buffering.max.kbytes": 128 << 10, "linger.ms": 50}
    producer = confluent_kafka.Producer(settings | {"batch.num.messages": load.batch_records} | load.settings)
    producer.list_topics(load.topic, 30)
    rng = random.Random()
    began, batches = time.monotonic(), []

    for number in itertools.count(client, load.clients):
        due = began + number * load.batch_bytes / load.bytes_per_second
        while (pause := due - time.monotonic()) > 0:
            producer.poll(max(pause, 0.001))
        if time.monotonic() >= began + load.seconds:
            break

        values = [MARKER + rng.randbytes(load.record_bytes - len(MARKER)) for _ in range(load.batch_records)]
        batches.append(batch := Batch())
        while values:
            try:
                producer.produce(load.topic, values[-1], partition=number % load.partitions, callback=batch.on_result)
                values.pop()
            except BufferError:
                producer.poll(0.01)
        producer.poll(0)

    assert producer.flush(FLUSH_SECONDS) == 0, f"records have no result after {FLUSH_SECONDS} s"
    return [(batch.written_at, batch.ended_at, batch.failures) for batch in batches]


def main():
    load = Load(**json.loads(sys.argv[1]))
    with ThreadPoolExecutor(load.clients) as pool:
        results = pool.map(write, itertools.repeat(load), range(load.clients))
        json.dump([batch for batches in results for batch in batches], sys.stdout)


if __name__ == "__main__":
    main()
