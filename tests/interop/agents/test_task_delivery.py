"""Lost workers, the delivery limit, saved steps and the order of conversations (ADR 140)."""

import contextlib
import json

import pytest

from harness.agents import AgentClient
from harness.server import Server
from harness.tier import metric
from harness.waiting import wait_until


@pytest.fixture
def server(tmp_path):
    with contextlib.closing(Server(tmp_path)) as server:
        yield server


@pytest.fixture
def client(server):
    with AgentClient(server) as client:
        client.register("a")
        yield client


def status(client, task_id):
    return client.ok(f"API.TASK.STATUS.{task_id}")


def fetch(client, count=10, lease_ms=600_000, wait_ms=10_000, mailbox="agent.a"):
    config = {"num_msgs": count, "lease_ms": lease_ms, "max_wait_ms": wait_ms}
    body = {"group_name": "workers", "deliver": "earliest", "encoding": "text", "config": config}
    return [message | json.loads(message["payload"]) for message in client.ok(f"MSG.FETCH.{mailbox}", body)["messages"]]


def wait_for_messages(client, count):
    wait_until(lambda: client.ok("MAILBOX.INFO.agent.a")["mailbox"]["messages"] == count, "the tasks are sent")


def test_closed_connection_loses_its_tasks_unless_the_worker_returns(server, client):
    for _ in range(4):
        client.submit("a")
    with AgentClient(server) as worker:
        [replied], [extended], [acknowledged], [lost] = (fetch(worker, 1) for _ in range(4))
        worker.ok(lost["reply_to"], {"step": "first", "result": 1})
        worker.ok("MSG.ACK.agent.a", {"group_name": "workers", "msg_id": acknowledged["msg_id"]})
    assert fetch(client, wait_ms=500) == []
    client.ok(replied["reply_to"], {"heartbeat": True})
    client.ok("MSG.ACK.agent.a", {"group_name": "workers", "msg_id": extended["msg_id"], "action": "extend"})
    [again] = fetch(client)
    assert (again["task_id"], again["deliveries"]) == (lost["task_id"], 2)
    assert [client.code(lost["reply_to"], late) for late in ({"output": 1}, {"step": "s", "result": 1})] == [409, 409]
    assert client.ok(again["reply_to"], {"step": "first"})["result"] == 1
    for task in (replied, extended, acknowledged, again):
        client.ok(task["reply_to"], {"output": 1})
    assert metric(server, "agent_lost_deliveries_total") == 1


@pytest.mark.parametrize("lease_ms", [0, 200])
def test_task_that_crashes_its_workers_fails_alone(server, client, lease_ms):
    ids = [client.submit("a", name) for name in ("poison", "b", "c", "d")]
    crashes = 0
    while set(states := [status(client, task_id)["state"] for task_id in ids]) & {"queued", "working"}:
        with AgentClient(server) as worker:
            batch = fetch(worker, lease_ms=lease_ms, wait_ms=500)
            if any(task["input"] == "poison" for task in batch):
                crashes += 1
                continue
            for task in batch:
                worker.ok(task["reply_to"], {"output": 1})
    assert (states, crashes) == (["failed"] + 3 * ["completed"], 5)
    assert "delivery limit" in status(client, ids[0])["reason"]


def test_steps_and_the_claim_survive_a_kill(server):
    with AgentClient(server) as client:
        client.register("a")
        task_id = client.submit("a")
        reply_to = fetch(client, lease_ms=100)[0]["reply_to"]
        for reply in ({"claim": "first"}, {"step": "s", "result": None}, {"step": "s", "result": "second"}):
            client.ok(reply_to, reply)
        server.kill_and_restart()
    with AgentClient(server) as client:
        assert fetch(client, lease_ms=100, wait_ms=300) == []
        assert [status(client, task_id)[key] for key in ("state", "saved_steps", "lost_deliveries")] == [
            "working",
            1,
            0,
        ]
        assert client.code(reply_to, {"claim": "second"}) == 409
        assert [client.ok(reply_to, {"step": name}).get("result", "missing") for name in "st"] == [None, "missing"]
        codes = [client.code(reply_to, {"step": str(number), "result": "x" * 500_000}) for number in range(34)]
        assert codes == 33 * [None] + [429]


def test_conversation_keeps_its_order_across_questions_and_a_kill(server):
    with AgentClient(server) as client:
        client.register("a")
        client.register("b")
        ids = [client.submit("a", number, context_id="c") for number in range(4)]
        client.submit("b", context_id="c")
        client.answer("agent.b", output="another agent does not wait")
        assert client.answer("agent.a", question="which?")["input"] == 0
        assert client.answer("agent.a", release=True)["input"] == 1
        client.ok(f"API.TASK.ANSWER.{ids[0]}", {"input": "this", "wait": False})
        client.ok(f"API.TASK.CANCEL.{ids[2]}")
        server.kill_and_restart()
    with AgentClient(server) as client:
        client.submit("a", 4, context_id="c")
        other = client.submit("a", context_id="other")
        wait_for_messages(client, 2)
        client.ok(f"API.TASK.CANCEL.{other}")
        assert [client.answer("agent.a", output=1)["input"] for _ in range(4)] == [1, 0, 3, 4]
