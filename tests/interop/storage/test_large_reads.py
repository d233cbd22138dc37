"""Readers of large stored messages wait for room in the memory budget."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import mqtt, tier
from harness.api import Api
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.waiting import wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")

BUDGET = 128 << 20
MESSAGE_BYTES = 7 << 20
MESSAGES = 12
READERS = 60


def payload(number):
    return random.Random(number).randbytes(1 << 20).ljust(MESSAGE_BYTES)


def test_readers_of_large_tiered_messages_get_them_within_the_budget(configured, tmp_path):
    settings = {"memory.budget": BUDGET, "tier.url": f"file://{tmp_path}/tier", "tier.upload_within": "2s"}
    server = configured(to_toml(tier.SMALL | settings))
    assert Api(server).request("PUT", "streams/scans", {"filters": ["scans/#"]})[0] < 300
    with mqtt.Client(server.address("mqtt")).connect() as publisher:
        for number in range(MESSAGES):
            assert not publisher.publish(f"scans/{number}", payload(number), 1).is_failure
    evicted = (MESSAGES - 2) << 20
    wait_until(
        lambda: tier.metric(server, "storage_tier_evicted_bytes_total") >= evicted, "the records are evicted", 60
    )
    server.kill_and_restart()
    before = server.rss_bytes(peak=True)

    def receive(client, number):
        client.send(mqtt.subscribe_packet(f"$stream/scans@first/scans/{number % MESSAGES}", 1))
        client.packet()  # SUBACK
        return client.packet()[1].endswith(payload(number % MESSAGES))

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(READERS) as threads:
        clients = [stack.enter_context(mqtt.RawClient(server.address("mqtt"))) for _ in range(READERS)]
        for client in clients:
            client.connect()
        assert all(threads.map(receive, clients, range(READERS)))
    assert server.rss_bytes(peak=True) - before < 2 * BUDGET
