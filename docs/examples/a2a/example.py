import asyncio
import base64
import json

import nats
from a2a.client import create_client
from a2a.types import Message, Part, Role, SendMessageRequest


async def ask(connection, subject, body):
    reply = await connection.request(subject, json.dumps(body).encode(), timeout=35)
    return json.loads(reply.data)


async def answer_one_task(connection, mailbox):
    fetch = {"deliver": "earliest", "config": {"max_wait_ms": 30_000}}
    fetched = await ask(connection, f"$mq9.AI.MSG.FETCH.{mailbox}", fetch)
    task = json.loads(base64.b64decode(fetched["messages"][0]["payload"]))
    await ask(connection, task["reply_to"], {"output": task["input"].upper()})


async def main():
    connection = await nats.connect("nats://127.0.0.1:4222")
    registered = await ask(connection, "$mq9.AI.API.AGENT.REGISTER", {"name": "shouter"})
    agent = asyncio.create_task(answer_one_task(connection, registered["mailbox"]))

    async with await create_client("http://127.0.0.1:8088/a2a/shouter") as client:
        message = Message(message_id="1", role=Role.ROLE_USER, parts=[Part(text="hello")])
        async for event in client.send_message(SendMessageRequest(message=message)):
            if event.HasField("artifact_update"):
                print(event.artifact_update.artifact.parts[0].text)
    await agent
    await connection.close()


asyncio.run(main())
