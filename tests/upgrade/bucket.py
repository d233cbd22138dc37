"""A single node with a bucket stream, whose newest payloads are only in staged objects (ADR 176)."""

import time
from pathlib import Path

import archive
from harness import bucket_streams, kafka, librdkafka, tier
from harness.api import Api
from harness.s3 import to_toml
from harness.server import Server, shifted_clock
from state import HOUR

TOPIC = "clicks"
# A quiet stream replicates less than this per second, so each record is staged.
RECORD_BYTES = 600_000


def value(number):
    """The value repeats itself, so that the archive stays small."""
    return (b"record %04d " % number) * (RECORD_BYTES // 12)


class BucketServer(Server):
    """A server that has not started yet."""

    def __init__(self, directory):
        self.tier, self.records, self.clock_offset = Path(directory) / "tier", 0, 0
        settings = {"tier.url": f"file://{self.tier}", "storage.segment_bytes": "4MiB"}
        super().__init__(directory, more=to_toml(settings))

    def start(self):
        """The constructor must not start the server, because an archive can replace its directories."""

    def open(self):
        super().start(shifted_clock(f"{self.clock_offset:+d}"))

    def append(self):
        data = kafka.batch([(None, value(self.records), [])], timestamp=int((time.time() + self.clock_offset) * 1000))
        with kafka.RawClient(self.address("kafka")) as wire:
            assert kafka.produce(wire, TOPIC, data).error_code == 0
        self.records += 1

    def stage(self):
        bucket_streams.await_staged(Api(self), TOPIC, RECORD_BYTES, self.append)

    def write(self):
        """Leaves one placeholder in the checkpoint, and one in the WAL."""
        self.open()
        bucket_streams.create(Api(self), TOPIC)
        self.stage()
        assert self.stop() == 0

        self.open()
        self.stage()
        staged_bytes = tier.metric(self, "storage_tier_staged_bytes")
        assert staged_bytes >= 2 * RECORD_BYTES, "a pack has replaced a staged object"
        self.kill()

    def has_all_records(self):
        return librdkafka.read_all(self, TOPIC) == [value(number) for number in range(self.records)]

    def pack(self, path):
        archive.pack(path, self.directory, [self.data, self.tier], {"records": self.records})

    def unpack(self, path):
        notes = archive.unpack(path, self.directory)
        self.records, self.clock_offset = notes["records"], round(notes["written_at"] + HOUR - time.time())
