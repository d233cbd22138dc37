"""The agent registry, discovery, invocation and workflow runs, with nats-py, the nats CLI and robust-ctl."""

import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.agents import AgentClient
from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import cache
from harness.certificates import CertificateAuthority
from harness.server import HOST, Server, run_cli
from harness.waiting import wait_until

PASSWORD = "correct horse"
CARD = {
    "name": "Route Planner",
    "description": "Plans trips by car.",
    "version": "2.0",
    "capabilities": {"streaming": True},
    "skills": [{"id": "directions", "name": "Directions", "description": "Avoids traffic jams", "tags": ["maps"]}],
}


@pytest.fixture
def start(tmp_path):
    """Starts a server with additional configuration."""
    servers = []

    def start(more=""):
        servers.append(Server(tmp_path, more=more))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


@pytest.fixture
def client(start):
    server = start()
    with AgentClient(server) as client:
        client.server = server
        yield client


def names(reply):
    return [agent["name"] for agent in reply["agents"]]


def start_run(client, steps, **fields):
    client.ok("API.PIPELINE.CREATE", {"name": "p", "steps": steps})
    return client.ok("API.PIPELINE.RUN.p", {"input": "in", "wait": False} | fields)["run_id"]


def ended(client, run):
    return client.ok(f"API.RUN.STATUS.{run}", {"wait_ms": 10_000})


def test_version_2_registers_updates_reports_and_unregisters(client):
    client.ok("MAILBOX.CREATE", {"name": "own.box"})
    client.ok("AGENT.REGISTER", {"name": "a", "mailbox": "own.box", "payload": "old"})
    client.ok("AGENT.REGISTER", {"name": "a", "mailbox": "own.box", "payload": "Translates text", "team": "x"})
    assert client.ok("AGENT.REGISTER", CARD)["mailbox"] == "agent.Route-Planner"
    client.ok("AGENT.REPORT", {"mailbox": "own.box", "report_info": "idle"})

    [found] = client.ok("AGENT.DISCOVER", {"text": "translation"})["agents"]
    expected = {"mailbox": "own.box", "payload": "Translates text", "agent_info": "Translates text", "team": "x"}
    assert found == found | expected | {"name": "a", "report_info": "idle"}
    assert names(client.ok("AGENT.DISCOVER", {"limit": 1, "page": 2})) == ["a"]
    assert names(client.ok("API.AGENT.DISCOVER", {"capability": "maps"})) == ["Route-Planner"]
    assert client.ok("API.AGENT.INFO.Route-Planner")["agent_card"] == CARD

    client.ok("AGENT.UNREGISTER", {"mailbox": "own.box"})
    client.ok("AGENT.UNREGISTER", {"name": "Route Planner"})
    assert names(client.ok("API.AGENT.LIST", {})) == []


def test_agent_is_offline_without_heartbeats(client):
    assert client.register("a", heartbeat_timeout_ms=500)["status"] == "online"
    wait_until(lambda: client.ok("API.AGENT.STATUS.a")["status"] == "offline", "the agent is offline")
    assert names(client.ok("API.AGENT.DISCOVER", {"online": True})) == []

    def is_online_after_heartbeat():
        client.publish("API.AGENT.HEARTBEAT.a")
        return client.ok("API.AGENT.STATUS.a")["status"] == "online"

    wait_until(is_online_after_heartbeat, "the agent is online")


def test_invocation_returns_the_answer_or_its_error(client):
    client.register("a")
    call = client.start("API.AGENT.INVOKE.a", {"task": "add", "input": [1, 2]})
    task = client.answer("agent.a", output=3, model="m", tokens={"input": 5, "output": 1})
    assert (task["task"], task["input"]) == ("add", [1, 2])
    reply = call.result()
    assert reply == reply | {"error": "", "output": 3, "model": "m", "tokens": {"input": 5, "output": 1}}
    assert client.code(task["reply_to"], {"output": 4}) == 409

    call = client.start("API.AGENT.INVOKE.a")
    client.answer("agent.a", error="no input")
    assert (call.result()["error"], call.result()["code"]) == ("no input", 502)
    assert client.ok("API.AGENT.STATUS.a")["total_processed"] == 2
    assert client.code("API.AGENT.INVOKE.a", {"timeout_ms": 100}) == 408
    assert client.pending("agent.a") == []
    assert 'robust_agent_tasks_finished_total{state="timed_out"} 1' in str(client.server.http("/metrics")[1])


def test_max_concurrency_queues_tasks_in_order(client):
    client.register("a", max_concurrency=1)
    ids = [client.submit("a", number) for number in range(5)]
    status = client.ok("API.AGENT.STATUS.a")
    assert (status["status"], status["active_tasks"], status["queued_tasks"]) == ("busy", 1, 4)
    assert client.ok(f"API.TASK.CANCEL.{ids[1]}")["state"] == "canceled"
    assert [client.answer("agent.a", output=None)["input"] for _ in range(2)] == [0, 2]

    last = client.take("agent.a")
    client.ok("API.AGENT.DEREGISTER.a")
    assert client.ok(f"API.TASK.STATUS.{ids[4]}", {"wait_ms": 10_000})["state"] == "failed"
    client.ok(last["reply_to"], {"output": "late"})


def test_partial_results_arrive_before_the_answer(client):
    client.register("a")
    status = f"API.TASK.STATUS.{client.submit('a')}"
    reply_to = client.take("agent.a")["reply_to"]
    for number in range(2):
        poll = client.start(status, {"partials_from": number, "wait_ms": 20_000})
        client.ok(reply_to, {"partial": f"p{number}"})
        reply = poll.result(10)
        assert (reply["state"], reply["partials"], reply["next_partial"]) == ("working", [f"p{number}"], number + 1)
    client.ok(reply_to, {"output": "done"})
    reply = client.ok(status, {"partials_from": 0})
    assert (reply["partials"], reply["output"]) == (["p0", "p1"], "done")


def test_tool_arguments_are_checked_and_completed(client):
    parameters = {"query": {"type": "string", "required": True}, "limit": {"type": "integer", "default": 5}}
    client.ok("API.TOOL.REGISTER", {"name": "search", "description": "Searches", "parameters": parameters})
    assert client.ok("API.TOOL.LIST")["tools"][0]["input_schema"]["required"] == ["query"]
    assert [client.code("API.TOOL.INVOKE.search", body) for body in ({}, {"query": 1})] == [400, 400]
    assert client.code("API.AGENT.INVOKE.tool.search") == 404
    call = client.start("API.TOOL.INVOKE.search", {"query": "q"})
    assert client.answer("tool.search", output=[])["input"] == {"query": "q", "limit": 5}
    assert call.result()["output"] == []


@pytest.mark.core
def test_run_retries_a_step_and_passes_outputs_on(client):
    client.register("a")
    steps = [{"agent": "a"}, {"agent": "a", "retries": 1, "retry_delay_ms": 1}, {"agent": "a", "input_from": "user"}]
    client.ok("API.PIPELINE.CREATE", {"name": "p", "steps": steps})
    call = client.start("API.PIPELINE.RUN.p", {"input": "in"})
    replies = [{"output": "first"}, {"error": "flaky"}, {"output": "second"}, {"output": "third"}]
    assert [client.answer("agent.a", **reply)["input"] for reply in replies] == ["in", "first", "first", "in"]
    run = call.result()
    assert (run["error"], run["state"], run["output"]) == ("", "completed", "third")
    assert [(step["attempts"], step["last_error"]) for step in run["steps"]] == [(1, None), (2, "flaky"), (1, None)]


def test_run_resumes_after_each_kill_without_repeating_a_step(start):
    server = start()
    with AgentClient(server) as client:
        client.register("a")
        run = start_run(client, [{"agent": "a", "task": str(step)} for step in range(4)])
    seen = []
    for step in range(4):
        with AgentClient(server) as client:
            task = client.take("agent.a")
            if step % 2 == 0:
                client.ok(task["reply_to"], {"output": task["input"] + str(step)})
            server.kill_and_restart()
        if step < 3:
            wait_until(lambda: "robust_agent_runs 1" in str(server.http("/metrics")[1]), "the run resumes by itself")
        if step % 2 == 1:
            with AgentClient(server) as client:
                assert client.answer("agent.a", output=task["input"] + str(step)) == task
        seen.append(task["task"])
    with AgentClient(server) as client:
        result = ended(client, run)
        assert (seen, result["output"]) == (["0", "1", "2", "3"], "in0123")
        assert [step["attempts"] for step in result["steps"]] == [1] * 4
        assert client.pending("agent.a") == []


def test_registry_queue_and_results_survive_a_kill(start):
    server = start()
    with AgentClient(server) as client:
        for name in ("a", "gone"):
            client.register(name, description="old")
            client.register(name, description="new", max_concurrency=1)
        ids = [client.submit("a", number) for number in range(4)]
        client.answer("agent.a", output="kept")
        client.ok("API.AGENT.DEREGISTER.gone")
        server.kill_and_restart()
    with AgentClient(server) as client:
        [agent] = client.ok("API.AGENT.LIST")["agents"]
        assert (agent["description"], agent["status"]) == ("new", "offline")
        assert client.ok(f"API.TASK.STATUS.{ids[0]}")["output"] == "kept"
        assert [client.answer("agent.a", output=0)["input"] for _ in range(3)] == [1, 2, 3]


def test_limits_and_retention_apply(start):
    server = start('[agents]\nmax_agents = 1\nmax_tasks = 1\nresult_retention = "1s"\n')
    with AgentClient(server) as client:
        client.register("a")
        assert client.code("API.AGENT.REGISTER", {"name": "b"}) == 429
        run = start_run(client, [{"agent": "a"}])
        task = client.take("agent.a")
        assert (client.code("API.AGENT.INVOKE.a"), client.code("API.PIPELINE.RUN.p")) == (429, 429)
        client.ok(task["reply_to"], {"output": 1})
        for subject in (f"API.RUN.STATUS.{run}", f"API.TASK.STATUS.{task['task_id']}"):
            wait_until(lambda subject=subject: client.code(subject) == 404, "the result has expired")


def test_permissions_apply_to_registration_answers_and_resumed_runs(start, tmp_path):
    assert run_cli("init", "--data-dir", tmp_path / "data", "--password-stdin", given=PASSWORD).returncode == 0
    server = start('[security]\nanonymous = "never"\n')
    admin = Api(server, "admin", PASSWORD)
    inbox = ["allow all subject _INBOX/**"]
    creator = [*inbox, "allow create agent **", "allow create mailbox **"]
    planner = [*creator, "allow publish,describe agent a"]
    for user, grants in {"worker": creator, "planner": planner, "other": creator}.items():
        assert admin.request("PUT", f"users/{user}", {"grants": grants})[0] == 200
        assert admin.request("PUT", f"users/{user}/password", {"password": "passphrase"})[0] == 204

    def login(user):
        return AgentClient(server, user=user, password="passphrase")

    with login("worker") as worker, login("planner") as caller, login("other") as other:
        worker.register("a", capabilities=["c"])
        for subject in ("INVOKE.a", "INFO.a", "HEARTBEAT.a", "DEREGISTER.a", "INFO.absent"):
            assert other.code(f"API.AGENT.{subject}") == 403, subject
        assert other.code("API.AGENT.REGISTER", {"name": "a"}) == 403
        assert other.code("API.AGENT.REGISTER", {"name": "b", "mailbox": "agent.a"}) == 403
        assert other.code("API.AGENT.INVOKE", {"capability": "c"}) == 404
        assert (names(other.ok("API.AGENT.LIST")), names(caller.ok("API.AGENT.LIST"))) == ([], ["a"])

        run = start_run(caller, [{"agent": "a"}, {"agent": "a"}])
        task = worker.take("agent.a")
        assert task["caller"] == "planner"
        assert caller.code(task["reply_to"], {"output": "forged"}) == 403
        assert worker.code(f"API.TASK.REPLY.{task['task_id']}.0", {"output": "no token"}) == 403
        for subject in (f"RUN.STATUS.{run}", f"RUN.CANCEL.{run}", f"TASK.STATUS.{task['task_id']}", "PIPELINE.RUN.p"):
            assert other.code(f"API.{subject}") == 403, subject
        server.kill_and_restart()

    with login("worker") as worker:
        worker.take("agent.a")
        assert admin.request("PUT", "users/planner", {"grants": creator})[0] == 200
        worker.ok(task["reply_to"], {"output": 1})
    result = admin.get(f"agent-runs/{run}?wait_ms=5000")
    assert [step["state"] for step in result["steps"]] == ["completed", "failed"]
    assert "user planner cannot publish agent a" in result["reason"]


class Embeddings(BaseHTTPRequestHandler):
    """An OpenAI-compatible endpoint whose two dimensions are weather and food."""

    TOPICS = (("rain", "umbrella"), ("recipes", "hungry"))

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.seen.add((self.path, self.headers["Authorization"], request["model"]))
        vectors = [[sum(word in text for word in topic) for topic in self.TOPICS] for text in request["input"]]
        body = json.dumps({"data": [{"index": n, "embedding": v} for n, v in enumerate(vectors)]}).encode()
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_semantic_search_uses_the_endpoint_and_falls_back(start, tmp_path):
    authority = CertificateAuthority(tmp_path)
    with ThreadingHTTPServer((HOST, 0), Embeddings) as endpoint:
        authority.secure(endpoint)
        endpoint.seen, endpoint.status = set(), 200
        threading.Thread(target=endpoint.serve_forever, daemon=True).start()
        url = f"https://{HOST}:{endpoint.server_port}/v1/embeddings"
        keys = f'embeddings = "{url}"\nembeddings_model = "m"\nembeddings_api_key = "k"\n'
        keys += f'embeddings_ca_file = "{authority.ca}"\n'
        with AgentClient(start("[agents]\n" + keys)) as client:
            client.register("chef", description="Suggests recipes")
            client.register("weather", description="Forecasts rain")
            reply = client.ok("AGENT.DISCOVER", {"semantic": "do I need an umbrella"})
            assert (reply["mode"], names(reply)) == ("semantic", ["weather", "chef"])
            assert endpoint.seen == {("/v1/embeddings", "Bearer k", "m")}

            endpoint.status = 500
            reply = client.ok("AGENT.DISCOVER", {"semantic": "a recipe"})
            assert (reply["mode"], names(reply)) == ("text", ["chef"])
            assert "500" in reply["fallback"]
        endpoint.shutdown()


def test_nats_cli_registers_and_discovers(client):
    def request(subject, body):
        command = [cache() / "bin/nats", "--no-context", "-s", "{}:{}".format(*client.server.address("nats"))]
        command += ["request", "--raw", f"$mq9.AI.{subject}", json.dumps(body)]
        return json.loads(subprocess.run(command, capture_output=True, check=True, timeout=30).stdout)

    assert request("API.AGENT.REGISTER", {"name": "a", "type": "llm", "capabilities": ["c"]})["error"] == ""
    assert names(request("API.AGENT.DISCOVER", {"capability": "c"})) == ["a"]
    assert request("AGENT.DISCOVER", {})["agents"][0]["type"] == "llm"


def test_ctl_manages_agents_tools_and_runs(client, tmp_path):
    ctl = Ctl(tmp_path, client.server)
    ctl.run("agent", "register", "-", text=json.dumps({"name": "a", "description": "Adds numbers"}))
    ctl.run("agent", "tool", "register", "-", text=json.dumps({"name": "t"}))
    ctl.run("agent", "workflow", "set", "-", text=json.dumps({"name": "p", "steps": [{"agent": "a"}]}))
    for command, name in [
        (["list"], "a"),
        (["search", "number"], "a"),
        (["tool", "list"], "t"),
        (["workflow", "ls"], "p"),
    ]:
        assert [item["name"] for item in ctl.json("agent", *command)] == [name]

    for command in (["invoke", "a"], ["workflow", "run", "p"]):
        process = ctl.start("agent", *command, "--input", "[1, 2]", "-o", "json")
        assert client.answer("agent.a", output=3)["input"] == [1, 2]
        assert json.loads(process.communicate(timeout=30)[0])["output"] == 3
    assert "did not answer in time" in ctl.run("agent", "tool", "invoke", "t", "--deadline", "50ms", code=1)

    ctl.run("agent", "task", "cancel", ctl.json("agent", "invoke", "a", "--no-wait")["task_id"])
    ctl.run("agent", "run", "cancel", ctl.json("agent", "workflow", "run", "p", "--no-wait")["run_id"])
    assert [run["state"] for run in ctl.json("agent", "run", "list")] == ["canceled", "completed"]
    for kind, name in [([], "a"), (["tool"], "t"), (["workflow"], "p")]:
        ctl.run("agent", *kind, "delete", name, "--yes")
        assert ctl.json("agent", *kind, "list") == []
