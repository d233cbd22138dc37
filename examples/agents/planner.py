"""Discovers two agents, one of which is offline, and runs a pipeline of three steps through them."""

import asyncio
import subprocess
import sys

from mq9 import connect, request

API = "$mq9.AI.API."
WORKER = [sys.executable, "-B", "worker.py"]


async def discover(client, need, status):
    """Waits until the best match for a need has this status, and returns its name."""
    while True:
        agents = (await request(client, API + "AGENT.DISCOVER", {"semantic": need}))["agents"]
        if agents and agents[0]["status"] == status:
            print(f"For {need!r}, found {agents[0]['name']} ({status}).", flush=True)
            return agents[0]["name"]
        await asyncio.sleep(0.1)


async def main(workers):
    client = await connect()
    # The writer registers and exits, so it is known but goes offline.
    subprocess.run([*WORKER, "writer", "--register"], check=True)
    workers.append(subprocess.Popen([*WORKER, "researcher"]))
    researcher = await discover(client, "collect facts", "online")
    writer = await discover(client, "write an article", "offline")

    steps = [
        {"agent": researcher, "task": "collect", "input_from": "user"},
        {"agent": writer, "task": "draft", "input_from": "step.0.output"},
        {"agent": researcher, "task": "verify", "input_from": "step.1.output"},
    ]
    await request(client, API + "PIPELINE.CREATE", {"name": "article", "steps": steps})
    run = await request(client, API + "PIPELINE.RUN.article", {"input": "bees", "timeout_ms": 60_000, "wait": False})
    status = API + f"RUN.STATUS.{run['run_id']}"
    while run["state"] == "working" and run["steps"][1]["state"] != "working":
        run = await request(client, status, {"wait_ms": 100})

    print(f"Step 1 waits in the mailbox of {writer}. Starting {writer}.", flush=True)
    workers.append(subprocess.Popen([*WORKER, "writer"]))
    run = await request(client, status, {"wait_ms": 25_000})
    print(f"The run has {run['state']}: {run['output'] or run['reason']}")
    await client.close()
    return run["state"] != "completed"


started = []
try:
    sys.exit(asyncio.run(asyncio.wait_for(main(started), 60)))
finally:
    for process in started:
        process.terminate()
        process.wait()
