"""Removed keys free their memory, and requests for one key do not depend on the number of keys."""

import time

import pytest

from harness import mqtt
from harness.bucket import RawBucket
from harness.waiting import wait_until


def state_bytes(server):
    return float(server.http("/metrics")[1].split("\nrobust_storage_state_memory_bytes ")[1].split()[0])


@pytest.mark.parametrize("history", [1, -1])
def test_purged_keys_are_freed_while_an_older_key_stays(own_server, history):
    with RawBucket(own_server, max_msgs_per_subject=history) as bucket:
        keys = [f"lock.{number:0200}" for number in range(1_000)]
        bucket.put(["settings", *keys, "other", *keys])
        wait_until(lambda: state_bytes(own_server) > 400_000, "the memory of the keys")
        bucket.purge("lock.>")
        wait_until(lambda: state_bytes(own_server) < 100_000, "the release of the memory")
        assert bucket.state()["num_subjects"] == 2
        assert bucket.watch("settings") == b"x"


def test_purged_keys_are_freed_although_a_session_is_offline(own_server):
    with RawBucket(own_server, subjects=["$KV.app.>", "config"]) as bucket:
        with mqtt.Client(own_server.address("mqtt"), client_id="device", clean=False, expiry=600) as device:
            device.subscribe("config", 1)
        bucket.send_requests(["config"], "x")
        bucket.response()
        bucket.put([f"lock.{number:0200}" for number in range(20_000)])
        wait_until(lambda: state_bytes(own_server) > 9_000_000, "the memory of the keys")
        bucket.purge("lock.>")
        wait_until(lambda: state_bytes(own_server) < 2_000_000, "the release of the memory", 30)


@pytest.mark.performance
def test_info_and_watch_take_no_longer_in_a_large_bucket(own_server):
    def seconds(request):
        start = time.perf_counter()
        request()
        return time.perf_counter() - start

    with RawBucket(own_server) as bucket:
        requests, times = (bucket.state, lambda: bucket.watch("first")), []
        for keys in ["first"], [str(number) for number in range(50_000)]:
            bucket.put(keys)
            bucket.put(["last"])
            times.append([min(seconds(request) for _ in range(20)) for request in requests])
    assert all(large < 3 * small for small, large in zip(*times, strict=True)), times
