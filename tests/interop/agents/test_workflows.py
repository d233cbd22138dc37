"""Workflows with parallel steps, conditions and questions, and the admin API and commands for tasks and runs."""

import pytest

from harness.agents import AgentClient
from harness.api import Api
from harness.ctl import Ctl
from harness.server import Server, run_cli
from harness.waiting import wait_until

PASSWORD = "correct horse"
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
LONG_ID = 123456789012345678901234567890
FORK = [
    {"name": "left", "agent": "a"},
    {"name": "right", "agent": "b", "after": []},
    {"name": "join", "agent": "c", "after": ["left", "right"]},
]


@pytest.fixture
def server(tmp_path):
    server = Server(tmp_path)
    with AgentClient(server) as client:
        for name in "abc":
            client.register(name)
    yield server
    server.close()


@pytest.fixture
def client(server):
    with AgentClient(server) as client:
        yield client


def start(client, steps, **request):
    client.ok("API.PIPELINE.CREATE", {"name": "w", "steps": steps})
    return client.ok("API.PIPELINE.RUN.w", {"input": "in", "wait": False} | request)["run_id"]


def settled(client, run):
    return client.ok(f"API.RUN.STATUS.{run}", {"wait_ms": 20_000})


def states(run):
    return [step["state"] for step in run["steps"]]


def test_parallel_steps_are_joined_with_exact_values_and_the_trace_context(client):
    run = start(client, FORK, traceparent=TRACEPARENT)
    left, right = client.take("agent.a"), client.take("agent.b")
    client.ok(right["reply_to"], {"output": LONG_ID})
    assert client.pending("agent.c") == []
    client.ok(left["reply_to"], {"output": [0.1]})
    join = client.answer("agent.c", output=LONG_ID + 1)
    assert join["input"] == {"left": [0.1], "right": LONG_ID}
    assert {task["traceparent"] for task in (left, right, join)} == {TRACEPARENT}
    assert settled(client, run)["output"] == LONG_ID + 1
    data = client.ok(f"API.RUN.STEP.{run}", {"step": "right"})
    assert (data["input"], data["output"]) == ("in", LONG_ID)


def test_condition_skips_its_branch_but_not_the_join(client):
    steps = [
        {"name": "big", "agent": "a", "when": [{"value": "user.sizes.1", "greater_than": 10}]},
        {"name": "more", "agent": "a"},
        {"name": "small", "agent": "b", "after": [], "when": [{"value": "user.id", "one_of": [LONG_ID]}]},
        {"agent": "c", "after": ["more", "small"], "input_from": {"x": "step.small.output.x", "y": "step.big.output"}},
    ]
    run = start(client, steps, input={"sizes": [11, 10], "id": LONG_ID})
    client.answer("agent.b", output={"x": 1})
    assert client.answer("agent.c", output=2)["input"] == {"x": 1, "y": None}
    assert states(settled(client, run)) == ["skipped", "skipped", "completed", "completed"]
    other = settled(client, start(client, steps, input={"id": LONG_ID + 1}))
    assert (other["state"], states(other), other["output"]) == ("completed", ["skipped"] * 4, None)


def test_questions_of_steps_and_agents_are_answered_through_the_run(client):
    definition = {"name": "w", "steps": [{"name": "ok", "ask": "Go?"}, {"agent": "a"}]}
    client.ok("API.PIPELINE.CREATE", definition | {"output_from": {"ok": "step.ok.output", "a": "step.1.output"}})
    asked = client.ok("API.PIPELINE.RUN.w")
    run = asked["run_id"]
    assert (asked["state"], asked["steps"][0]["question"]) == ("input_required", "Go?")
    assert client.code(f"API.RUN.INPUT.{run}", {"step": "1", "input": 0}) == 409
    assert client.ok(f"API.RUN.INPUT.{run}", {"step": "ok", "input": True})["state"] == "working"
    assert client.code(f"API.RUN.INPUT.{run}", {"step": "ok", "input": False}) == 409

    assert client.answer("agent.a", question="Where?")["input"] is True
    assert settled(client, run)["steps"][1]["question"] == "Where?"
    client.ok(f"API.RUN.INPUT.{run}", {"step": "1", "input": "north"})
    assert client.answer("agent.a", output=7)["history"][-1]["content"] == "north"
    assert settled(client, run)["output"] == {"ok": True, "a": 7}


def test_failure_cancels_other_steps_and_a_retry_keeps_completed_ones(client):
    run = start(client, [*FORK, {"name": "side", "agent": "a", "after": ["left"]}])
    assert client.code(f"API.RUN.RETRY.{run}") == 409
    client.answer("agent.a", output="kept")
    client.take("agent.a")
    client.answer("agent.b", error="broken")
    failed = settled(client, run)
    assert (failed["reason"], states(failed)) == ("step right: broken", ["completed", "failed", "queued", "canceled"])
    assert client.pending("agent.a") == []

    retry, again = (client.ok(f"API.RUN.RETRY.{run}", {"idempotency_key": "k"}) for _ in range(2))
    assert (retry["retry_of"], again["run_id"]) == (run, retry["run_id"])
    assert client.answer("agent.a", output="side")["input"] == "kept"
    client.answer("agent.b", output="fixed")
    assert client.answer("agent.c", output=0)["input"] == {"left": "kept", "right": "fixed"}
    assert states(settled(client, retry["run_id"])) == ["completed"] * 4


def test_graph_and_idempotency_key_survive_kills_without_repeating_a_step(server):
    steps = [*FORK[:2], {"name": "ok", "ask": "Go?", "after": []}, FORK[2] | {"after": ["left", "right", "ok"]}]
    request = {"input": "in", "wait": False, "idempotency_key": "once"}
    with AgentClient(server) as client:
        client.ok("API.PIPELINE.CREATE", {"name": "w", "steps": steps})
        calls = [client.start("API.PIPELINE.RUN.w", request) for _ in range(4)]
        [run] = {call.result()["run_id"] for call in calls}
        right = client.take("agent.b")
        client.answer("agent.a", output=1)
        server.kill_and_restart()
    with AgentClient(server) as client:
        assert client.ok("API.PIPELINE.RUN.w", request)["run_id"] == run
        assert client.code("API.PIPELINE.RUN.w", request | {"input": "other"}) == 409
        assert settled(client, run)["state"] == "input_required"
        client.ok(f"API.RUN.INPUT.{run}", {"step": "ok", "input": 3})
        assert client.answer("agent.b", output=2) == right
        server.kill_and_restart()
    with AgentClient(server) as client:
        assert client.answer("agent.c", output=4)["input"] == {"left": 1, "right": 2, "ok": 3}
        assert [step["attempts"] for step in settled(client, run)["steps"]] == [1] * 4
        assert [client.pending(f"agent.{name}") for name in "abc"] == [[], [], []]


def test_commands_list_answer_and_retry_with_exact_values(server, client, tmp_path):
    ctl = Ctl(tmp_path, server)

    def run(*arguments):
        return ctl.json("agent", *arguments)

    task = run("invoke", "a", "--input", str(LONG_ID), "--no-wait")["task_id"]
    assert client.answer("agent.a", question="Sure?")["input"] == LONG_ID
    assert [found["task_id"] for found in run("task", "list", "--state", "input_required")] == [task]
    assert run("task", "list", "--match", "b") == []
    run("task", "answer", task, "yes", "--no-wait")
    client.answer("agent.a", error="broken")
    retry = run("task", "retry", task, "--no-wait")["task_id"]
    client.answer("agent.a", output=LONG_ID + 1)
    shown = run("task", "show", retry)
    assert (shown["input"], shown["output"], shown["retry_of"]) == (LONG_ID, LONG_ID + 1, task)

    assert Api(server).request("POST", "agent-workflows", {"name": "w", "steps": [{"ask": "Id?"}]})[0] == 200
    first = run("workflow", "run", "w")["run_id"]
    ctl.run("agent", "run", "cancel", first)
    second = run("run", "retry", first)["run_id"]
    assert [found["run_id"] for found in run("run", "list", "--state", "canceled")] == [first]
    assert str(LONG_ID) in ctl.run("agent", "run", "answer", second, "0", str(LONG_ID))
    assert run("run", "step", second, "0")["output"] == LONG_ID


def test_command_prints_the_graph_of_a_run(server, client, tmp_path):
    run = start(client, FORK)
    client.take("agent.b")
    wait_until(lambda: states(client.ok(f"API.RUN.STATUS.{run}"))[1] == "working", "the steps have started")
    assert Ctl(tmp_path, server).run("agent", "run", "graph", run).splitlines() == [
        "flowchart LR",
        '    step_left["left: agent a (queued)"]',
        '    step_right["right: agent b (working)"]',
        '    step_join["join: agent c (queued)"]',
        "    step_left --> step_join",
        "    step_right --> step_join",
    ]


def test_runs_of_other_users_need_grants_and_respect_denies(tmp_path):
    assert run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given=PASSWORD).returncode == 0
    server = Server(tmp_path, more='[security]\nanonymous = "never"\n')
    try:
        admin = Api(server, "admin", PASSWORD)
        users = {
            "reader": ["allow consume agent pipeline.w"],
            "approver": ["allow consume,alter agent pipeline.w"],
            "denied": ["allow all agent **", "deny consume,alter agent a"],
        }
        for user, grants in users.items():
            assert admin.request("PUT", f"users/{user}", {"grants": grants})[0] == 200
            assert admin.request("PUT", f"users/{user}/password", {"password": PASSWORD})[0] == 204
        reader, approver, denied = (Api(server, user, PASSWORD) for user in users)
        admin.request("POST", "agents", {"name": "a"})
        admin.request("POST", "agent-workflows", {"name": "w", "steps": [{"ask": "Go?"}, {"agent": "a"}]})
        admin.request("POST", "agent-workflows/w/runs", {"input": "draft"})
        run = "agent-runs/" + admin.get("agent-runs")["items"][0]["run_id"]
        assert reader.get(f"{run}?wait_ms=5000")["state"] == "input_required"
        assert reader.get(f"{run}/steps/0")["input"] == "draft"
        assert [denied.request("GET", path)[0] for path in (run, f"{run}/steps/0")] == [403, 403]
        assert denied.get("agent-runs")["items"] == []

        answer = {"step": "0", "input": "yes"}
        statuses = [api.request("POST", f"{run}/input", answer)[0] for api in (reader, denied, approver)]
        assert statuses == [403, 403, 200]
        assert admin.get(run)["steps"][0]["answered_by"] == "approver"
        assert (reader.get("agent-tasks")["items"], len(admin.get("agent-tasks")["items"])) == ([], 1)
        assert approver.request("POST", f"{run}/cancel")[0] == 200
        assert [api.request("POST", f"{run}/retry", {})[0] for api in (approver, denied, admin)] == [403, 403, 200]
    finally:
        server.close()
