"""A synchronous client of mq9's version 2 requests, on nats-py."""

import asyncio
import base64
import json

import nats

from .waiting import TIMEOUT


class Mq9Error(Exception):
    """An error response."""

    def __init__(self, response):
        super().__init__(f"{response['code']} {response['error']}")


class Mq9Client:
    """One NATS connection with its own event loop."""

    def __init__(self, server, **login):
        self.loop = asyncio.new_event_loop()
        url = "nats://{}:{}".format(*server.address("nats"))
        self.nats = self.run(nats.connect(url, allow_reconnect=False, **login))

    def run(self, awaitable):
        return self.loop.run_until_complete(awaitable)

    def begin(self, operation, body=b"", headers=None):
        """Sends a request. Returns a function that waits for its response and raises an error response."""
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        task = self.loop.create_task(self.nats.request(f"$mq9.AI.{operation}", payload, 3 * TIMEOUT, headers=headers))

        def finish():
            response = json.loads(self.run(task).data)
            if response.get("error"):
                raise Mq9Error(response)
            return response

        return finish

    def call(self, operation, body=b"", headers=None):
        return self.begin(operation, body, headers)()

    def create(self, name=None, **settings):
        return self.call("MAILBOX.CREATE", {"name": name} | settings)["mail_address"]

    def info(self, address):
        return self.call(f"MAILBOX.INFO.{address}")["mailbox"]

    def send(self, address, payload, **options):
        headers = {f"mq9-{name}": str(value) for name, value in options.items()}
        return self.call(f"MSG.SEND.{address}", payload, headers or None)["msg_id"]

    def begin_fetch(self, address, group=None, wait_ms=0, limit=None, lease_ms=None, **fields):
        config = {"max_wait_ms": wait_ms, "num_msgs": limit, "lease_ms": lease_ms}
        body = {"group_name": group, "deliver": "earliest", "config": config} | fields
        finish = self.begin(f"MSG.FETCH.{address}", body)
        return lambda: finish()["messages"]

    def fetch(self, *arguments, **options):
        return self.begin_fetch(*arguments, **options)()

    def ack(self, address, group, msg_id, **fields):
        self.call(f"MSG.ACK.{address}", {"group_name": group, "mail_address": address, "msg_id": msg_id} | fields)

    def query(self, address, **fields):
        return self.call(f"MSG.QUERY.{address}", fields)["messages"]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.run(self.nats.close())
        self.loop.close()


def payloads(messages):
    return [base64.b64decode(message["payload"]) for message in messages]
