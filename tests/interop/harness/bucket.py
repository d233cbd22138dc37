"""A key-value bucket through a raw NATS connection, which is fast enough for millions of keys."""

import json
import uuid

from harness.nats import RawClient

# The number of puts in flight.
WINDOW = 500


class RawBucket(RawClient):
    """Creates or opens the bucket `app`. `config` overrides the settings of its stream."""

    def __init__(self, server, **config):
        super().__init__(server.address("nats"))
        self.send("SUB _INBOX.reply 1\r\n")
        defaults = {"name": "KV_app", "subjects": ["$KV.app.>"], "max_msgs_per_subject": 1, "discard": "new"}
        self.call("STREAM.CREATE", defaults | config)

    def next_line(self):
        while (line := super().next_line()) == b"PING":
            self.send("PONG\r\n")
        return line

    def send_requests(self, subjects, body):
        self.send("".join(f"PUB {subject} _INBOX.reply {len(body)}\r\n{body}\r\n" for subject in subjects))

    def response(self):
        payload = self.message()[4]
        assert payload and b'"error"' not in payload, payload
        return payload

    def call(self, operation, body):
        self.send_requests([f"$JS.API.{operation}.KV_app"], json.dumps(body))
        return json.loads(self.response())

    def put(self, keys, value_bytes=1):
        """Stores a value for each key, and returns their number."""
        for start in range(0, len(keys), WINDOW):
            subjects = [f"$KV.app.{key}" for key in keys[start : start + WINDOW]]
            self.send_requests(subjects, "x" * value_bytes)
            for _ in subjects:
                self.response()
        return len(keys)

    def purge(self, keys):
        """Purges the keys that match a filter, and returns the number of removed messages."""
        return self.call("STREAM.PURGE", {"filter": f"$KV.app.{keys}"})["purged"]

    def state(self):
        return self.call("STREAM.INFO", {})["state"]

    def watch(self, key):
        """Starts a watcher of one key, and returns its first value."""
        inbox = f"_INBOX.{uuid.uuid4().hex}"
        config = {"deliver_subject": inbox, "deliver_policy": "last_per_subject", "filter_subject": f"$KV.app.{key}"}
        body = json.dumps({"stream_name": "KV_app", "config": config | {"ack_policy": "none", "mem_storage": True}})
        request = f"PUB $JS.API.CONSUMER.CREATE.KV_app _INBOX.reply {len(body)}\r\n{body}\r\n"
        self.send(f"SUB {inbox} 2\r\nUNSUB 2 1\r\n{request}")
        return {sid: payload for _, sid, _, _, payload in (self.message(), self.message())}[b"2"]
