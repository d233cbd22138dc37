"""A synchronous nats-py client for the agent subjects. A test uses it both as the caller and as the agent."""

import asyncio
import base64
import json
import threading

import nats

from .waiting import TIMEOUT


class AgentClient:
    """Runs a nats-py connection on a background thread. Subjects are relative to `$mq9.AI.`."""

    headers = None

    def __init__(self, server, **options):
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()
        url = "nats://{}:{}".format(*server.address("nats"))
        self.nats = self._submit(nats.connect(url, allow_reconnect=False, **options)).result()

    def _submit(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def start(self, subject, body=None):
        """Sends a request and returns the future of its reply."""

        async def request():
            payload = (body or b"") if isinstance(body, bytes | None) else json.dumps(body).encode()
            full = "$mq9.AI." + subject.removeprefix("$mq9.AI.")
            return json.loads((await self.nats.request(full, payload, timeout=3 * TIMEOUT, headers=self.headers)).data)

        return self._submit(request())

    def call(self, subject, body=None):
        return self.start(subject, body).result()

    def ok(self, subject, body=None):
        reply = self.call(subject, body)
        assert not reply.get("error"), (subject, reply)
        return reply

    def code(self, subject, body=None):
        """Returns the error code of the reply, or None if the request succeeds."""
        return self.call(subject, body).get("code")

    def publish(self, subject):
        self._submit(self.nats.publish("$mq9.AI." + subject)).result()

    def register(self, name, **fields):
        return self.ok("API.AGENT.REGISTER", {"name": name} | fields)

    def submit(self, name, value=None, **fields):
        """Invokes an agent without waiting, and returns the task's id."""
        return self.ok(f"API.AGENT.INVOKE.{name}", {"input": value, "wait": False} | fields)["task_id"]

    def pending(self, mailbox, wait_ms=0):
        """Returns the tasks in a mailbox."""
        reply = self.ok(f"MSG.FETCH.{mailbox}", {"deliver": "earliest", "config": {"max_wait_ms": wait_ms}})
        return [json.loads(base64.b64decode(message["payload"])) for message in reply["messages"]]

    def take(self, mailbox):
        """Waits for a task, and asserts that it is the only one in the mailbox."""
        [task] = self.pending(mailbox, int(TIMEOUT * 1000))
        return task

    def answer(self, mailbox, **reply):
        """Answers the only task in a mailbox and returns that task."""
        task = self.take(mailbox)
        self.ok(task["reply_to"], reply)
        return task

    def close(self):
        self._submit(self.nats.close()).exception()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
