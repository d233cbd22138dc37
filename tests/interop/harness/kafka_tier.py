"""Checks what Kafka's admin clients see of the object tier."""

import contextlib

from kafka import KafkaAdminClient, TopicPartition

from . import tier
from .api import Api
from .cold_reads import Topic
from .kafka import REQUESTS, RawClient, bootstrap
from .waiting import wait_until

SETTINGS = tier.SMALL | {"tier.upload_within": "2s"}
EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD = -2, -4, -5, -6
RECORD_BYTES = 10_000


def pending_uploads(server, partitions):
    """Returns the first offsets that await their upload, for which kafka-python's admin client cannot ask."""
    topic = REQUESTS["ListOffsetsRequest"].ListOffsetsTopic
    wanted = [
        topic.ListOffsetsPartition(partition_index=number, current_leader_epoch=-1, timestamp=EARLIEST_PENDING_UPLOAD)
        for number in range(partitions)
    ]
    with RawClient(server.address("kafka")) as wire:
        reply = wire.call("ListOffsets", 11, replica_id=-1, topics=[topic(name="events", partitions=wanted)])
    return {partition.offset for partition in reply.topics[0].partitions}


def check_offsets_and_sizes(server, partitions, replicas):
    """Gives each partition of the topic `events` ten evicted records, and five that are in both tiers."""
    topic = Topic(server, "events", partitions, RECORD_BYTES)
    with contextlib.closing(KafkaAdminClient(bootstrap_servers=bootstrap(server))) as admin:

        def offsets():
            def of(spec):
                wanted = {TopicPartition("events", number): spec for number in range(partitions)}
                return {found.offset for found in admin.list_partition_offsets(wanted).values()}

            return [of(EARLIEST), of(EARLIEST_LOCAL), of(LATEST_TIERED), pending_uploads(server, partitions)]

        def local_records():
            directories = [one for broker in admin.describe_log_dirs(["events"]) for one in broker["log_dirs"]]
            listed = [one for directory in directories for topic in directory["topics"] for one in topic["partitions"]]
            return [one["partition_size"] // RECORD_BYTES for one in listed]

        assert offsets() == [{0}, {0}, {-1}, {0}]
        topic.append(10)
        wait_until(lambda: offsets() == [{0}, {10}, {9}, {10}], "the records are evicted", 30, 0.2)
        # Each replica evicts its own copy, and reports its own size.
        wait_until(lambda: local_records() == [0] * partitions * replicas, "all replicas have evicted them", 30, 0.2)

        assert Api(server).request("PATCH", "streams/events", {"local_max_age_ms": 3_600_000})[0] == 200
        topic.append(5)
        wait_until(lambda: offsets() == [{0}, {10}, {14}, {15}], "the new records are uploaded", 30, 0.2)
        assert local_records() == [5] * partitions * replicas
