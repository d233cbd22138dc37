"""Records the events of all clients as JSON Lines. check.py describes the events."""

import json
import threading
import time
import zlib
from collections import Counter, defaultdict

from check import digest

FILLER = bytes(range(32, 127)) * 900


def payload(producer, number, size):
    """Returns a payload that contains the producer, the message number and a checksum."""
    head = b"%s/%d/" % (producer.encode(), number)
    start = number % 95
    body = head + FILLER[start : start + max(0, size - len(head) - 9)]
    return b"%s/%08x" % (body, zlib.crc32(body))


def ident(data):
    """Returns the id of a payload. The id starts with "!" if the payload is corrupt."""
    data = bytes(data or b"")
    producer, _, rest = data[:-9].partition(b"/")
    if data[-9:] != b"/%08x" % zlib.crc32(data[:-9]):
        return f"!{len(data)} bytes, {data[:24].hex()}"
    return f"{producer.decode()}/{int(rest.partition(b'/')[0])}"


class History:
    """A thread-safe event log. The order of the lines is the order of the calls."""

    def __init__(self, path):
        self.path = path
        self.file = open(path, "w", encoding="utf-8", buffering=1 << 20)
        self.lock = threading.Lock()
        self.begin = time.monotonic()
        self.counts = Counter()
        self.numbers = Counter()
        # The runner uses these to wait for outstanding messages. The checker does not use them.
        self.acked, self.received = defaultdict(set), defaultdict(set)
        self.records = defaultdict(dict)

    def add(self, event, **fields):
        with self.lock:
            self._write(event, fields)

    def _write(self, event, fields):
        fields = {"e": event, "t": round(time.monotonic() - self.begin, 4)} | fields
        self.file.write(json.dumps(fields, separators=(",", ":")) + "\n")
        self.counts[event] += 1

    def invoke(self, producer, log, size):
        """Records that a producer is about to send a message, and returns its number and payload."""
        with self.lock:
            number = self.numbers[producer]
            self.numbers[producer] += 1
            self._write("invoke", {"p": producer, "n": number, "log": log})
        return number, payload(producer, number, size)

    def acknowledged(self, producer, number, offset=None):
        more = {} if offset is None else {"offset": offset}
        with self.lock:
            self.acked[producer].add(number)
            self._write("acked", {"p": producer, "n": number, **more})

    def unknown(self, producer, number, why):
        """Records that the outcome of a message is unknown."""
        self.add("unknown", p=producer, n=number, why=why)

    def delivered(self, receiver, consumer, connection, data, tag=None, redelivered=False, dup=False):
        found = ident(data)
        fields = {"r": receiver, "c": consumer, "conn": connection, "id": found}
        if tag is not None:
            fields["tag"] = tag
        with self.lock:
            self.counts["redelivered"] += found in self.received[receiver]
            self.received[receiver].add(found)
            self._write("delivered", fields | {"redelivered": redelivered, "dup": dup})
        return found

    def read(self, log, position, pairs):
        """Records that a reader at `position` read these consecutive (offset, id) pairs.

        Leading pairs that are identical to an earlier read are condensed into a `reread` event.
        """
        with self.lock:
            records = self.records[log]
            same, new = [], []
            for offset, found in pairs:
                if not new and records.get(offset) == found:
                    same.append((offset, found))
                else:
                    new.append((offset, found))
            if same:
                end = same[-1][0] + 1
                total = sum(digest(*pair) for pair in same)
                fields = {"log": log, "from": position, "to": end, "count": len(same), "sum": total}
                self._write("reread", fields)
                position = end
            if new:
                added = sum(offset not in records for offset, _ in new)
                records.update(new)
                self._write("read", {"log": log, "from": position, "to": new[-1][0] + 1, "at": new})
                self.counts["stored"] += added

    def missing(self, takes):
        """Returns the number of acknowledged messages that each receiver has not received yet."""
        with self.lock:
            left = {}
            for receiver, producers in takes.items():
                received = self.received[receiver]
                left[receiver] = sum(f"{p}/{n}" not in received for p in producers for n in self.acked[p])
            return {receiver: count for receiver, count in left.items() if count}

    def progress(self):
        """Returns the number of distinct acknowledgements and deliveries so far."""
        with self.lock:
            return sum(map(len, [*self.acked.values(), *self.received.values()]))

    def flush(self):
        with self.lock:
            self.file.flush()

    def close(self):
        with self.lock:
            self.file.close()
