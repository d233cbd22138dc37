"""Checks a recorded history of sends, acknowledgements, deliveries and reads against the delivery guarantees.

A history is a sequence of events. Each event is a dict whose key "e" gives its type. This module does not use a
server, so test_check.py can test it on small histories with injected faults.

    producer   p, repeats               declares a producer; with `repeats` it may send duplicates (MQTT QoS 1)
    receiver   r, kind, takes           a "session", "queue" or "consumer"; takes is {producer: "once" or "least"}
    invoke     p, n, log                message n of p is about to be sent; log is null if no log is readable
    acked      p, n, offset             the message was acknowledged; offset is present if the protocol gives it
    rejected   p, n, why                the message was rejected and must not be stored
    unknown    p, n, why                the connection was lost, so the outcome is unknown
    delivered  r, c, conn, id, tag, redelivered       consumer c received a message
    released   c, conn, tag             the message was requeued
    settled    c, conn, tags            acknowledgements were sent
    barrier    c, conn                  a synchronous request was sent on the same channel
    barrier_ok c, conn                  its reply arrived, so the server has processed the earlier acknowledgements
    confirmed  r, id                    a shared consumer confirmed an acknowledgement, which is then durable
    key_write  id, key, expected        a write that requires the revision `expected` is about to be sent
    key_written  id, revision           that write succeeded
    key_conflict id                     that write failed, because the key had another revision
    key_read   c, key                   client c is about to read a key
    key_value  c, key, id, revision     the result of that read; an absent key has the id null and the revision 0
    read       log, from, to, at        a reader covered an offset range; at is [[offset, id], ..]
    reread     log, from, to, count, sum              a repeated read, condensed to a checksum (see `digest`)
    end        log, to                  the reader reached the end of the log
    commit     g, log, offset           group g is about to commit an offset
    committed  g, log, offset           the commit was acknowledged
    fetch      g, log                   the committed offset is about to be fetched
    position   g, log, offset           the result of that fetch
    session    r, present               the Session Present flag of a CONNACK
    fatal      c, why                   a client failed permanently
    left       c, how                   "cut" closes the connection; "takeover" reconnects while it is still open
    mark       kind                     "kill", "restart" or "drained"

An id is "producer/number". It starts with "!" if the checksum of the payload is wrong.
"""

import bisect
import json
import sys
import zlib
from collections import Counter, defaultdict
from dataclasses import dataclass, field

RULES = {
    0: "incomplete",  # The history or a client ended early.
    1: "lost",  # An acknowledged message is missing.
    2: "changed offset",  # An offset that was read now holds another record, or none.
    3: "order",
    4: "duplicate",
    5: "phantom",  # A message was never sent, was sent elsewhere, or was rejected.
    6: "redelivery",  # A queue redelivered without the flag, or after an acknowledgement without a crash.
    7: "offset rollback",  # A group's committed offset is older than its last acknowledged commit.
    8: "compare-and-set",  # The writes of a key do not form one chain, or a read returned an older value.
}
MAX_REPORTED = 50
# The longest time for which a processed acknowledgement stayed volatile. The engine may delay writing it.
ACK_AGE = "ms at most between such an ack and the kill"


@dataclass(frozen=True)
class Violation:
    rule: int
    text: str
    about: tuple = ()
    line: int = 0

    def __str__(self):
        return f"rule {self.rule} ({RULES[self.rule]}): {self.text}"


@dataclass
class Verdict:
    violations: list
    counts: Counter

    @property
    def ok(self):
        return not self.violations


def digest(offset, ident):
    """Returns the contribution of one record to the checksum of a `reread` event."""
    return zlib.crc32(b"%d:%s" % (offset, ident.encode()))


@dataclass(slots=True)
class SentMessage:
    """One message from the point of view of its producer."""

    log: str | None
    state: str = "open"
    offset: int | None = None
    stored: int = 0


@dataclass
class Log:
    """All records ever read from a log. `covered` is the end of the range that was read from the start without gaps."""

    values: dict = field(default_factory=dict)
    offsets: list = field(default_factory=list)
    sums: list = field(default_factory=lambda: [0])
    covered: int = 0

    def add(self, offset, ident):
        self.values[offset] = ident
        if not self.offsets or offset > self.offsets[-1]:
            self.offsets.append(offset)
            self.sums.append(self.sums[-1] + digest(offset, ident))
            return
        bisect.insort(self.offsets, offset)
        self.sums = [0]
        for each in self.offsets:
            self.sums.append(self.sums[-1] + digest(each, self.values[each]))

    def between(self, start, end):
        return bisect.bisect_left(self.offsets, start), bisect.bisect_left(self.offsets, end)


@dataclass
class Receiver:
    kind: str
    takes: dict
    deliveries: Counter = field(default_factory=Counter)
    unflagged: Counter = field(default_factory=Counter)
    # The server run and the connection of each message's last delivery.
    last_at: dict = field(default_factory=dict)
    # The highest number delivered for each producer, log and connection.
    highest_on_connection: dict = field(default_factory=dict)
    highest: dict = field(default_factory=dict)
    # For each message whose acknowledgement was processed, the server run and the time.
    settled: dict = field(default_factory=dict)
    sessions: int = 0
    # The messages whose acknowledgement was confirmed.
    confirmed: set = field(default_factory=set)


@dataclass
class GroupOffset:
    """A group's offset for one log: the last acknowledged commit, and all commits attempted since."""

    acked: int | None = None
    since: list = field(default_factory=list)
    ever: set = field(default_factory=set)
    valid_at_fetch: list = field(default_factory=list)


@dataclass(slots=True)
class KeyWrite:
    """A conditional write. It has a revision once it was acknowledged or read."""

    key: str
    expected: int
    revision: int | None = None
    has_failed: bool = False


class Checker:
    def __init__(self):
        self.violations, self.found, self.counts = [], Counter(), Counter()
        self.repeats, self.sent = {}, defaultdict(dict)
        self.logs, self.receivers, self.positions = defaultdict(Log), {}, defaultdict(GroupOffset)
        self.tags, self.acks, self.barriers = {}, defaultdict(list), {}
        self.line, self.run, self.drained = 0, 0, False
        self.ended, self.killed = set(), {}
        self.key_writes, self.revisions, self.key_reads = {}, Counter(), {}

    def feed(self, event):
        self.line += 1
        getattr(self, "on_" + event["e"])(event)

    def violate(self, rule, text, *about):
        self.found[rule] += 1
        if self.found[rule] <= MAX_REPORTED:
            self.violations.append(Violation(rule, text, about, self.line))

    # Producers.

    def on_producer(self, event):
        self.repeats[event["p"]] = event["repeats"]

    def on_invoke(self, event):
        self.counts["invoked"] += 1
        self.sent[event["p"]][event["n"]] = SentMessage(event["log"])

    def on_reply(self, event, state):
        sent = self.sent[event["p"]].get(event["n"])
        ident = f"{event['p']}/{event['n']}"
        if sent is None:
            self.violate(5, f"a reply for {ident}, which was never sent", ident)
            return None
        self.counts[state] += 1
        sent.state = state
        return sent

    def on_acked(self, event):
        sent = self.on_reply(event, "acked")
        if sent is not None:
            sent.offset = event.get("offset")

    def on_rejected(self, event):
        self.on_reply(event, "rejected")

    def on_unknown(self, event):
        self.on_reply(event, "unknown")

    def lookup(self, ident, where):
        """Returns (producer, number, message) for an id. Reports a violation and returns None if it was never sent."""
        producer, _, number = ident.partition("/")
        numbers = self.sent.get(producer)
        sent = numbers.get(int(number)) if numbers and number.isdigit() else None
        if sent is None:
            problem = "a corrupt payload" if ident.startswith("!") else "a message that was never sent"
            self.violate(5, f"{problem} in {where}: {ident}", ident)
            return None
        return producer, int(number), sent

    # Logs.

    def on_read(self, event):
        name, log, records = event["log"], self.logs[event["log"]], dict(event["at"])
        first, last = log.between(event["from"], event["to"])
        for offset in log.offsets[first:last]:
            if offset not in records:
                self.report_vanished(name, offset)
        for offset, ident in event["at"]:
            self.record_read(name, log, offset, ident)
        if event["from"] <= log.covered:
            log.covered = max(log.covered, event["to"])

    def report_vanished(self, name, offset):
        ident = self.logs[name].values[offset]
        self.violate(2, f"{name} held {ident} at offset {offset}, which is now empty", ident, f"{name}@{offset}")

    def record_read(self, name, log, offset, ident):
        before = log.values.get(offset)
        if before is not None:
            if before != ident:
                text = f"offset {offset} of {name} held {before} and now holds {ident}"
                self.violate(2, text, before, ident, f"{name}@{offset}")
            return
        self.counts["stored"] += 1
        if offset < log.covered:
            text = f"{ident} appeared at offset {offset} of {name}, which a reader had already passed ({log.covered})"
            self.violate(3, text, ident, f"{name}@{offset}")
        log.add(offset, ident)
        found = self.lookup(ident, f"{name} at offset {offset}")
        if found and found[2].log != name:
            self.violate(5, f"{ident} was sent to {found[2].log} and is in {name} at {offset}", ident)

    def on_reread(self, event):
        self.counts["reread"] += event["count"]
        log = self.logs[event["log"]]
        first, last = log.between(event["from"], event["to"])
        if (last - first, log.sums[last] - log.sums[first]) != (event["count"], event["sum"]):
            text = (
                f"{event['log']} from {event['from']} to {event['to']} had {last - first} records"
                f" and reads differently now ({event['count']} records)"
            )
            self.violate(2, text, event["log"])

    def on_end(self, event):
        log = self.logs[event["log"]]
        for offset in log.offsets[log.between(event["to"], event["to"])[0] :]:
            self.report_vanished(event["log"], offset)
        if self.drained:
            self.ended.add(event["log"])

    # Receivers.

    def on_receiver(self, event):
        self.receivers[event["r"]] = Receiver(event["kind"], event["takes"])

    def on_session(self, event):
        receiver = self.receivers[event["r"]]
        if receiver.sessions and not event["present"]:
            self.violate(1, f"the session of {event['r']} is gone", event["r"])
        receiver.sessions += 1

    def on_delivered(self, event):
        self.counts["delivered"] += 1
        name, ident = event["r"], event["id"]
        receiver = self.receivers[name]
        found = self.lookup(ident, f"a delivery to {name}")
        if found is None:
            return
        producer, number, sent = found
        if producer not in receiver.takes:
            self.violate(5, f"{ident} was delivered to {name}, which does not subscribe to it", ident)
        if sent.state == "rejected":
            self.violate(5, f"{ident} was rejected but delivered to {name}", ident)
        if event.get("tag") is not None:
            self.tags[event["c"], event["conn"], event["tag"]] = name, ident
        if receiver.kind == "queue":
            self.from_queue(event, receiver, found)
        elif receiver.kind == "consumer":
            self.from_consumer(event, receiver, found)
        else:
            self.from_session(event, receiver, found)
        receiver.deliveries[ident] += 1

    def from_session(self, event, receiver, found):
        producer, number, sent = found
        ident, name = event["id"], event["r"]
        at = self.run, event["conn"]
        before, receiver.last_at[ident] = receiver.last_at.get(ident), at
        route = producer, sent.log, at
        highest = receiver.highest_on_connection.get(route, -1)
        receiver.highest_on_connection[route] = max(highest, number)
        if ident not in receiver.deliveries:
            self.in_order(receiver, (producer, sent.log), number, name)
            return
        self.counts["redelivered"] += 1
        if receiver.takes.get(producer) == "once":
            self.violate(4, f"{ident} was delivered to {name} {receiver.deliveries[ident] + 1} times", ident)
        elif self.repeats[producer]:
            return  # The producer may have sent it twice.
        elif before == at:
            self.violate(4, f"{ident} was delivered to {name} again on one connection", ident)
        elif number < highest:
            text = f"{ident} was delivered to {name} again after {producer}/{highest}, which was sent later"
            self.violate(3, text, ident, f"{producer}/{highest}")

    def from_queue(self, event, receiver, found):
        producer, number, sent = found
        ident, name = event["id"], event["r"]
        if event["redelivered"]:
            self.counts["redelivered"] += 1
        else:
            receiver.unflagged[ident] += 1
            if ident not in receiver.deliveries:
                self.in_order(receiver, (event["c"], producer, sent.log), number, name)
        if self.repeats[producer]:
            return  # The producer may have sent it twice. check_receiver compares the counts.
        settled_in, settled_at = receiver.settled.get(ident, (None, 0))
        if settled_in == self.run:
            text = f"{ident} was delivered from {name} again after its acknowledgement, without a crash in between"
            self.violate(6, text, ident)
        elif ident in receiver.deliveries and not event["redelivered"]:
            self.violate(6, f"{ident} was delivered from {name} again without the redelivered flag", ident)
        elif settled_in is not None:
            self.counts["redelivered after a processed ack"] += 1
            age = round(1_000 * (self.killed.get(settled_in, 0) - settled_at))
            self.counts[ACK_AGE] = max(age, self.counts[ACK_AGE])

    def from_consumer(self, event, receiver, found):
        producer, number, sent = found
        ident, name = event["id"], event["r"]
        before, receiver.last_at[ident] = receiver.last_at.get(ident), self.run
        self.counts["redelivered"] += before is not None
        if ident in receiver.confirmed:
            self.violate(6, f"{ident} was delivered from {name} again after a confirmed acknowledgement", ident)
        elif before == self.run and not event["redelivered"]:
            # The count of deliveries is written with a delay, so a crash can reset it.
            self.violate(6, f"{ident} was delivered from {name} again as a first delivery", ident)
        elif before is None and not event["redelivered"]:
            self.in_order(receiver, (self.run, producer, sent.log), number, name)

    def on_confirmed(self, event):
        self.counts["confirmed acks"] += 1
        self.receivers[event["r"]].confirmed.add(event["id"])

    def in_order(self, receiver, key, number, name):
        before = receiver.highest.get(key, -1)
        if number < before:
            producer = key[-2]
            text = f"{producer}/{number} was delivered to {name} for the first time after {producer}/{before}"
            self.violate(3, text, f"{producer}/{number}", f"{producer}/{before}")
        receiver.highest[key] = max(before, number)

    def on_released(self, event):
        self.tags.pop((event["c"], event["conn"], event["tag"]), None)

    def on_settled(self, event):
        for tag in event["tags"]:
            entry = self.tags.pop((event["c"], event["conn"], tag), None)
            if entry is not None:
                self.counts["settled"] += 1
                self.acks[event["c"], event["conn"]].append(entry)

    def on_barrier(self, event):
        self.barriers[event["c"], event["conn"]] = len(self.acks[event["c"], event["conn"]])

    def on_barrier_ok(self, event):
        key = event["c"], event["conn"]
        processed = self.barriers.pop(key, 0)
        for name, ident in self.acks[key][:processed]:
            self.counts["processed acks"] += 1
            self.receivers[name].settled[ident] = self.run, event.get("t", 0)
        del self.acks[key][:processed]

    # Groups.

    def on_commit(self, event):
        position = self.positions[event["g"], event["log"]]
        position.since.append(event["offset"])
        position.ever.add(event["offset"])

    def on_committed(self, event):
        self.counts["commits"] += 1
        position = self.positions[event["g"], event["log"]]
        position.acked = event["offset"]
        if event["offset"] in position.since:
            at = len(position.since) - 1 - position.since[::-1].index(event["offset"])
            del position.since[: at + 1]

    def on_fetch(self, event):
        position = self.positions[event["g"], event["log"]]
        position.valid_at_fetch = [position.acked, *position.since]

    def on_position(self, event):
        position = self.positions[event["g"], event["log"]]
        allowed = {*position.valid_at_fetch, *position.since, position.acked}
        self.counts["positions"] += 1
        where = f"{event['g']} in {event['log']}"
        if event["offset"] is not None and event["offset"] not in position.ever:
            self.violate(5, f"the position of {where} is {event['offset']}, which was never committed", event["log"])
        elif event["offset"] not in allowed:
            text = f"the position of {where} is {event['offset']} after {position.valid_at_fetch[0]} was acknowledged"
            self.violate(7, text, event["g"], event["log"])

    # Keys.

    def on_key_write(self, event):
        self.key_writes[event["id"]] = KeyWrite(event["key"], event["expected"])

    def on_key_written(self, event):
        self.counts["key writes"] += 1
        self.set_revision(event["id"], event["revision"])

    def on_key_conflict(self, event):
        self.counts["key conflicts"] += 1
        self.key_writes[event["id"]].has_failed = True

    def on_key_read(self, event):
        self.key_reads[event["c"]] = self.revisions[event["key"]]

    def on_key_value(self, event):
        key, ident, revision, known = event["key"], event["id"], event["revision"], self.key_reads.pop(event["c"])
        if revision < known:
            self.violate(8, f"{key} has the revision {revision} after it had {known}", ident or key)
        if ident in self.key_writes and self.key_writes[ident].key == key:
            self.set_revision(ident, revision)
        elif ident is not None:
            self.violate(5, f"{key} has the value {ident}, which was never written to it", ident)

    def set_revision(self, ident, revision):
        write = self.key_writes[ident]
        if write.revision not in (None, revision):
            self.violate(2, f"{ident} had the revision {write.revision} and now has {revision}", ident)
        write.revision = revision
        self.revisions[write.key] = max(revision, self.revisions[write.key])

    def check_keys(self):
        """Every expected revision was read before, so the known writes of a key must form a chain without gaps."""
        applied = sorted((write.revision, ident) for ident, write in self.key_writes.items() if write.revision)
        last = Counter()
        for revision, ident in applied:
            write = self.key_writes[ident]
            if write.has_failed:
                self.violate(5, f"{ident} was rejected but has the revision {revision}", ident)
            if write.expected != last[write.key] or revision == last[write.key]:
                text = f"{ident} expected the revision {write.expected} but replaced {last[write.key]} of {write.key}"
                self.violate(8, text, ident)
            last[write.key] = revision
        for ident, write in self.key_writes.items() if self.drained else ():
            if write.has_failed and write.expected == last[write.key]:
                self.violate(8, f"{ident} was rejected although {write.key} never changed afterward", ident)

    # Other events.

    def on_fatal(self, event):
        self.violate(0, f"{event['c']} failed: {event['why']}", event["why"])

    def on_left(self, event):
        self.counts[event["how"] + "s"] += 1

    def on_mark(self, event):
        self.counts["drains" if event["kind"] == "drained" else event["kind"] + "s"] += 1
        if event["kind"] == "kill":
            self.killed[self.run] = event.get("t", 0)
        if event["kind"] == "restart":
            self.run += 1
        if event["kind"] == "drained":
            self.drained = True

    def finish(self):
        self.line = 0
        if not self.drained:
            self.violate(0, "the history ends before everything was drained")
        for name, log in self.logs.items():
            self.check_log(name, log)
        self.check_keys()
        # Before the drain, a missing message may still be in flight.
        for producer, numbers in self.sent.items() if self.drained else ():
            self.check_producer(producer, numbers)
        for name, receiver in self.receivers.items() if self.drained else ():
            self.check_receiver(name, receiver)
        hidden = sum(self.found.values()) - len(self.violations)
        self.counts["violations"] = len(self.violations) + hidden
        return Verdict(self.violations, self.counts)

    def check_log(self, name, log):
        if self.drained and name not in self.ended:
            self.violate(0, f"{name} was not read to its end after everything was drained", name)
        highest, seen = {}, set()
        for offset in log.offsets:
            ident = log.values[offset]
            producer, _, number = ident.partition("/")
            sent = self.sent.get(producer, {}).get(int(number)) if number.isdigit() else None
            if sent is None:
                continue  # The phantom record was reported when it was read.
            sent.stored += 1
            where = f"{name} at offset {offset}"
            if sent.state == "rejected":
                self.violate(5, f"{ident} was rejected but is in {where}", ident)
            if ident in seen:
                if not self.repeats[producer]:
                    self.violate(4, f"{ident} is stored again in {where}", ident, f"{name}@{offset}")
                continue
            seen.add(ident)
            before = highest.get(producer, -1)
            if int(number) < before:
                self.violate(
                    3, f"{ident} is stored after {producer}/{before} in {where}", ident, f"{producer}/{before}"
                )
            highest[producer] = max(before, int(number))

    def check_producer(self, producer, numbers):
        for number, sent in numbers.items():
            if sent.state != "acked" or sent.log is None:
                continue
            ident = f"{producer}/{number}"
            if not sent.stored:
                self.violate(1, f"{ident} was acknowledged but is not in {sent.log}", ident)
            elif sent.offset is not None and self.logs[sent.log].values.get(sent.offset) != ident:
                actual = self.logs[sent.log].values.get(sent.offset)
                text = f"{ident} was acknowledged at offset {sent.offset} of {sent.log}, which holds {actual}"
                self.violate(2, text, ident, f"{sent.log}@{sent.offset}")

    def check_receiver(self, name, receiver):
        for producer in receiver.takes:
            for number, sent in self.sent[producer].items():
                ident = f"{producer}/{number}"
                if sent.state == "acked" and ident not in receiver.deliveries:
                    self.violate(1, f"{ident} was acknowledged but never delivered to {name}", ident)
                if receiver.kind != "queue" or not self.repeats[producer] or sent.log is None:
                    continue
                if receiver.unflagged[ident] > max(sent.stored, 1):
                    text = f"{ident} is stored {sent.stored} times but {name} delivered it more often without the flag"
                    self.violate(6, text, ident)


def check(events):
    """Checks a history and returns the verdict."""
    checker = Checker()
    for event in events:
        checker.feed(event)
    return checker.finish()


def mentions(event, about):
    """Returns whether an event concerns one of the given ids, records ("log@offset"), groups or receivers."""
    for item in about:
        name, _, offset = item.rpartition("@")
        if item == event.get("id") or item == f"{event.get('p')}/{event.get('n')}":
            return True
        if event["e"] == "read":
            same_log = name == event["log"]
            if any(item == ident or (same_log and offset == str(at)) for at, ident in event["at"]):
                return True
        if event["e"] in ("commit", "committed", "position", "session", "end") and item in event.values():
            return True
    return event["e"] == "mark" or (event["e"] == "fatal" and event["why"] in about)


def context(events, violation, limit=24):
    """Returns the events that concern a violation, and the marks between them, as lines of text."""
    lines, marks = [], []
    for event in events:
        if not mentions(event, violation.about):
            continue
        if event["e"] == "mark":
            marks = [event]
            continue
        if event["e"] == "read":
            about, log = violation.about, event["log"]
            relevant = [[at, ident] for at, ident in event["at"] if ident in about or f"{log}@{at}" in about]
            event = event | {"at": relevant}
        lines += [json.dumps(each) for each in (*marks, event)]
        marks = []
    if len(lines) > limit:
        lines = [*lines[: limit // 2], f"... {len(lines) - limit} more", *lines[-limit // 2 :]]
    return lines


def load(path):
    """Yields the events of a JSON Lines file."""
    with open(path, encoding="utf-8") as lines:
        for line in lines:
            yield json.loads(line)


def report(path, verdict, limit=2):
    """Describes the first violations of each rule, each with its events."""
    rules = Counter(violation.rule for violation in verdict.violations)
    kinds = ", ".join(f"rule {rule} ({RULES[rule]}) {count} times" for rule, count in sorted(rules.items()))
    out = [f"{verdict.counts['violations']} violations in {path}: {kinds}"]
    for rule in sorted(rules):
        for violation in [each for each in verdict.violations if each.rule == rule][:limit]:
            out += [str(violation), *("    " + line for line in context(load(path), violation))]
    return "\n".join(out)


def main():
    path = sys.argv[1]
    verdict = check(load(path))
    print(", ".join(f"{value} {key}" for key, value in verdict.counts.items()))
    if not verdict.ok:
        sys.exit(report(path, verdict))


if __name__ == "__main__":
    main()
