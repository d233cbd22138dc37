"""JetStream clients for the crash test: publishers, pull consumers and writers that compare and set a key.

They use a raw socket, because a client library would hide lost connections by retrying.
"""

import base64
import json
import secrets
import socket
import time

from .base import RETRY_SECONDS, Load, Pacer

SECOND = 1_000_000_000
BUCKET = "KV_locks"
KEYS = ("$KV.locks.a", "$KV.locks.b")
WRONG_LAST_SEQUENCE, NO_MESSAGE = 10071, 10037


class Connection:
    """A NATS connection that raises ConnectionError when the server closes it."""

    def __init__(self, address):
        self.socket = socket.create_connection(address, 30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.file = self.socket.makefile("rb")
        self.inbox = f"_INBOX.{secrets.token_hex(11)}"
        try:
            options = '{"verbose":false,"headers":true,"no_responders":true,"protocol":1}'
            self.socket.sendall(f"CONNECT {options}\r\nSUB {self.inbox}.* 1\r\n".encode())
        except OSError:
            self.close()
            raise

    def send(self, subject, body=b"", headers=None, reply="0"):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        to = f"{subject} {self.inbox}.{reply}" if reply else subject
        if headers:
            block = ("NATS/1.0\r\n" + "".join(f"{k}: {v}\r\n" for k, v in headers.items()) + "\r\n").encode()
            line = f"HPUB {to} {len(block)} {len(block) + len(body)}\r\n".encode() + block
        else:
            line = f"PUB {to} {len(body)}\r\n".encode()
        self.socket.sendall(line + body + b"\r\n")

    def receive(self):
        """Returns the last token of the subject, the reply subject, the status and the payload of a message."""
        while True:
            line = self.file.readline()
            if not line.endswith(b"\n"):
                raise ConnectionError("closed")
            verb, *words = line.decode().split()
            if verb in ("MSG", "HMSG"):
                break
            assert verb != "-ERR", line
            if verb == "PING":
                self.socket.sendall(b"PONG\r\n")
        size = int(words.pop())
        headers = int(words.pop()) if verb == "HMSG" else 0
        data = self.file.read(size + 2)
        if len(data) < size + 2:
            raise ConnectionError("closed")
        status = data[:headers].partition(b"\r\n")[0][9:12].decode()
        return words[0].rpartition(".")[2], "".join(words[2:]), status, data[headers:size]

    def request(self, subject, body=b"", headers=None):
        self.send(subject, body, headers)
        return json.loads(self.receive()[3])

    def close(self):
        self.file.close()
        self.socket.close()


def declare(address, streams, consumers):
    """Creates streams by name and retention, durable consumers by name and stream, and the bucket."""
    configs = [
        {"name": name, "subjects": [f"{name}.>"], "retention": retention, "duplicate_window": 3_600 * SECOND}
        for name, retention in streams.items()
    ]
    configs.append({"name": BUCKET, "subjects": ["$KV.locks.>"], "max_msgs_per_subject": 1, "discard": "new"})
    requests = [(f"STREAM.CREATE.{config['name']}", config) for config in configs]
    for name, stream in consumers.items():
        config = {"durable_name": name, "ack_policy": "explicit", "ack_wait": SECOND}
        requests.append((f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config}))
    connection = Connection(address)
    for subject, body in requests:
        response = connection.request(f"$JS.API.{subject}", body)
        assert "error" not in response, response
    connection.close()


def read_key(history, connection, client, key):
    """Reads a key, records the result and returns its revision."""
    history.add("key_read", c=client, key=key)
    response = connection.request(f"$JS.API.STREAM.MSG.GET.{BUCKET}", {"last_by_subj": key})
    if "error" in response:
        assert response["error"]["err_code"] == NO_MESSAGE, response
        found, revision = None, 0
    else:
        found, revision = base64.b64decode(response["message"]["data"]).decode(), response["message"]["seq"]
    history.add("key_value", c=client, key=key, id=found, revision=revision)
    return revision


def read_keys(history, address):
    connection = Connection(address)
    for key in KEYS:
        read_key(history, connection, "reader", key)
    connection.close()


class JetStreamLoad(Load):
    """A client that repeats `step`. Each step makes a request, so it notices a lost connection."""

    def run_connection(self):
        try:
            self.nats = Connection(self.address)
        except ConnectionError:
            time.sleep(RETRY_SECONDS)
            return
        self.connection += 1
        self.connected = True
        try:
            while not self.stopping.is_set():
                self.step()
        except ConnectionError:
            self.on_disconnect()
        finally:
            self.nats.close()
            self.connected = False

    def idle(self):
        time.sleep(0.02)
        self.nats.request("$JS.API.STREAM.NAMES")

    def on_disconnect(self):
        """Called when the connection is lost."""

    def step(self):
        raise NotImplementedError


class Publisher(JetStreamLoad):
    """Publishes in bursts. With `deduplicates` it sets Nats-Msg-Id and repeats what was not acknowledged."""

    def __init__(self, name, history, rng, address, stream, log, rate, deduplicates):
        super().__init__(name, history, rng, address)
        self.subject, self.log, self.deduplicates = f"{stream}.{name}", log, deduplicates
        self.pacer = Pacer(rng, rate)
        self.unconfirmed = {}
        history.add("producer", p=name, repeats=False)

    def step(self):
        for _ in range(self.pacer.due() if self.producing.is_set() else 0):
            number, data = self.history.invoke(self.name, self.log, self.pacer.size())
            self.unconfirmed[number] = data
        if not self.unconfirmed:
            self.idle()
        for number, data in self.unconfirmed.items():
            headers = {"Nats-Msg-Id": f"{self.name}/{number}"} if self.deduplicates else None
            self.nats.send(self.subject, data, headers, reply=str(number))
        while self.unconfirmed:
            number, _, _, payload = self.nats.receive()
            ack = json.loads(payload)
            assert "error" not in ack, ack
            self.history.acknowledged(self.name, int(number), ack["seq"] - 1)
            del self.unconfirmed[int(number)]

    def on_disconnect(self):
        if not self.deduplicates:
            for number in self.unconfirmed:
                self.history.unknown(self.name, number, "connection lost")
            self.unconfirmed.clear()

    def pending_count(self):
        return len(self.unconfirmed)


class Consumer(JetStreamLoad):
    """The only client of a pull consumer. It pulls again only when its acknowledgements are confirmed."""

    BATCH = 50

    def __init__(self, name, history, rng, address, stream, producers):
        super().__init__(name, history, rng, address)
        self.stream = stream
        history.add("receiver", r=name, kind="consumer", takes=dict.fromkeys(producers, "least"))

    def step(self):
        pull = {"batch": self.BATCH, "expires": SECOND // 20}
        self.nats.send(f"$JS.API.CONSUMER.MSG.NEXT.{self.stream}.{self.name}", pull)
        received = []
        while len(received) < self.BATCH:
            _, reply, status, data = self.nats.receive()
            if status:
                assert status == "408", status
                break
            # The subject of an acknowledgement ends with the count, two sequences, the time and the backlog.
            is_repeated = reply.split(".")[-5] != "1"
            found = self.history.delivered(self.name, self.name, self.connection, data, redelivered=is_repeated)
            received.append((found, reply))
        unconfirmed = {}
        for number, (found, reply) in enumerate(received):
            choice = self.rng.choices(["confirmed", "+ACK", "-NAK"], [80, 15, 5])[0]
            if choice == "confirmed":
                unconfirmed[str(number)] = found
                self.nats.send(reply, b"+ACK", reply=str(number))
            else:
                self.nats.send(reply, choice.encode(), reply=None)
        while unconfirmed:
            number, _, status, _ = self.nats.receive()
            assert not status, status
            self.history.add("confirmed", r=self.name, id=unconfirmed.pop(number))


class KeyWriter(JetStreamLoad):
    """Reads a key and writes it on the condition that its revision is unchanged, twice at once."""

    def __init__(self, name, history, rng, address):
        super().__init__(name, history, rng, address)
        self.writes, self.unanswered = 0, {}

    def step(self):
        if not self.producing.is_set():
            self.idle()
            return
        key = self.rng.choice(KEYS)
        expected = read_key(self.history, self.nats, self.name, key)
        for number in (self.writes, self.writes + 1):
            self.writes += 1
            write = self.unanswered[str(number)] = f"{self.name}/{number}"
            self.history.add("key_write", id=write, key=key, expected=expected)
            self.nats.send(key, write.encode(), {"Nats-Expected-Last-Subject-Sequence": expected}, str(number))
        while self.unanswered:
            number, _, _, payload = self.nats.receive()
            ack = json.loads(payload)
            if "error" in ack:
                assert ack["error"]["err_code"] == WRONG_LAST_SEQUENCE, ack
                self.history.add("key_conflict", id=self.unanswered[number])
            else:
                self.history.add("key_written", id=self.unanswered[number], revision=ack["seq"])
            del self.unanswered[number]
        time.sleep(self.rng.uniform(0, 0.01))

    def on_disconnect(self):
        self.unanswered.clear()

    def pending_count(self):
        return len(self.unanswered)
