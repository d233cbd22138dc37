"""Cuts the uplink and kills the site or the hub under load, and checks the hub's stream with the history checker."""

import contextlib
import itertools
import json
import random
import threading
import time

import check
import pytest
from history import History, ident

from harness.api import Api
from harness.nats import RawClient
from harness.sync import Network
from harness.waiting import wait_until

INBOX = "_INBOX.crash-test-of-edge-sync"
WINDOW = 20


def produce(site, history, name, stop):
    """Publishes windows of messages with acknowledgements until `stop` is set."""
    history.add("producer", p=name, repeats=False)
    while not stop.wait(0.02):
        waiting = set()
        with contextlib.suppress(OSError, AssertionError, AttributeError), RawClient(site.address("nats")) as client:
            client.send(f"SUB {INBOX}-{name}.* 1\r\n")
            while not stop.wait(0.01):
                for _ in range(WINDOW):
                    number, data = history.invoke(name, "sites", 200)
                    waiting.add(number)
                    client.send(f"PUB store.{name} {INBOX}-{name}.{number} {len(data)}\r\n".encode() + data + b"\r\n")
                while waiting:
                    subject, *_, payload = client.message()
                    number = int(subject.rpartition(b".")[2])
                    assert "seq" in json.loads(payload or "{}")
                    waiting.remove(number)
                    history.acknowledged(name, number)
        for number in waiting:
            history.unknown(name, number, "the connection was lost")


def read_all(hub):
    """Returns the offset, the id and the backlog mark of each record of the hub's stream."""
    with RawClient(hub.address("nats")) as client:
        body = json.dumps({"stream_name": "sites", "config": {"ack_policy": "none", "name": "all"}})
        client.send(f"SUB {INBOX} 1\r\nPUB $JS.API.CONSUMER.CREATE.sites.all {INBOX} {len(body)}\r\n{body}\r\n")
        count, records = json.loads(client.message()[-1])["num_pending"], []
        client.send(f"PUB $JS.API.CONSUMER.MSG.NEXT.sites.all {INBOX} {len(str(count))}\r\n{count}\r\n")
        for _ in range(count):
            _, _, reply, headers, payload = client.message()
            records.append((int(reply.split(b".")[5]) - 1, ident(payload), b"Sync-Backlog" in headers))
        return records


@pytest.mark.parametrize("live_first", [False, True], ids=["in_order", "live_first"])
def test_sync_loses_repeats_and_reorders_nothing(request, tmp_path, live_first):
    seed, history, stop = request.config.getoption("seed"), History(tmp_path / "history.jsonl"), threading.Event()
    chance = random.Random(seed)
    with Network(tmp_path, delay=0.005) as network:
        hub, site = network.hub(), network.site(live_first=live_first)
        producers = [threading.Thread(target=produce, args=(site, history, name, stop)) for name in ("a", "b")]
        network.callback(stop.set)
        for producer in producers:
            producer.start()

        def uploaded():
            return sum(found["uploaded_records"] for found in Api(hub).all("sites"))

        for victim in itertools.islice(itertools.cycle([None, hub, site]), request.config.getoption("rounds")):
            before = uploaded()
            wait_until(lambda before=before: uploaded() > before, "the upload makes progress", 30)
            time.sleep(chance.uniform(0, 0.3))
            if victim is None:
                network.uplink.interrupt()
                time.sleep(chance.uniform(0, 0.5))
                network.uplink.restore()
            else:
                history.add("mark", kind="kill")
                victim.kill_and_restart()
                history.add("mark", kind="restart")
        stop.set()
        for producer in producers:
            producer.join()
        stored = Api(site).get("streams/sync-up")["records"]
        wait_until(lambda: uploaded() >= stored, "the backlog is uploaded", 60)
        assert Api(hub).get("sites/s1")["dropped_records"] == 0
        records = read_all(hub)
    history.add("mark", kind="drained")
    pairs = [(offset, found) for offset, found, _ in records]
    if live_first:
        # The order holds within each of the two classes, so the checker gets their merge.
        for is_backlog, name in itertools.product((False, True), "ab"):
            numbers = [int(found[2:]) for _, found, marked in records if marked == is_backlog and found[0] == name]
            assert numbers == sorted(numbers), f"seed {seed}"
        assert len({marked for *_, marked in records}) == 2, "the run must have live records and a backlog"
        pairs = list(enumerate(sorted((found for _, found in pairs), key=lambda found: int(found[2:]))))
    history.read("sites", 0, pairs)
    history.add("end", log="sites", to=pairs[-1][0] + 1)
    history.close()
    verdict = check.check(check.load(history.path))
    assert verdict.ok, f"seed {seed}: {check.report(history.path, verdict)}"
    assert verdict.counts["acked"] > 0 and len(records) == stored
    print(dict(verdict.counts))
