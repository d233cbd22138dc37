"""Records a history for the program check-history. crates/testing/history/src/event.rs describes the events."""

import itertools
import json
import os
import subprocess
import threading
import time
import zlib
from collections import Counter, defaultdict

from harness.server import binary


def payload(producer, number):
    """Returns a payload of up to 2 KB that contains its id and a checksum."""
    body = f"{producer} {number} {'x' * (number * 397 % 2000)}".encode()
    return b"%s %08x" % (body, zlib.crc32(body))


def id_of(data):
    """Returns the id in a payload, or an id that was never sent if the payload is damaged."""
    data = bytes(data or b"")
    if data[-9:] != b" %08x" % zlib.crc32(data[:-9]):
        return "damaged", len(data)
    producer, number = data.split(b" ")[:2]
    return producer.decode(), int(number)


def run_checker(text):
    program = os.environ.get("CHECK_HISTORY_BIN") or binary().with_name("check-history")
    return subprocess.run([program], input=text, capture_output=True, text=True, timeout=120)


class Recorder:
    """A thread-safe history. The order of the lines is the order of the calls."""

    def __init__(self, path):
        # The events are kept as text, which is small enough for an hour and does not slow the garbage collector.
        self.path, self.encoded = path, []
        self.lock = threading.RLock()
        self.began = time.monotonic()
        self.numbers = itertools.count(1)
        # These only tell the test how long to wait. The checker does not use them.
        self.subjects, self.readers = {}, {}
        self.acknowledged, self.received, self.progress = defaultdict(set), defaultdict(set), Counter()
        self.transactions = {}

    def add(self, event, **fields):
        with self.lock:
            line = {"event": event, "time": round(time.monotonic() - self.began, 3)} | fields
            self.encoded.append(json.dumps(line) + "\n")

    @property
    def lines(self):
        """The events so far."""
        with self.lock:
            return [json.loads(line) for line in self.encoded]

    def producer(self, name, subject):
        self.subjects[name], self.progress[name] = subject, 0
        self.add("producer", producer=name, exactly_once=True)

    def reader(self, name, subject, exactly_once=True, ordered=True):
        self.readers[name] = subject
        self.add("reader", reader=name, subject=subject, exactly_once=exactly_once, ordered=ordered)

    def send(self, producer):
        """Records a new message, and returns its number and its payload."""
        number = next(self.numbers)
        self.add("send", id=(producer, number), subject=self.subjects[producer])
        return number, payload(producer, number)

    def sent(self, producer, number, outcome="ok", offset=None):
        with self.lock:
            self.add("sent", id=(producer, number), outcome=outcome, offset=offset)
            if outcome == "ok":
                self.acknowledged[self.subjects[producer]].add((producer, number))
                self.progress[producer] += 1

    def begin(self, producer, subjects):
        """Records a transaction with one message for each subject, and returns the subjects and payloads."""
        with self.lock:
            self.add("begin", producer=producer)
            messages = self.transactions[producer] = [(subject, next(self.numbers)) for subject in subjects]
            for subject, number in messages:
                self.add("send", id=(producer, number), subject=subject)
        return [(subject, payload(producer, number)) for subject, number in messages]

    def committed(self, producer, outcome):
        with self.lock:
            self.add("committed", producer=producer, outcome=outcome)
            if outcome == "ok":
                self.progress[producer] += 1
                for subject, number in self.transactions.pop(producer):
                    self.acknowledged[subject].add((producer, number))

    def receive(self, reader, data, offset=None):
        with self.lock:
            self.add("receive", reader=reader, subject=self.readers[reader], id=id_of(data), offset=offset)
            self.received[reader].add(id_of(data))

    def has_received(self, reader, data):
        return id_of(data) in self.received[reader]

    def write(self, key):
        value = next(self.numbers)
        self.add("write", key=key, value=value)
        return value

    def written(self, key, value):
        with self.lock:
            self.add("written", key=key, value=value, outcome="ok")
            self.progress[key] += 1

    def missing(self):
        """Returns the number of acknowledged messages that the readers have not received yet.

        A producer whose last transaction is not committed counts too, because that one could be arriving just now.
        """
        with self.lock:
            unread = (self.acknowledged[subject] - self.received[name] for name, subject in self.readers.items())
            return sum(map(len, unread)) + len(self.transactions)

    def check(self):
        """Ends the history and asserts that it has no violation. Returns the checker's summary."""
        with self.lock:
            self.add("finished")
            self.path.write_text("".join(self.encoded))
        done = run_checker(self.path.read_text())
        assert done.returncode == 0, f"{self.path}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()
