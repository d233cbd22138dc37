"""A node in the zone of a Kafka producer uploads its batches for a bucket stream (ADR 178)."""

import contextlib

import pytest

from harness import bucket_streams, kafka, librdkafka, tasks, tier
from harness.api import Api
from harness.bucket_streams import BATCH_RECORDS, LARGE_BATCHES
from harness.cluster import SETTLE_TIMEOUT, Cluster
from harness.s3 import to_toml
from harness.waiting import TIMEOUT, wait_until
from harness.zones import READ_BYTES

UPLOADED = 'robust_cluster_upload_bytes_total{route="uploaded"}'
SENT = "robust_cluster_link_sent_bytes_total"
COUNT = 4 * BATCH_RECORDS
BYTES = COUNT * tier.RECORD_BYTES


@pytest.fixture
def cluster(tmp_path):
    """Three nodes in three zones with an encrypted tier. Only the zone `c` has the address of this test."""
    store = {"tier.url": f"file://{tmp_path}/store", "object_store.encryption_key": "k" * 32}
    timing = {"heartbeat_interval": "200ms", "election_timeout": "1s"}
    with contextlib.closing(Cluster(tmp_path, workers=2, more=to_toml(store), settings=timing)) as cluster:
        nodes = [cluster.add() for _ in "abc"]
        for node, zone in zip(nodes, "abc"):
            node.settings = node.settings | {"zone": zone, "zone_networks": ["127.0.0.0/8"] * (zone == "c")}
            node.start()
        cluster.initialize(nodes[0])
        yield cluster


def upload(node, write):
    """Calls `write` until a node has uploaded all its bytes, and has sent almost none of them to the leader."""

    def is_uploaded():
        uploaded, sent = node.metric(UPLOADED), node.metric(SENT)
        write()
        return node.metric(UPLOADED) - uploaded >= BYTES and node.metric(SENT) - sent < BYTES / 20

    wait_until(is_uploaded, f"{node} uploads the batches", SETTLE_TIMEOUT)


@pytest.mark.slow
def test_batches_stay_in_the_zone_of_their_producer_and_survive_a_failover(cluster):
    leader, by_client_id, by_address = cluster.nodes
    if cluster.settle() is not leader:
        cluster.hand_over(leader)
    tasks.administrator(cluster.directory, leader)
    api = Api(leader, **tasks.ADMIN)
    bucket_streams.create(api, "events")
    bucket_streams.create(api, "orders")
    settings = LARGE_BATCHES | {"bootstrap.servers": kafka.bootstrap(*cluster.nodes)}

    producer = librdkafka.transactional_producer(leader, "orders", settings)

    def commit():
        producer.begin_transaction()
        for number in range(COUNT):
            producer.produce("orders", tier.value(number), partition=0)
        producer.commit_transaction(TIMEOUT)

    upload(by_address, commit)

    writer = tier.Writer(leader, "events", **settings | bucket_streams.client_in("b"))
    upload(by_client_id, lambda: writer.write(COUNT))
    with contextlib.closing(tier.kafka_reader(leader, "events", rack="c")) as reader:
        tier.expect_records(reader, range(writer.sent))
    assert by_address.metric(READ_BYTES) > 0

    writer.send(COUNT)
    leader.kill()
    writer.write(COUNT)
    tier.check_kafka(cluster.settle(), "events", writer.sent)
