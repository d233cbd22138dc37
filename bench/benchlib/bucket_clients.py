"""The Kafka clients of `cluster/bucket.py`. Each is a process, so that the kernel counts its bytes separately."""

import dataclasses
import json
import statistics
import subprocess
import sys

from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient
from harness import kafka
from harness.bucket_streams import client_in
from harness.waiting import wait_until

from . import paced_producer
from .zoned_cluster import zone_of

# Thirty groups can fall far behind on a small machine.
CATCH_UP_SECONDS = 300


class Client:
    """A process in the zone of a node. It ends with `stack`."""

    def __init__(self, stack, node, command, output):
        self.zone = zone_of(node)
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output)
        stack.enter_context(self.process)
        stack.callback(self.process.kill)


class Producer(Client):
    def __init__(self, stack, node, load):
        settings = {"bootstrap.servers": kafka.bootstrap(node)} | client_in(zone_of(node)) | load.settings
        argument = json.dumps(dataclasses.asdict(load) | {"settings": settings})
        super().__init__(stack, node, [sys.executable, "-P", paced_producer.__file__, argument], subprocess.PIPE)
        self.load = load

    def finish(self):
        output, _ = self.process.communicate(timeout=self.load.seconds + 2 * paced_producer.FLUSH_SECONDS)
        assert self.process.returncode == 0, f"the producer of {self.load.topic} has failed"
        return Writes(self.load, json.loads(output))


@dataclasses.dataclass
class Writes:
    """The results of producers with equal batches."""

    load: paced_producer.Load
    batches: list

    @staticmethod
    def of(producers):
        return Writes(producers[0].load, [batch for producer in producers for batch in producer.finish().batches])

    def after(self, seconds):
        """Returns the batches that follow a warm-up."""
        start = min(written_at for written_at, _, _ in self.batches) + seconds
        return Writes(self.load, [batch for batch in self.batches if batch[0] >= start])

    def failures(self):
        return sum(failures for _, _, failures in self.batches)

    def records(self):
        return len(self.batches) * self.load.batch_records - self.failures()

    def size(self):
        return self.records() * self.load.record_bytes

    def size_between(self, start, end):
        """Returns the bytes that were acknowledged between two times."""
        return self.load.batch_bytes * sum(start <= at < end and not failures for _, at, failures in self.batches)

    def rate(self):
        """Returns the acknowledged bytes per second."""
        ends = [ended_at for _, ended_at, _ in self.batches]
        return self.size() / (max(ends) - min(ends))

    def delays_ms(self):
        return [1000 * (ended_at - written_at) for written_at, ended_at, _ in self.batches]

    def percentile_ms(self, percent):
        return statistics.quantiles(self.delays_ms(), n=100, method="inclusive")[percent - 1]


class Group(Client):
    """A consumer group with one member, which reads a topic from its start with fetches of at least 1 MiB."""

    def __init__(self, stack, node, topic, number):
        self.name = f"{topic}-{number}"
        settings = {"client.rack": zone_of(node), "fetch.min.bytes": 1 << 20, "auto.offset.reset": "earliest"}
        # On separate machines, consumers would take no CPU time from the nodes and the producers.
        command = ["nice", "-n", "10", "kcat", "-b", kafka.bootstrap(node), "-q", "-f", "."]
        command += [f"-X{name}={value}" for name, value in settings.items()]
        super().__init__(stack, node, [*command, "-G", self.name, topic], subprocess.DEVNULL)


def await_groups(node, groups, records):
    """Waits until the offsets of each group add up to a number of records."""
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap(node), "log_level": 0})

    def has_read_all(group):
        assert group.process.poll() is None, f"the member of {group.name} has exited"
        (result,) = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group.name)]).values()
        return sum(max(partition.offset, 0) for partition in result.result().topic_partitions) == records

    for group in groups:
        what = f"{group.name} has read {records} records"
        wait_until(lambda group=group: has_read_all(group), what, CATCH_UP_SECONDS, interval=0.5)
        group.process.kill()
