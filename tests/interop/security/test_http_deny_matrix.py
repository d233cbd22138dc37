"""The HTTP half of the deny matrix: (route) x (kind of stream or queue) x (deny or missing grant).

The routes are those of harness/http_routes.txt, which must classify everything in openapi.json. Each cell has a control
with the grant, which shows that the request is valid and would reach the data.
"""

import base64
import dataclasses
import ipaddress
import re
import struct

import pytest

from harness import kafka, mqtt
from harness.http_routes import OPENAPI, ROUTES, populated_target
from harness.paths import ROOT
from harness.probes import array_of_one
from harness.waiting import wait_until

pytestmark = pytest.mark.single_node("the controls change the cluster")

KINDS = ("subject", "stream", "queue", "exchange", "group", "transactional_id", "mailbox", "agent", "schema", "admin")
EVERYTHING = [f"all {kind} **" for kind in KINDS]
DESCRIBE = [f"describe {kind} **" for kind in KINDS if kind != "subject"]
REFUSED = (401, 403, 404)
ADDRESSES = ipaddress.ip_network("127.1.0.0/16").hosts()
OTHER_SETTINGS = {
    "PATCH /api/v1/consumers/{stream}/{name}/config": '{"max_deliver": 4}',
    "PATCH /api/v1/exchanges/{name}/policy": '{"alternate-exchange": "other"}',
}
# The requests other than GET that are no administrative change: they send messages or only compute a result.
NO_CHANGE = re.compile(
    r"/(access-checks|search|test|preview|get|messages|request|records|publish|agent-tasks|runs|mcp|keys/\{key\})$"
    r"|/a2a/|/mcp/|/objects/|/compatibility/|/schema-registry/subjects/\{name\}$"
)


def test_every_route_is_classified():
    documented = {f"{method.upper()} {path}" for path, item in OPENAPI["paths"].items() for method in item}
    classified = {str(route) for route in ROUTES if route.path.startswith("/api/v1/")}
    assert classified == documented | {"GET /api/v1/openapi.json"}
    source = "".join(path.read_text() for path in (ROOT / "crates/programs/admin-http/src").rglob("*.rs"))
    mounted = set(re.findall(r'\.route\(\s*"([^"*]+)"', source))
    assert mounted and mounted <= {route.path.removeprefix("/api/v1") for route in ROUTES}


def test_route_needs_its_grant_and_obeys_a_deny(tmp_path):
    wrong = []
    with populated_target(tmp_path) as target:
        routes = [route for route in ROUTES if route.access != "open"]
        without_grants = [target.call("eve", route) for route in routes]
        for route, missing in zip(routes, without_grants):
            target.grant(EVERYTHING, route.grants[:1])
            denied, kinds = audited(target, route)
            if denied[0] in (401, 403) and kinds != {"denial"}:
                wrong.append(f"{route} with a deny has the audit events {kinds}")
            target.grant(route.grants)
            control, kinds = audited(target, route)
            if not is_change_audited(target, route, control, kinds):
                wrong.append(f"{route} has no audit event")
            for case, response in (("no grant", missing), ("a deny", denied)):
                if route.access == "guarded":
                    is_right = response[0] in REFUSED and control[0] not in (401, 403, response[0])
                else:
                    is_right = lists_target(control) and not lists_target(response)
                if not is_right:
                    wrong.append(f"{route} with {case}: {response!s:.200}, with the grant: {control!s:.200}")
    assert not wrong, "\n".join(wrong)


def audited(target, route, **names):
    """Calls a route as `eve`. Returns the response, and the kinds of its audit events."""
    # Each request has its own address, so that its events are not merged with earlier ones.
    address = str(next(ADDRESSES))
    target.source = (address, 0)
    response = target.call("eve", route, **names)
    target.source = None
    events = target.admin("GET", f"audit?after={target.last_event}&limit=1000")["items"]
    target.last_event = events[-1]["number"] if events else target.last_event
    return response, {event["kind"] for event in events if (event["user"], event["address"]) == ("eve", address)}


def is_change_audited(target, route, response, kinds):
    if route.method == "GET" or response[0] >= 300 or NO_CHANGE.search(route.path) or '"republished":0' in response[1]:
        return True
    if "change" in kinds:
        return True
    # A declaration changes nothing if the resource exists, so it is repeated with another name or other settings.
    if str(route) in OTHER_SETTINGS:
        changed = dataclasses.replace(route, body=OTHER_SETTINGS[str(route)])
    else:
        changed = dataclasses.replace(
            route, target=re.sub(r"\{(name|bucket)\}", f"new{ROUTES.index(route)}", route.target)
        )
    target.grant(EVERYTHING)
    return "change" in audited(target, changed)[1]


def lists_target(response):
    return response[0] == 200 and re.search(r'"target(/x)?"', response[1])


@dataclasses.dataclass
class Store:
    """A stream or queue with a secret message."""

    resource: str
    name: str
    subject: str
    # The resources of which each one's deny protects the message.
    denies: list
    # The kinds of grants that can give access. The user without a grant has all others.
    granted_by: tuple = ("subject", "stream", "queue")


def secret(kind):
    return f"secret of the {kind}."


def create_stores(target):
    """Returns one store of each kind."""
    admin, stores = target.admin, {}

    def add(kind, resource, name, subject):
        stores[kind] = Store(resource, name, subject, [f"{resource} {name}", f"subject {subject}"])

    def publish(kind, **address):
        admin("POST", "messages", address | {"value": {"text": secret(kind)}})

    for name, settings in {"durable": {}, "memory": {"durability": "memory"}, "split": {"partitions": 3}}.items():
        admin("PUT", f"streams/{name}", {"filters": [f"{name}/#"]} | settings)
        publish(f"{name} stream", subject=f"{name}/x", retain=True)
        add(f"{name} stream", "stream", name, f"{name}/x")
    for kind, name, subject in (("default stream", "_default", "uncaptured/x"), ("view", "viewed", "durable/view")):
        publish(kind, subject=subject)
        add(kind, "stream", name, subject)
    admin("PUT", "views/viewed", {"filter": "durable/view"})
    with target.kafka() as wire:
        admin("PUT", "streams/topic", {})
        batch = kafka.batch([(None, secret("Kafka topic").encode(), [])], timestamp=4 * 10**12)
        partitions = array_of_one(struct.pack(">ii", 0, len(batch)) + batch)
        wire.call(0, 3, struct.pack(">hhi", -1, -1, 1000) + array_of_one(mqtt.text("topic") + partitions))
        add("Kafka topic", "stream", "topic", "topic")
    with target.nats("admin") as client:
        client.ok("$JS.API.STREAM.CREATE.KV_keys", {"name": "KV_keys", "subjects": ["$KV.keys.>"]})
        client.ok("$KV.keys.x", secret("key-value bucket").encode())
        add("key-value bucket", "stream", "KV_keys", "$KV/keys/x")
        for kind, copies in (("mirror", {"name": "of-mirror"}), ("sources", [{"name": "of-sources"}])):
            admin("PUT", f"streams/of-{kind}", {"filters": [f"of-{kind}/#"]})
            publish(kind, subject=f"of-{kind}/x")
            client.ok(f"$JS.API.STREAM.CREATE.{kind}", {"name": kind, kind: copies})
            wait_until(lambda kind=kind: secret(kind) in str(admin("GET", f"streams/{kind}/records")), "the copy")
            stores[kind] = Store("stream", kind, f"of-{kind}/x", [f"stream of-{kind}", f"subject of-{kind}/x"])
    admin("PUT", "buckets/target/objects/OBJ_target", secret("object bucket"))
    stores["object bucket"] = Store("stream", "OBJ_target", "$O/target/C/x", ["stream OBJ_target", "subject $O/**"])

    for name in ("classic", "quorum", "stream"):
        admin("PUT", f"/api/queues/%2F/{name}", {"durable": True, "arguments": {"x-queue-type": name}})
        admin(
            "POST", "/api/exchanges/%2F/amq.default/publish", {"routing_key": name, "payload": secret(f"{name} queue")}
        )
        stores[f"{name} queue"] = Store("queue", name, name, [f"queue {name}"], ("queue",))
    add("stream queue", "stream", "stream", "stream")
    admin("PUT", "queues/dead", {})
    for kind, name, settings in (
        ("bound queue", "bound", {}),
        ("transient queue", "transient", {"durable": False}),
        ("dead-letter queue", "dying", {"message_ttl_ms": 1, "dead_letter_queue": "dead"}),
    ):
        admin("PUT", f"queues/{name}", settings)
        admin("POST", "bindings", {"queue": name, "filter": f"{name}/x"})
        publish(kind, subject=f"{name}/x")
        stores[kind] = Store("queue", settings.get("dead_letter_queue", name), f"{name}/x", [f"subject {name}/x"])
    wait_until(lambda: "secret" in str(admin("POST", "queues/dead/search", {})), "the message has expired")
    with mqtt.RawClient(target.server.address("mqtt")) as worker:
        login = b"".join(map(mqtt.text, ("", "admin", target.tokens["admin"])))
        worker.send(mqtt.packet(0x10, mqtt.text("MQTT") + b"\5\xc2\0\0\0" + login)).packet()
        worker.send(mqtt.subscribe_packet("$queue/jobs/x", qos=1)).packet()
    publish("MQTT queue", subject="jobs/x")
    stores["MQTT queue"] = Store("queue", "$queue/jobs/x", "jobs/x", ["subject jobs/x"])

    admin("POST", "mailboxes/target/messages", {"value": {"text": secret("mailbox")}})
    admin("POST", "agent-workflows/target/runs", {"input": secret("agent run")})
    for kind, name, own in (("mailbox", "mq9.mail", "mailbox"), ("agent run", "mq9.agents", "agent")):
        records = admin("GET", f"streams/{name}/records?limit=1000")["items"]
        subject = next(record["subject"] for record in records if secret(kind) in str(record))
        stores[kind] = Store("stream", name, subject, [f"{own} **"], ("stream", "mailbox", "agent"))
    return stores


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with populated_target(tmp_path_factory.mktemp("stores")) as target:
        target.stores = create_stores(target)
        yield target


def test_no_route_reveals_a_record_of_any_store(target):
    reads = [route for route in ROUTES if route.method == "GET" or route.path.endswith(("/get", "/search"))]
    reads = [route for route in reads if route.grants and " admin " not in route.grants[0]]

    def revealing(kind, store, allowed, denied=()):
        target.grant(allowed, denied)
        forms = (secret(kind), base64.b64encode(secret(kind).encode()).decode())
        texts = {str(route): target.call("eve", route, name=store.name, subject=store.subject)[1] for route in reads}
        return [route for route, text in texts.items() if any(form in text for form in forms)]

    wrong, checked = [], set()
    for kind, store in target.stores.items():
        found = revealing(kind, store, EVERYTHING)
        assert found, f"the control has not found the {kind}"
        for route in (route for route in reads if str(route) in set(found) - checked):
            if "read" not in audited(target, route, name=store.name, subject=store.subject)[1]:
                wrong.append(f"{route} reads the {kind} without an audit event")
        checked.update(found)
        others = DESCRIBE + [f"all {other} **" for other in KINDS if other not in store.granted_by]
        wrong += [f"{kind} without a grant: {route}" for route in revealing(kind, store, others)]
        for deny in store.denies:
            wrong += [f"{kind}, deny {deny}: {it}" for it in revealing(kind, store, EVERYTHING, [f"consume {deny}"])]
    assert not wrong, "\n".join(wrong)


def test_no_route_changes_any_store(target):
    wrong = []
    for kind, store in target.stores.items():
        changes = [
            route
            for route in ROUTES
            if route.method != "GET" and route.access == "guarded" and "{bucket}" not in route.path
            if f" {store.resource} " in route.grants[0] and "{name}" in route.target + route.body
        ]
        assert changes
        for allowed, denied in ((DESCRIBE, []), (EVERYTHING, [f"all {store.resource} {store.name}"])):
            target.grant(allowed, denied)
            for route in changes:
                status, text = target.call("eve", route, name=store.name, subject=store.subject)
                if status not in REFUSED:
                    wrong.append(f"{kind}, {denied or 'no grant'}: {route}: {status} {text:.200}")
    assert not wrong, "\n".join(wrong)
