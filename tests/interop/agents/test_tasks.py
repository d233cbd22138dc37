"""Exact payloads, questions, idempotency keys, liveness and the listing of tasks (ADR 140)."""

import contextlib
import json

import pytest

from harness.agents import AgentClient
from harness.mq9 import Mq9Client, payloads
from harness.server import Server

EXACT = '{"z": 0.21291890726713458, "id": 123456789012345678901234,\n "a": [1.10, -0.0, 1E400, "\\u00e9"]}'
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
WAIT = {"wait_ms": 20_000}


@pytest.fixture
def server(tmp_path):
    with contextlib.closing(Server(tmp_path)) as server:
        yield server


@pytest.fixture
def client(server):
    with AgentClient(server) as client:
        yield client


def status(client, task_id, **fields):
    return client.ok(f"API.TASK.STATUS.{task_id}", fields)


def for_capability(client, value):
    return client.ok("API.AGENT.INVOKE", {"capability": "c", "input": value, "wait": False})


def test_payloads_keep_their_text_across_a_kill(server):
    def text(client, subject, body=""):
        return client.run(client.nats.request(f"$mq9.AI.{subject}", body.encode(), 20)).data.decode()

    finite = EXACT.replace("1E400", "1E40")
    with Mq9Client(server) as client:
        assert finite in text(client, "API.AGENT.REGISTER", f'{{"name": "a", "metadata": {finite}}}')
        client.call("API.TOOL.REGISTER", f'{{"name": "t", "parameters": {{"d": {{"default": {finite}}}}}}}'.encode())
        client.call("API.AGENT.INVOKE", f'{{"tool": "t", "input": {{"v": {EXACT}}}, "wait": false}}'.encode())
        assert f'{{"d":{finite},"v":{EXACT}}}' in payloads(client.fetch("tool.t", wait_ms=20_000))[0].decode()

        client.call("API.AGENT.INVOKE.a", f'{{"input": {EXACT}, "metadata": {EXACT}, "wait": false}}'.encode())
        [message] = payloads(client.fetch("agent.a", wait_ms=20_000))
        assert message.decode().count(EXACT) == 2
        task = json.loads(message)
        for field in ("partial", "output"):
            client.call(task["reply_to"].removeprefix("$mq9.AI."), f'{{"{field}": {EXACT}}}'.encode())
    server.kill_and_restart()
    with Mq9Client(server) as client:
        reply = text(client, f"API.TASK.STATUS.{task['task_id']}", '{"partials_from": 0, "details": true}')
        assert reply.count(EXACT) == 4


def test_question_frees_the_agent_and_its_answer_starts_a_turn_after_a_kill(server):
    with AgentClient(server) as client:
        client.register("a", max_concurrency=1)
        call = client.start("API.AGENT.INVOKE.a", {"input": "in", "traceparent": TRACEPARENT})
        first = client.answer("agent.a", question="which?", tokens={"input": 1})
        asked = call.result()
        assert (asked["error"], asked["state"], asked["question"]) == ("", "input_required", "which?")
        client.submit("a", "other")
        assert client.answer("agent.a", output=0)["input"] == "other"
        server.kill_and_restart()
    with AgentClient(server) as client:
        subject, answer = f"API.TASK.ANSWER.{first['task_id']}", {"input": "this", "message_id": "m", "turn": 0}
        call = client.start(subject, answer)
        second = client.take("agent.a")
        assert (second["input"], second["turn"], second["traceparent"]) == ("in", 1, TRACEPARENT)
        assert [(turn["role"], turn["content"]) for turn in second["history"]] == [
            ("agent", "which?"),
            ("caller", "this"),
        ]
        assert client.code(first["reply_to"], {"question": "which?"}) == 409
        client.ok(second["reply_to"], {"question": "sure?", "tokens": {"input": 2}})
        assert (call.result()["question"], call.result()["tokens"]["input"]) == ("sure?", 3)
        assert client.ok(subject, answer)["question"] == "sure?"
        assert client.code(subject, {"input": "this", "turn": 0}) == 409
        client.ok(subject, {"input": "yes", "wait": False})
        client.answer("agent.a", output="done")
        assert client.ok(subject, answer)["output"] == "done"


def test_idempotency_key_starts_one_task_across_a_kill(server):
    request = {"input": 1, "idempotency_key": "k", "wait": False}
    with AgentClient(server) as client:
        client.register("a")
        client.register("b")
        calls = [client.start("API.AGENT.INVOKE.a", request) for _ in range(10)]
        [task_id] = {call.result()["task_id"] for call in calls}
        assert client.code("API.AGENT.INVOKE.a", request | {"input": 2}) == 409
        assert client.ok("API.AGENT.INVOKE.b", request)["task_id"] != task_id
        client.answer("agent.a", output="once")
        server.kill_and_restart()
    with AgentClient(server) as client:
        assert client.ok("API.AGENT.INVOKE.a", request)["output"] == "once"
        assert client.pending("agent.a") == []


def test_task_moves_unless_a_connected_worker_has_it(server, client):
    client.register("dead", capabilities=["c"], heartbeat_timeout_ms=100)
    with AgentClient(server) as worker:
        held = for_capability(client, "held")["task_id"]
        task = worker.take("agent.dead")
        unfetched = for_capability(client, "unfetched")["task_id"]
        client.register("live", capabilities=["c"])
        assert client.answer("agent.live", output=1)["task_id"] == unfetched
        assert status(client, held)["agent"] == "dead"
    moved = client.take("agent.live")
    assert client.code(task["reply_to"], {"output": "late"}) == 409
    client.ok(moved["reply_to"], {"output": "moved"})
    assert (status(client, held)["agent"], status(client, held)["output"]) == ("live", "moved")
    assert client.pending("agent.dead") == []


def test_tasks_are_listed_awaited_and_retried(client):
    client.register("a")
    client.register("b")
    ids = [client.submit(name, number, context_id=f"c{number % 2}") for number, name in enumerate("aaaab")]
    waiting = client.start("API.TASK.WAIT", {"task_ids": ids} | WAIT)
    client.answer("agent.b", error="broken")
    [failed] = waiting.result()["tasks"]
    assert failed["created_ms"] <= failed["started_ms"] <= failed["updated_ms"]
    assert client.ok("API.TASK.WAIT", {"task_ids": ["x", ids[0]]} | WAIT)["missing"] == ["x"]

    def listed(**query):
        page = client.ok("API.TASK.LIST", query | {"limit": 2})
        return [task["task_id"] for task in page["tasks"]] + (
            listed(**query | {"after": page["next"]}) if page["next"] else []
        )

    assert sorted(listed()) == sorted(ids)
    assert sorted(listed(agent="a", context_id="c0")) == sorted(ids[0:4:2])
    page = client.ok("API.TASK.LIST", {"state": "failed", "details": True})
    assert (page["total"], page["tasks"][0]["input"]) == (1, 4)

    assert client.code(f"API.TASK.RETRY.{ids[0]}") == 409
    retried = client.start(f"API.TASK.RETRY.{ids[4]}")
    assert client.answer("agent.b", output="repaired")["input"] == 4
    assert (retried.result()["retry_of"], retried.result()["output"]) == (ids[4], "repaired")
