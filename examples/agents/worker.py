"""Two agents: `worker.py researcher` and `worker.py writer`. With `--register`, an agent registers and exits.

Plain functions stand in for language models, so the example needs no API key.
"""

import asyncio
import base64
import json
import sys

from mq9 import connect, request

FACTS = {"bees": ["Bees dance to share directions", "A hive holds 50,000 bees", "Bees are made of cheese"]}
TASKS = {
    "collect": lambda topic: FACTS[topic],
    "draft": lambda facts: " ".join(f"{fact}." for fact in facts),
    "verify": lambda text: text.replace(" Bees are made of cheese.", ""),
}
AGENTS = {
    "researcher": {"description": "Collects facts about a topic and verifies claims.", "capabilities": ["research"]},
    "writer": {"description": "Writes an article from notes.", "capabilities": ["writing"]},
}


async def main(name):
    client = await connect()
    registration = AGENTS[name] | {"name": name, "max_concurrency": 1, "heartbeat_timeout_ms": 2000}
    mailbox = (await request(client, "$mq9.AI.API.AGENT.REGISTER", registration))["mailbox"]
    while "--register" not in sys.argv:
        await client.publish(f"$mq9.AI.API.AGENT.HEARTBEAT.{name}")
        # The server removes a task from the mailbox when it is answered.
        fetch = {"deliver": "earliest", "config": {"num_msgs": 1, "max_wait_ms": 500}}
        for message in (await request(client, f"$mq9.AI.MSG.FETCH.{mailbox}", fetch))["messages"]:
            task = json.loads(base64.b64decode(message["payload"]))
            print(f"  {name}: {task['task']}", flush=True)
            await request(client, task["reply_to"], {"output": TASKS[task["task"]](task["input"])})
    await client.close()


asyncio.run(main(sys.argv[1]))
