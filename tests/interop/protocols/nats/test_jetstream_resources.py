"""JetStream requests that are expensive: long subject searches, and responses that the client does not read."""

import time

import pytest

from harness.server import Server
from harness.waiting import wait_until
from test_jetstream_consumers import Wire

PROTOCOL = "nats"
BUDGET = 64 << 20
SMALL_BUDGET = '[memory]\nbudget = "64MiB"\n'


@pytest.fixture
def small_server(tmp_path):
    server = Server(tmp_path, more=SMALL_BUDGET)
    yield server
    server.close()


def unmatched_filters(count):
    return [f"m.*.y{number}" for number in range(count)]


def add_large_consumers(wire, count):
    for number in range(count):
        assert "error" not in wire.put("m", f"c{number}", metadata={"a": "x" * 120_000}, mem_storage=True)


def test_many_wildcard_filters_select_the_last_messages(small_server):
    wire, filters = Wire(small_server), unmatched_filters(20)
    wire.stream("m", allow_direct=True)
    for number, subject in enumerate(["m.a.y1", "m.b.y2", "m.a.y1", "m.a.x"]):
        wire.request(subject, b"%d" % number)

    wire.send("$JS.API.DIRECT.GET.m", {"multi_last": filters}, wire.inbox)
    assert [wire.next()[3] for _ in range(2)] == [b"1", b"2"]
    assert wire.next()[0] == "204 EOB"
    for policy, payloads in [("last_per_subject", [b"1", b"2"]), ("last", [b"2"])]:
        assert wire.put("m", policy, filter_subjects=filters, deliver_policy=policy)["num_pending"] == len(payloads)
        wire.pull("m", policy, batch=len(payloads))
        assert [wire.next()[3] for _ in payloads] == payloads


def test_pipelined_reads_are_all_answered(small_server):
    wire = Wire(small_server)
    wire.stream("m", allow_direct=True)
    wire.request("m.large", bytes(500_000))
    wire.request("m.small", b"x")
    subjects = ["large"] * 40 + ["small"] * 200
    wire.raw.send("".join(f"PUB $JS.API.DIRECT.GET.m.m.{name} {wire.inbox} 0\r\n\r\n" for name in subjects))
    assert sorted(len(wire.next()[3]) for _ in subjects) == [1] * 200 + [500_000] * 40


def test_consumer_list_has_short_pages_with_a_small_budget(small_server):
    wire, names = Wire(small_server), []
    wire.stream("m")
    add_large_consumers(wire, 12)
    while len(names) < 12:
        page = wire.ok("CONSUMER.LIST.m", {"offset": len(names)})
        assert page["total"] == 12
        assert 0 < len(page["consumers"]) <= 6
        names += [consumer["name"] for consumer in page["consumers"]]
    assert len(set(names)) == 12
    assert len(wire.ok("CONSUMER.NAMES.m")["consumers"]) == 12


@pytest.mark.performance
@pytest.mark.parametrize("search", ["last_per_subject", "last", "multi_last"])
def test_search_with_many_filters_does_not_delay_other_clients(configured, search):
    # The search can delay only the clients of its own worker.
    server = configured("", workers=1)
    wire, other = Wire(server), Wire(server)
    wire.stream("m", allow_direct=True)
    other.stream("o", 1)
    wire.raw.send("".join(f"PUB m.{number}.x 1\r\nx\r\n" for number in range(50_000)))
    wait_until(lambda: wire.count("m") == 50_000, "the messages are stored")
    if search == "multi_last":
        wire.send("$JS.API.DIRECT.GET.m", {"multi_last": unmatched_filters(1_000)}, wire.api)
    else:
        config = {"name": "c", "filter_subjects": unmatched_filters(256), "deliver_policy": search}
        wire.send("$JS.API.CONSUMER.CREATE.m.c", {"stream_name": "m", "config": config}, wire.api)

    slowest, end = 0, time.monotonic() + 2
    while (start := time.monotonic()) < end:
        other.request("o.a", b"x")
        slowest = max(slowest, time.monotonic() - start)
    status, _, _, payload = wire.next()
    assert status == "404 No Results" if search == "multi_last" else b'"error"' not in payload
    assert slowest < 0.3


@pytest.mark.performance
@pytest.mark.parametrize("subject", ["CONSUMER.LIST.m", "DIRECT.GET.m", "STREAM.MSG.GET.m"])
def test_unread_responses_stay_within_the_memory_budget(small_server, subject):
    wire = Wire(small_server)
    wire.stream("m", allow_direct=True)
    wire.request("m.a", bytes(900_000))
    is_list = subject.startswith("CONSUMER")
    add_large_consumers(wire, 60 if is_list else 0)
    body = "{}" if is_list else '{"seq":1}'
    clients = [Wire(small_server) for _ in range(30)]
    for client in clients:
        client.raw.send(f"PUB $JS.API.{subject} {client.api} {len(body)}\r\n{body}\r\n" * 200)
    # The peak of the resident memory would include about 35 MiB of the program, which a new server soon releases.
    for _ in range(400):
        assert small_server.anonymous_bytes() <= 1.25 * BUDGET
        time.sleep(0.01)
