"""A minimal mq9 client on nats-py."""

import json
import os

import nats


async def connect():
    return await nats.connect(os.environ.get("NATS_URL", "nats://localhost:4222"), allow_reconnect=False)


async def request(client, subject, body=None):
    """Sends a JSON request and returns the reply. Raises RuntimeError if the reply is an error."""
    reply = json.loads((await client.request(subject, json.dumps(body or {}).encode(), timeout=30)).data)
    if reply.get("error"):
        raise RuntimeError(f"{subject}: {reply['error']}")
    return reply
