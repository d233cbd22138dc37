"""Tests the checker on small histories. Each has one injected fault and a counterpart without the fault."""

import json
import time

import pytest

from check import ACK_AGE, check, context, digest

LOG = "orders/0"


def producer(p="k", repeats=False):
    return {"e": "producer", "p": p, "repeats": repeats}


def session(takes, r="s"):
    return {"e": "receiver", "r": r, "kind": "session", "takes": takes}


def queue(takes, r="q"):
    return {"e": "receiver", "r": r, "kind": "queue", "takes": takes}


def invoke(n, p="k", log=LOG):
    return {"e": "invoke", "p": p, "n": n, "log": log}


def acked(n, p="k", **more):
    return {"e": "acked", "p": p, "n": n, **more}


def rejected(n, p="k"):
    return {"e": "rejected", "p": p, "n": n, "why": "unroutable"}


def unknown(n, p="k"):
    return {"e": "unknown", "p": p, "n": n, "why": "connection lost"}


def sent(*numbers, p="k", log=LOG):
    """Returns the events of messages that are sent and acknowledged."""
    return [event for n in numbers for event in (invoke(n, p, log), acked(n, p))]


def read(start, *idents, log=LOG):
    """Returns a read from offset `start`. None stands for an offset without a record."""
    at = [[start + i, ident] for i, ident in enumerate(idents) if ident is not None]
    return {"e": "read", "log": log, "from": start, "to": start + len(idents), "at": at}


def reread(start, *idents, log=LOG):
    pairs = [(start + i, ident) for i, ident in enumerate(idents)]
    total = sum(digest(*pair) for pair in pairs)
    return {"e": "reread", "log": log, "from": start, "to": start + len(pairs), "count": len(pairs), "sum": total}


def end(to, log=LOG):
    return {"e": "end", "log": log, "to": to}


def delivered(ident, r="s", c="c", conn=1, tag=None, redelivered=False):
    return {"e": "delivered", "r": r, "c": c, "conn": conn, "id": ident, "tag": tag, "redelivered": redelivered}


def from_queue(ident, tag, conn=1, redelivered=False, c="c"):
    return delivered(ident, "q", c, conn, tag, redelivered)


def settled(*tags, conn=1):
    return [
        {"e": "settled", "c": "c", "conn": conn, "tags": list(tags)},
        {"e": "barrier", "c": "c", "conn": conn},
    ]


def barrier_ok(conn=1):
    return {"e": "barrier_ok", "c": "c", "conn": conn}


def commit(offset, done=True):
    event = {"e": "commit", "g": "g", "log": LOG, "offset": offset}
    return [event, event | {"e": "committed"}] if done else [event]


def position(offset):
    fetch = {"e": "fetch", "g": "g", "log": LOG}
    return [fetch, fetch | {"e": "position", "offset": offset}]


def mark(kind):
    return {"e": "mark", "kind": kind}


CRASH = [mark("kill"), mark("restart")]
DRAINED = mark("drained")


def flat(parts):
    for part in parts:
        if isinstance(part, list):
            yield from part
        else:
            yield part


def final_log(*idents):
    """Returns the final events of a history whose log holds these records."""
    return [DRAINED, read(0, *idents), end(len(idents))]


def of_queue(*events, log=None):
    """Returns the history of a queue without a readable log, in which k/0 and k/1 are acknowledged."""
    return [producer(), queue({"k": "least"}), *sent(0, 1, log=log), *events, DRAINED]


def of_session(*events, takes="least", repeats=False):
    """Returns the history of a session without a readable log, in which k/0 and k/1 are acknowledged."""
    return [producer(repeats=repeats), session({"k": takes}), *sent(0, 1, log=None), *events, DRAINED]


def of_partitions(*events):
    """Returns the history of a session that received the records of two partitions."""
    logs = {"t/0": (0, 2), "t/1": (1, 3)}
    sends = [event for log, numbers in logs.items() for event in sent(*numbers, log=log)]
    ends = [
        event
        for log, numbers in logs.items()
        for event in (read(0, *(f"k/{n}" for n in numbers), log=log), end(2, log))
    ]
    deliveries = [delivered(f"k/{n}") for n in range(4)]
    return [producer(), session({"k": "least"}), *sends, *deliveries, *events, DRAINED, *ends]


def of_consumer(*events):
    """Returns the history of a shared consumer that has delivered k/0, which was acknowledged."""
    receiver = {"e": "receiver", "r": "s", "kind": "consumer", "takes": {"k": "least"}}
    return [producer(), receiver, *sent(0, log=None), delivered("k/0"), *events, DRAINED]


def key_write(ident, expected, outcome):
    """Returns a conditional write. Its outcome is the new revision, "conflict" or "unknown"."""
    replies = {"conflict": [{"e": "key_conflict", "id": ident}], "unknown": []}
    reply = replies.get(outcome, [{"e": "key_written", "id": ident, "revision": outcome}])
    return [{"e": "key_write", "id": ident, "key": "lock", "expected": expected}, *reply]


def key_value(ident, revision):
    read = {"e": "key_read", "c": "c", "key": "lock"}
    return [read, read | {"e": "key_value", "id": ident, "revision": revision}]


# Each case is (rule, name, faulty history, correct history, part of the expected message).
CASES = [
    (
        0,
        "a history that is not drained",
        [producer(), *sent(0), read(0, "k/0")],
        [producer(), *sent(0), *final_log("k/0")],
        "before everything was drained",
    ),
    (
        0,
        "a log that is not read to its end",
        [producer(), *sent(0), read(0, "k/0"), DRAINED],
        [producer(), *sent(0), read(0, "k/0"), DRAINED, end(1)],
        "orders/0 was not read to its end",
    ),
    (
        0,
        "a client that failed",
        [producer(), *sent(0), {"e": "fatal", "c": "k", "why": "fenced"}, *final_log("k/0")],
        [producer(), *sent(0), *final_log("k/0")],
        "k failed: fenced",
    ),
    (
        1,
        "an acknowledged record that is not in its log",
        [producer(), *sent(0, 1, 2), *final_log("k/0", "k/2")],
        [producer(), *sent(0, 2), invoke(1), unknown(1), *final_log("k/0", "k/2")],
        "k/1 was acknowledged but is not in orders/0",
    ),
    (
        1,
        "an acknowledged tail that is lost in a crash",
        [producer(), *sent(0, 1), *CRASH, *sent(2), *final_log("k/0", "k/2")],
        [producer(), *sent(0, 1), *CRASH, *sent(2), *final_log("k/0", "k/1", "k/2")],
        "k/1 was acknowledged but is not in orders/0",
    ),
    (
        1,
        "an acknowledged message that is never delivered to a session",
        of_session(delivered("k/1")),
        of_session(delivered("k/0"), delivered("k/1")),
        "k/0 was acknowledged but never delivered to s",
    ),
    (
        1,
        "an acknowledged message that is never delivered from a queue",
        of_queue(from_queue("k/0", 1), CRASH),
        of_queue(from_queue("k/0", 1), CRASH, from_queue("k/1", 1, 2, True)),
        "k/1 was acknowledged but never delivered to q",
    ),
    (
        1,
        "a session that is gone",
        of_session(
            {"e": "session", "r": "s", "present": False},
            delivered("k/0"),
            delivered("k/1"),
            CRASH,
            {"e": "session", "r": "s", "present": False},
        ),
        of_session(
            {"e": "session", "r": "s", "present": False},
            delivered("k/0"),
            delivered("k/1"),
            CRASH,
            {"e": "session", "r": "s", "present": True},
        ),
        "the session of s is gone",
    ),
    (
        2,
        "an offset that is reused after a crash",
        [producer(), invoke(0), read(0, "k/0"), CRASH, unknown(0), invoke(1), *final_log("k/1")],
        [producer(), invoke(0), CRASH, unknown(0), invoke(1), *final_log("k/1")],
        "offset 0 of orders/0 held k/0 and now holds k/1",
    ),
    (
        2,
        "an offset that holds another record in a condensed second read",
        [producer(), *sent(0, 1), read(0, "k/0", "k/1"), reread(0, "k/0", "k/0"), *final_log("k/0", "k/1")],
        [producer(), *sent(0, 1), read(0, "k/0", "k/1"), reread(0, "k/0", "k/1"), *final_log("k/0", "k/1")],
        "had 2 records and reads differently",
    ),
    (
        2,
        "a record that is missing in a second read",
        [producer(), *sent(0), invoke(1), read(0, "k/0", "k/1"), CRASH, read(0, "k/0", None), DRAINED, end(2)],
        [producer(), *sent(0), invoke(1), read(0, "k/0", "k/1"), CRASH, read(0, "k/0", "k/1"), DRAINED, end(2)],
        "held k/1 at offset 1, which is now empty",
    ),
    (
        2,
        "a record that was read and is now beyond the end",
        [producer(), *sent(0), invoke(1), read(0, "k/0", "k/1"), CRASH, unknown(1), DRAINED, end(1)],
        [producer(), *sent(0), invoke(1), read(0, "k/0", "k/1"), CRASH, unknown(1), DRAINED, end(2)],
        "held k/1 at offset 1, which is now empty",
    ),
    (
        2,
        "an acknowledged offset that holds another record",
        [producer(), invoke(0), acked(0, offset=0), invoke(1), acked(1, offset=1), *final_log("k/0", None, "k/1")],
        [producer(), invoke(0), acked(0, offset=0), invoke(1), acked(1, offset=1), *final_log("k/0", "k/1")],
        "k/1 was acknowledged at offset 1 of orders/0, which holds None",
    ),
    (
        3,
        "two records of a producer in the wrong order in a log",
        [producer(), *sent(0, 1, 2), *final_log("k/0", "k/2", "k/1")],
        [producer(), *sent(0, 1, 2), *final_log("k/0", "k/1", "k/2")],
        "k/1 is stored after k/2",
    ),
    (
        3,
        "reordered records of a producer that may send duplicates",
        [producer(repeats=True), *sent(0, 1, 2), *final_log("k/0", "k/2", "k/0", "k/1", "k/2")],
        [producer(repeats=True), *sent(0, 1, 2), *final_log("k/0", "k/1", "k/0", "k/1", "k/2")],
        "k/1 is stored after k/2",
    ),
    (
        3,
        "a record that appears at an offset that a reader has passed",
        [producer(), *sent(0, 1, 2), read(0, "k/0", None, "k/2"), *final_log("k/0", "k/1", "k/2")],
        [producer(), *sent(0, 1, 2), read(0, "k/0"), *final_log("k/0", "k/1", "k/2")],
        "which a reader had already passed",
    ),
    (
        3,
        "a session that gets a later message first",
        of_session(delivered("k/1"), delivered("k/0")),
        of_session(delivered("k/0"), delivered("k/1"), CRASH, delivered("k/0"), delivered("k/1")),
        "k/0 was delivered to s for the first time after k/1",
    ),
    (
        3,
        "redeliveries to a session in the wrong order",
        of_session(delivered("k/0"), delivered("k/1"), delivered("k/1", conn=2), delivered("k/0", conn=2)),
        of_session(delivered("k/0"), delivered("k/1"), delivered("k/0", conn=2), delivered("k/1", conn=2)),
        "k/0 was delivered to s again after k/1",
    ),
    (
        3,
        "redeliveries of one of two partitions in the wrong order",
        of_partitions(*(delivered(f"k/{n}", conn=2) for n in (1, 3, 2, 0))),
        of_partitions(*(delivered(f"k/{n}", conn=2) for n in (1, 3, 0, 2))),
        "k/0 was delivered to s again after k/2",
    ),
    (
        3,
        "a queue that delivers a later message first",
        of_queue(from_queue("k/1", 1), from_queue("k/0", 2)),
        of_queue(from_queue("k/1", 1, c="a"), from_queue("k/0", 1, c="b")),
        "k/0 was delivered to q for the first time after k/1",
    ),
    (
        3,
        "a queue that delivers a later message first without flagging the earlier one as redelivered",
        of_queue(from_queue("k/1", 1), from_queue("k/1", 2, redelivered=True), from_queue("k/0", 3)),
        of_queue(from_queue("k/1", 1, redelivered=True), from_queue("k/0", 2, redelivered=True)),
        "k/0 was delivered to q for the first time after k/1",
    ),
    (
        4,
        "an exactly-once record that is stored twice",
        [producer(), *sent(0, 1), *final_log("k/0", "k/1", "k/0")],
        [producer(repeats=True), *sent(0, 1), *final_log("k/0", "k/1", "k/0")],
        "k/0 is stored again in orders/0 at offset 2",
    ),
    (
        4,
        "a record with an unknown outcome that is stored twice",
        [producer(), invoke(0), unknown(0), CRASH, *sent(1), *final_log("k/0", "k/0", "k/1")],
        [producer(), invoke(0), unknown(0), CRASH, *sent(1), *final_log("k/0", "k/1")],
        "k/0 is stored again",
    ),
    (
        4,
        "an exactly-once message that is delivered twice to a session after a crash",
        of_session(delivered("k/0"), delivered("k/1"), CRASH, delivered("k/1", conn=2), takes="once"),
        of_session(delivered("k/0"), delivered("k/1"), CRASH, delivered("k/1", conn=2), takes="least"),
        "k/1 was delivered to s 2 times",
    ),
    (
        4,
        "an exactly-once message that is delivered twice although it was never acknowledged",
        [producer(), session({"k": "once"}), invoke(0, log=None), delivered("k/0"), CRASH, delivered("k/0"), DRAINED],
        [producer(), session({"k": "once"}), invoke(0, log=None), delivered("k/0"), CRASH, DRAINED],
        "k/0 was delivered to s 2 times",
    ),
    (
        4,
        "a message that is delivered twice to a session on one connection",
        of_session(delivered("k/0"), delivered("k/0"), delivered("k/1")),
        of_session(delivered("k/0"), CRASH, delivered("k/0"), delivered("k/1")),
        "k/0 was delivered to s again on one connection",
    ),
    (
        4,
        "an exactly-once message that is redelivered on the next connection",
        of_session(delivered("k/0"), delivered("k/1"), delivered("k/1", conn=2), takes="once"),
        of_session(delivered("k/0"), delivered("k/1"), delivered("k/1", conn=2)),
        "k/1 was delivered to s 2 times",
    ),
    (
        5,
        "a record that was never sent",
        [producer(), *sent(0), *final_log("k/0", "k/7")],
        [producer(), *sent(0), invoke(7), *final_log("k/0", "k/7")],
        "a message that was never sent in orders/0 at offset 1: k/7",
    ),
    (
        5,
        "a record that is read before it is sent",
        [producer(), *sent(0), read(0, "k/0", "k/1"), *sent(1), DRAINED, end(2)],
        [producer(), *sent(0, 1), read(0, "k/0", "k/1"), DRAINED, end(2)],
        "a message that was never sent in orders/0 at offset 1: k/1",
    ),
    (
        5,
        "a corrupt payload",
        of_session(delivered("k/0"), delivered("!6b2f31"), delivered("k/1")),
        of_session(delivered("k/0"), delivered("k/1")),
        "a corrupt payload in a delivery to s",
    ),
    (
        5,
        "a rejected message that is delivered",
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), invoke(2, log=None), rejected(2), from_queue("k/2", 3)),
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), invoke(2, log=None), rejected(2)),
        "k/2 was rejected but delivered to q",
    ),
    (
        5,
        "a rejected record that is stored",
        [producer(), *sent(0), invoke(1), rejected(1), *final_log("k/0", "k/1")],
        [producer(), *sent(0), invoke(1), rejected(1), *final_log("k/0")],
        "k/1 was rejected but is in orders/0",
    ),
    (
        5,
        "a message in a log that it was not sent to",
        [
            producer(),
            *sent(0),
            *sent(1, log="other/0"),
            read(0, "k/1", log="other/0"),
            DRAINED,
            end(1, "other/0"),
            read(0, "k/0", "k/1"),
            end(2),
        ],
        [
            producer(),
            *sent(0),
            *sent(1, log="other/0"),
            read(0, "k/1", log="other/0"),
            DRAINED,
            end(1, "other/0"),
            read(0, "k/0"),
            end(1),
        ],
        "k/1 was sent to other/0 and is in orders/0",
    ),
    (
        5,
        "a message for another receiver",
        of_session(delivered("k/0"), delivered("k/1"), producer("x"), *sent(0, p="x", log=None), delivered("x/0")),
        of_session(delivered("k/0"), delivered("k/1"), producer("x"), *sent(0, p="x", log=None)),
        "x/0 was delivered to s, which does not subscribe to it",
    ),
    (
        5,
        "a position that was never committed",
        [*commit(5), *position(6), DRAINED],
        [*commit(5), *commit(6, done=False), *position(6), DRAINED],
        "is 6, which was never committed",
    ),
    (
        6,
        "a redelivery without the flag",
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), CRASH, from_queue("k/1", 1, 2)),
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), CRASH, from_queue("k/1", 1, 2, True)),
        "k/1 was delivered from q again without the redelivered flag",
    ),
    (
        6,
        "an unflagged redelivery after a crash lost the acknowledgement",
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), settled(1), barrier_ok(), CRASH, from_queue("k/0", 1, 2)),
        of_queue(
            from_queue("k/0", 1), from_queue("k/1", 2), settled(1), barrier_ok(), CRASH, from_queue("k/0", 1, 2, True)
        ),
        "k/0 was delivered from q again without the redelivered flag",
    ),
    (
        6,
        "a processed acknowledgement that is undone without a crash",
        of_queue(
            from_queue("k/0", 1), from_queue("k/1", 2), settled(2), barrier_ok(), from_queue("k/1", 3, redelivered=True)
        ),
        of_queue(from_queue("k/0", 1), from_queue("k/1", 2), settled(2), from_queue("k/1", 3, redelivered=True)),
        "k/1 was delivered from q again after its acknowledgement, without a crash in between",
    ),
    (
        6,
        "a message stored once that a queue delivers twice as new",
        [
            producer(repeats=True),
            queue({"k": "least"}),
            *sent(0),
            from_queue("k/0", 1),
            from_queue("k/0", 2),
            *final_log("k/0"),
        ],
        [
            producer(repeats=True),
            queue({"k": "least"}),
            *sent(0),
            from_queue("k/0", 1),
            from_queue("k/0", 2),
            *final_log("k/0", "k/0"),
        ],
        "k/0 is stored 1 times but q delivered it more often without the flag",
    ),
    (
        7,
        "a position behind an acknowledged commit",
        [*commit(5), *commit(9), CRASH, *position(5), DRAINED],
        [*commit(5), *commit(9), CRASH, *position(9), DRAINED],
        "the position of g in orders/0 is 5 after 9 was acknowledged",
    ),
    (
        7,
        "a position that is gone",
        [*commit(5), CRASH, *position(None), DRAINED],
        [*commit(5, done=False), CRASH, *position(None), DRAINED],
        "is None after 5 was acknowledged",
    ),
    (
        7,
        "a position behind an acknowledged commit that rewound the offset",
        [*commit(9), *commit(5), *position(9), DRAINED],
        [*commit(9), *commit(5), *position(5), DRAINED],
        "is 9 after 5 was acknowledged",
    ),
    (
        6,
        "a confirmed acknowledgement that a crash undoes",
        of_consumer({"e": "confirmed", "r": "s", "id": "k/0"}, CRASH, delivered("k/0", redelivered=True)),
        of_consumer(CRASH, delivered("k/0")),
        "after a confirmed acknowledgement",
    ),
    (
        6,
        "a redelivery that a consumer does not count",
        of_consumer(delivered("k/0")),
        of_consumer(delivered("k/0", redelivered=True)),
        "again as a first delivery",
    ),
    (
        8,
        "two writes that replace the same revision",
        [key_write("a", 0, 1), key_write("b", 0, 2), DRAINED],
        [key_write("a", 0, 1), key_write("b", 0, "conflict"), DRAINED],
        "b expected the revision 0 but replaced 1",
    ),
    (
        8,
        "an acknowledged write of a key that a crash undoes",
        [key_write("a", 0, 1), CRASH, key_value(None, 0), DRAINED],
        [key_write("a", 0, "unknown"), CRASH, key_value(None, 0), DRAINED],
        "has the revision 0 after it had 1",
    ),
    (
        8,
        "a conflict without another write",
        [key_write("a", 0, "conflict"), DRAINED],
        [key_write("a", 0, "conflict"), key_write("b", 0, "unknown"), key_value("b", 1), DRAINED],
        "never changed",
    ),
    (
        5,
        "a rejected write that a key holds",
        [key_write("a", 0, "conflict"), key_value("a", 1), DRAINED],
        [key_write("a", 0, "unknown"), key_value("a", 1), DRAINED],
        "a was rejected but has the revision 1",
    ),
]


@pytest.mark.parametrize("case", CASES, ids=[f"rule {case[0]}, {case[1]}" for case in CASES])
def test_checker_reports_fault_and_accepts_correct_history(case):
    rule, _, faulty, clean, message = case
    verdict = check(flat(clean))
    assert verdict.ok, verdict.violations
    found = check(flat(faulty)).violations
    assert [violation.rule for violation in found] == [rule], found
    assert message in str(found[0])


def test_every_rule_has_at_least_two_cases():
    rules = [case[0] for case in CASES]
    assert all(rules.count(rule) >= 2 for rule in range(9)), rules


def test_redeliveries_after_processed_acknowledgements_are_counted():
    crash = [mark("kill") | {"t": 7.5}, mark("restart")]
    history = of_queue(
        from_queue("k/0", 1),
        from_queue("k/1", 2),
        settled(1),
        barrier_ok() | {"t": 7.2},
        crash,
        from_queue("k/0", 1, 2, True),
    )
    counts = check(flat(history)).counts
    assert (counts["redelivered"], counts["redelivered after a processed ack"], counts[ACK_AGE]) == (1, 1, 300)
    assert (counts["kills"], counts["invoked"], counts["acked"]) == (1, 2, 2)


def test_commit_concurrent_with_offset_fetch_may_or_may_not_be_visible():
    fetch, reply = position(9)
    for offset in (5, 9):
        reply = reply | {"offset": offset}
        events = [*commit(5), *commit(9, done=False), fetch, commit(9)[1], reply, DRAINED]
        assert check(flat(events)).ok
    events = [*commit(5), fetch, *commit(9), reply | {"offset": 5}, DRAINED]
    assert check(flat(events)).ok, "the fetch may have been served before the commit"


def test_violation_context_lists_its_events_and_marks():
    history = list(flat([producer(), invoke(0), read(0, "k/0"), CRASH, unknown(0), *sent(1), *final_log("k/1")]))
    violation = check(history).violations[0]
    lines = [json.loads(line) for line in context(history, violation)]
    assert [line["e"] for line in lines] == ["invoke", "read", "mark", "unknown", "invoke", "acked", "mark", "read"]
    assert lines[1]["at"] == [[0, "k/0"]]


def test_long_history_is_checked_quickly():
    count = 50_000
    history = [producer(), session({"k": "once"})]
    for n in range(count):
        history += [invoke(n), acked(n, offset=n), delivered(f"k/{n}")]
    values = [f"k/{n}" for n in range(count)]
    history += [read(0, *values), *([reread(0, *values)] * 3), DRAINED, end(count)]
    begin = time.process_time()
    assert check(history).ok
    assert time.process_time() - begin < 5
