"""Each kind of object is stopped, made to fail and denied, as far as these apply.

Its health and an alarm must name the cause, no alarm may name another one, and both must clear after the repair.
"""

import contextlib
import dataclasses
import json

import pytest
from installation import Installation

from harness import mqtt
from harness.api import Api
from harness.http_routes import OPENAPI
from harness.mq9 import Mq9Client, Mq9Error, payloads
from harness.nats import RawClient
from harness.paths import ROOT
from harness.runbook import remedy
from harness.sync import Network
from harness.tasks import ADMIN, send, stream, table
from harness.waiting import wait_until
from harness.webhook import Receiver

PASSWORD = "a password for tests"
STREAMS = stream("in", partitions=1) + stream("out", partitions=1, max_message_bytes=200)
# A busy machine raises these alarms by itself.
OF_THE_MACHINE = {"slow_syncs", "slow_node", "serial_work", "background_delay", "disk_space"}

# The kinds of objects that each crate in crates/services runs. One without objects gives the reason.
SERVICES = {
    "connectors": ["connector"],
    "mirror": ["site", "stream"],
    "mq9": ["agent"],
    "pipeline": ["pipeline", "watch", "device", "topic"],
    "agent-gateway": "It only answers requests.",
    "agent-search": "It only answers requests.",
    "client-tls": "It is a library.",
    "imports": "An import passes live messages on, and holds no data that could be at risk.",
    "service": "It is the runtime of the others.",
}
# The kinds whose faults need another setup, and the files that test them.
READERS = "group share_group rocketmq_group consumer queue shared_subscription session".split()
ELSEWHERE = dict.fromkeys(READERS, "crates/programs/node/src/monitor/readers/tests.rs") | {
    "shard": "tests/cluster/test_shards.py",
    "standby": "tests/cluster/test_standby.py",
}


@dataclasses.dataclass
class Case:
    """`scenario` starts the installation, yields a function that reads the health during the fault, and repairs it."""

    kind: str
    fault: str
    alarm: str
    cause: str
    sizes: tuple
    scenario: object


CASES = []


def case(kind, fault, alarm, cause, sizes=(1,)):
    def register(function):
        CASES.append(Case(kind, fault, alarm, cause, sizes, contextlib.contextmanager(function)))
        return function

    return register


def grant(installation, user, *grants):
    assert installation.api.request("PUT", f"users/{user}", {"grants": list(grants)})[0] == 200


def add_user(installation, user, *grants):
    grant(installation, user, *grants)
    assert installation.api.request("PUT", f"users/{user}/password", {"password": PASSWORD})[0] < 300


def health_at(installation, path):
    return lambda: installation.api.get(path)["health"]


def add_rule_as_ada(installation, noun, **keys):
    """Creates the rule `copy`, and returns the grants of its creator."""
    grants = ["allow all subject **", "allow all stream **", "allow all admin **"]
    add_user(installation, "ada", *grants)
    ada = Api(installation.front, "ada", PASSWORD)
    status, body = ada.request("PUT", f"{noun}s/copy", {"definition": table(noun, from_="in/#", **keys)})
    assert status == 200, body
    return grants


@case("pipeline", "fail", "rule_failing", "records_refused", sizes=(1, 3))
def pipeline_whose_output_refuses_everything(installation):
    installation.start(more=STREAMS + table("pipeline", name="copy", from_="in/#", to="out/a"))
    send(installation.front, [("in/a", "x" * 300)] * 3)
    yield health_at(installation, "pipelines/copy")
    installation.ctl.run("stream", "alter", "out", "--max-message-bytes", "1000")


@case("pipeline", "denied", "rule_failing", "denied")
def pipeline_whose_creator_has_lost_a_grant(installation):
    installation.start(more=STREAMS)
    grants = add_rule_as_ada(installation, "pipeline", to="out/a")
    grant(installation, "ada", *grants, "deny publish subject out/**")
    yield health_at(installation, "pipelines/copy")
    grant(installation, "ada", *grants)


@case("connector", "stop", "rule_failing", "unreachable")
def connector_whose_destination_is_down(installation):
    hook = Receiver()
    hook.server_close()
    installation.start(more=STREAMS + table("connector", name="copy", type="sink", from_="in/#", url=hook.url))
    send(installation.front, [("in/a", "reading")])
    yield health_at(installation, "connectors/copy")
    installation.enter_context(Receiver(hook.server_port))


def connector_that_gets(installation, status):
    hook = installation.enter_context(Receiver())
    hook.statuses = [status] * 10_000
    installation.start(more=STREAMS + table("connector", name="copy", type="sink", from_="in/#", url=hook.url))
    send(installation.front, [("in/a", "reading")])
    yield health_at(installation, "connectors/copy")
    hook.statuses = []


case("connector", "fail", "rule_failing", "failed")(lambda installation: connector_that_gets(installation, 503))
case("connector", "denied", "rule_failing", "denied")(lambda installation: connector_that_gets(installation, 401))


def watch_of(installation, **keys):
    installation.start(more=table("pipeline", name="watch", from_="plant/+", silent_after="1s", **keys))
    wait_until(lambda: installation.api.get("pipelines/watch")["state"] == "running", "the watch runs")
    with mqtt.Client(installation.front.address("mqtt"), client_id="oven") as device:
        device.publish("plant/oven", '{"serial": "7"}', 1)
    # A watch lists its silent senders in place of their health.
    yield None
    (name,) = installation.api.get("pipelines/watch")["silent_groups"]
    installation.ctl.run("pipeline", "forget", "watch", name)


case("topic", "stop", "silence", "silent")(watch_of)
case("device", "stop", "silence", "silent")(lambda installation: watch_of(installation, group_by="client_id"))
case("watch", "stop", "silence", "silent")(lambda installation: watch_of(installation, group_by="value.serial"))


def jetstream(installation, operation, body, **login):
    with RawClient(installation.front.address("nats"), **login) as client:
        payload = json.dumps(body)
        client.send(f"SUB _INBOX.reply 1\r\nPUB $JS.API.{operation} _INBOX.reply {len(payload)}\r\n{payload}\r\n")
        reply = json.loads(client.message()[-1])
        assert "error" not in reply, reply


@case("stream", "stop", "mirror_failing", "failed")
def mirror_whose_origin_is_missing(installation):
    installation.start()
    jetstream(installation, "STREAM.CREATE.copy", {"name": "copy", "mirror": {"name": "origin"}})
    yield health_at(installation, "streams/copy")
    with remedy(installation, "RobustMirrorFailing", ADMIN, load=lambda: installation.move_clocks(1, 1)):
        jetstream(installation, "STREAM.CREATE.origin", {"name": "origin"})


@case("stream", "denied", "mirror_failing", "denied")
def mirror_whose_creator_has_lost_a_grant(installation):
    installation.start(more=STREAMS)
    grants = ["allow all subject **", "allow all stream **"]
    add_user(installation, "ada", *grants)
    login = {"user": "ada", "pass": PASSWORD}
    jetstream(installation, "STREAM.CREATE.copy", {"name": "copy", "mirror": {"name": "in"}}, **login)
    grant(installation, "ada", *grants, "deny consume stream in")
    installation.restart()
    yield health_at(installation, "streams/copy")
    grant(installation, "ada", *grants)


SITE_GRANT = "allow publish subject sites/s1/**"


def start_hub(installation):
    """Starts a hub that expects the site s1, and returns a function that starts that site."""
    network = installation.enter_context(Network(installation.directory))
    listener = f'[leafnode]\nlisten = ["{{host}}:{network.port}"]\n[jetstream]\ndomain = "hub"\n'
    installation.start({"sync.silent_after": "5m"}, listener + stream("sites", partitions=1))
    add_user(installation, "s1", SITE_GRANT)
    assert installation.api.request("PUT", "sites/s1")[0] < 300
    return lambda password=PASSWORD: network.site(user="s1", password=password)


def publish(site):
    with mqtt.Client(site.address("mqtt")) as device:
        device.publish("store/a", "sale", 1)


@case("site", "stop", "site_silent", "disconnected")
def site_that_does_not_connect(installation):
    start_site = start_hub(installation)
    installation.skip_minutes(5)
    yield health_at(installation, "sites/s1")
    start_site()


@case("site", "fail", "site_failing", "failed")
def site_whose_stream_at_the_hub_is_full(installation):
    start_site = start_hub(installation)
    installation.ctl.run("stream", "alter", "sites", "--max-records", "1", "--discard", "new")
    send(installation.front, [("sites/other/a", "earlier")])
    publish(start_site())
    yield health_at(installation, "sites/s1")
    with remedy(installation, "RobustSiteFailing", ADMIN) as entry:
        assert "the hub failed to store" in entry.run("robust-ctl site show NAME", NAME="s1")
        installation.ctl.run("stream", "alter", "sites", "--max-records", "100")


@case("site", "denied", "site_failing", "denied")
def site_without_its_grant(installation):
    start_site = start_hub(installation)
    grant(installation, "s1")
    start_site()
    yield health_at(installation, "sites/s1")
    assert installation.api.get("sites/s1")["state"] == "denied"
    grant(installation, "s1", SITE_GRANT)


@case("site", "denied login", "site_failing", "denied")
def site_with_a_wrong_password(installation):
    start_site = start_hub(installation)
    site = start_site("wrong")
    yield health_at(installation, "sites/s1")
    assert [api.get("sites/s1")["state"] for api in (installation.api, Api(site))] == ["denied"] * 2
    site.stop()
    start_site()


AGENT_GRANTS = ["allow all agent **", "allow all mailbox **"]


def start_agent(installation):
    """Registers the agent `a`, and returns the client of its worker."""
    installation.start()
    add_user(installation, "ada", *AGENT_GRANTS)
    worker = installation.enter_context(Mq9Client(installation.front, user="ada", password=PASSWORD))
    worker.call("API.AGENT.REGISTER", {"name": "a", "heartbeat_timeout_ms": 1000})
    return worker


def serve(installation, worker, count, **reply):
    for _ in range(count):
        assert installation.api.request("POST", "agent-tasks", {"agent": "a"})[0] < 300
        (task,) = payloads(worker.fetch("agent.a", "workers", wait_ms=5000, limit=1, lease_ms=60_000))
        worker.call(json.loads(task)["reply_to"].removeprefix("$mq9.AI."), reply)


@case("agent", "stop", "agent_failing", "agent_offline")
def agent_without_a_worker(installation):
    worker = start_agent(installation)
    assert installation.api.request("POST", "agent-tasks", {"agent": "a", "timeout_ms": 2000})[0] < 300
    yield health_at(installation, "agents/a")
    worker.fetch("agent.a", "workers")


@case("agent", "fail", "agent_failing", "tasks_failing", sizes=(1, 3))
def agent_that_fails_every_task(installation):
    worker = start_agent(installation)
    serve(installation, worker, 40, error="KeyError: sesame")
    yield health_at(installation, "agents/a")
    assert installation.api.get("agents/a")["health"]["message"] == "The agent a has failed 40 of its last 40 tasks."
    assert "sesame" not in str(installation.api.all("alarms"))
    with remedy(installation, "RobustAgentFailing", ADMIN) as entry:
        assert "failing" in entry.run("robust-ctl agent list")
        serve(installation, worker, 3, output=1)


@case("agent", "denied", "agent_failing", "denied")
def agent_that_may_not_read_its_mailbox(installation):
    worker = start_agent(installation)
    grant(installation, "ada", *AGENT_GRANTS, "deny consume mailbox **")
    with pytest.raises(Mq9Error):
        worker.fetch("agent.a", "workers")
    yield health_at(installation, "agents/a")
    grant(installation, "ada", *AGENT_GRANTS)
    worker.fetch("agent.a", "workers")


def other_follower(installation, leader):
    return installation.cluster.others(leader, installation.front)[0]


def node_health(installation, path, node):
    return lambda: next(one["health"] for one in installation.api.get(path)["nodes"] if one["name"] == node.name)


@case("node", "stop", "node_offline", "node_offline", sizes=(3,))
def node_that_is_stopped(installation):
    node = other_follower(installation, installation.start())
    node.stop()
    yield node_health(installation, "cluster", node)
    node.start(installation.environment)


@case("node", "fail", "unclean_stop", "unclean_stop", sizes=(1, 3))
def node_that_has_crashed(installation):
    leader = installation.start()
    node = other_follower(installation, leader) if installation.is_cluster else leader
    node.kill()
    node.start(installation.environment)
    installation.settle()
    yield lambda: next(one["health"] for one in installation.api.get("overview")["nodes"] if is_node(one, node))
    (alarm,) = installation.api.all("alarms?match=unclean_stop")
    installation.ctl.run("alarms", "acknowledge", str(alarm["number"]))


def is_node(listed, node):
    return listed["process_id"] == node.process.pid


@case("replica", "fail", "replica_fault", "failed", sizes=(3,))
def replica_with_a_failed_disk(installation):
    flag = installation.directory / "failing"
    node = other_follower(installation, installation.start(more=STREAMS))
    installation.preload("failing_syncs", FAILING_SYNCS_FLAG=flag)
    installation.restart(node)
    flag.touch()
    send(installation.front, [("in/a", "reading")])
    yield node_health(installation, "cluster", node)
    flag.unlink()
    node.stop()
    node.start()


def test_every_kind_of_object_and_of_service_has_a_case():
    kinds = set(OPENAPI["components"]["schemas"]["ObjectKind"]["enum"])
    assert kinds == {one.kind for one in CASES} | set(ELSEWHERE)
    assert all((ROOT / path).exists() for path in ELSEWHERE.values())

    assert set(SERVICES) == {path.name for path in (ROOT / "crates/services").iterdir()}, "give the service a health"
    assert {kind for own in SERVICES.values() if isinstance(own, list) for kind in own} <= {one.kind for one in CASES}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("one", "size"),
    [pytest.param(one, size, id=f"{one.kind}-{one.fault}-{size}") for one in CASES for size in one.sizes],
)
def test_health_and_alarm_name_the_cause_until_the_repair(tmp_path, one, size):
    def alarms():
        # The delays of the alarms pass ten times as fast. The alarms of a cluster have short ones.
        if size == 1:
            installation.move_clocks(1, 1)
        active = installation.api.all("alarms?raised=true")
        return [alarm for alarm in active if alarm["kind"] not in OF_THE_MACHINE]

    def causes():
        return {(alarm["kind"], alarm["cause"]["type"], alarm["objects"][0]["object"]["kind"]) for alarm in alarms()}

    with Installation(tmp_path, size) as installation:
        if size == 1:
            installation.control_clocks()
        with one.scenario(installation) as health:
            expected = (one.alarm, one.cause, one.kind)
            wait_until(lambda: expected in causes(), f"{expected} is raised", 60, interval=0.1)
            # A failed disk is also a problem of its node, which names the same cause.
            others = {("storage_poisoned", "disk_failed", "node")} if one.kind == "replica" else set()
            wait_until(lambda: causes() - others == {expected}, "no alarm names another cause", 20, interval=0.1)
            assert health is None or health()["cause"]["type"] == one.cause
            installation.let_first_election_age()

        wait_until(lambda: not alarms(), "the alarm has cleared", 90, interval=0.1)
        wait_until(lambda: health is None or health() == {"state": "healthy"}, "the object is healthy")
