"""Situations in which users of key-value stores have lost data: crashes, contended locks and expiring keys."""

import asyncio
import json

import nats
import pytest
from nats.js.errors import KeyWrongLastSequenceError

from harness.nats import with_nats
from harness.waiting import TIMEOUT, let_time_pass
from test_jetstream import SECOND, STORAGE, JetStream

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


@pytest.mark.parametrize("purge", [{}, {"filter": "b.*"}], ids=["stream", "filter"])
def test_kill_during_purge_restores_no_older_value(own_server, purge):
    keys, js, end = 300, JetStream(own_server), 0
    js.create("b", max_msgs_per_subject=4, allow_direct=True)
    # The last round kills the server after the response, and the others at several points before it.
    for delay in (0, 0.001, 0.004, None):
        for number in range(4 * keys):
            js.send(f"b.{number % keys}", b"%d" % (number // keys))
        sequences = [json.loads(js.receive()[2])["seq"] for _ in range(4 * keys)]
        assert sequences == list(range(end + 1, end + 4 * keys + 1))
        end = sequences[-1]
        js.send("$JS.API.STREAM.PURGE.b", purge)
        if delay is None:
            assert json.loads(js.receive()[2])["success"]
        else:
            let_time_pass(delay, "the purge is in progress")
        own_server.kill_and_restart()

        js = JetStream(own_server)
        messages, _, last = js.span("b")
        assert last == end, "the sequence never goes back"
        assert delay is not None or messages == 0
        for key in range(keys):
            js.send(f"$JS.API.DIRECT.GET.b.b.{key}")
        assert {status or value for status, _, value in (js.receive() for _ in range(keys))} <= {"404", b"3"}
    own_server.kill_and_restart()
    js = JetStream(own_server)
    assert js.span("b") == (0, end + 1, end)
    assert js.publish("b.0")["seq"] == end + 1


@STORAGE
def test_one_of_100_connections_gets_a_lock_after_deletes_and_expiry(server, token, storage):
    async def contend(buckets, revision, **options):
        """Lets every client try to create the key, and returns the bucket of the only one that succeeds."""
        attempts = (bucket.create("lock", b"%d" % number, **options) for number, bucket in enumerate(buckets))
        results = await asyncio.gather(*attempts, return_exceptions=True)
        # The losers take no sequence, so the winner's is the next one.
        assert [result for result in results if not isinstance(result, KeyWrongLastSequenceError)] == [revision]
        return results.index(revision)

    async def scenario(admin):
        await admin.jetstream().create_key_value(bucket=token, storage=storage, direct=True)
        JetStream(server).update(f"KV_{token}", allow_msg_ttl=True)
        url = "nats://{}:{}".format(*server.address("nats"))
        clients = [await nats.connect(url, allow_reconnect=False) for _ in range(100)]
        try:
            buckets = [await client.jetstream(timeout=TIMEOUT).key_value(token) for client in clients]
            for revision in (1, 3, 5):
                winner = await contend(buckets, revision)
                assert (await buckets[0].get("lock")).value == b"%d" % winner
                # Everybody tries to release the lock with its revision, and only one delete is stored.
                deletes = (bucket.delete("lock", revision) for bucket in buckets)
                results = await asyncio.gather(*deletes, return_exceptions=True)
                assert sorted(getattr(result, "err_code", 0) for result in results) == [0] + [10071] * 99
            await contend(buckets, 7, msg_ttl=3)
            async with asyncio.timeout(TIMEOUT):
                while (await buckets[0].status()).values:
                    await asyncio.sleep(0.05)
            await contend(buckets, 8)
        finally:
            for client in clients:
                await client.close()

    with_nats(server.address("nats"), scenario)


def test_watcher_gets_a_marker_after_ttls_are_enabled_by_an_update(server, token):
    async def scenario(client):
        bucket = await client.jetstream().create_key_value(bucket=token, direct=True)
        watcher = await bucket.watch("key")
        assert await watcher.updates(TIMEOUT) is None, "the bucket is empty"
        markers = await client.jetstream().subscribe(f"$KV.{token}.key", ordered_consumer=True)
        updated = JetStream(server).update(f"KV_{token}", allow_msg_ttl=True, subject_delete_marker_ttl=60 * SECOND)
        assert updated["config"]["allow_msg_ttl"]

        assert await bucket.create("key", b"first", msg_ttl=1) == 1
        entries = [await watcher.updates(TIMEOUT) for _ in range(2)]
        assert [(entry.revision, entry.value, entry.operation) for entry in entries] == [
            (1, b"first", None),
            (2, b"", "PURGE"),
        ]
        _, marker = [await markers.next_msg(TIMEOUT) for _ in range(2)]
        assert marker.headers["Nats-Marker-Reason"] == "MaxAge"
        assert (await bucket.status()).values == 1

        # nats-py's `create` does not recognize the marker yet, so this is what the other clients do after reading it.
        assert await bucket.update("key", b"second", 2) == 3
        assert (await watcher.updates(TIMEOUT)).value == b"second"

    with_nats(server.address("nats"), scenario)
