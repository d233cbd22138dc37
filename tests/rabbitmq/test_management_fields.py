"""Compares the fields of every route of the management API with those of RabbitMQ.

A field may be missing only if the manual lists it with its reason.
"""

import contextlib
import fnmatch
import re
from urllib.parse import quote

import pika
import pytest

from harness import amqp
from harness.management import ROOT, Management, RabbitMQ
from harness.servers import ADMIN_PASSWORD, IS_CLUSTER, start_with_admin
from harness.waiting import wait_until

ALL = {"configure": ".*", "write": ".*", "read": ".*"}
QUEUES = {
    "classic": {"x-queue-type": "classic", "x-single-active-consumer": True},
    "exclusive": {"x-queue-type": "classic"},
    "quorum": {"x-queue-type": "quorum"},
    "stream": {"x-queue-type": "stream"},
    "unlimited": {"x-queue-type": "quorum"},
}
# The routes by the name under which the manual lists their missing fields.
ROUTES = {
    "Overview": "overview",
    "Node": "nodes nodes/{nodes} nodes/{nodes}/memory",
    "Virtual host": "vhosts vhosts/v",
    "Queue": " ".join(f"queues/v/{name}" for name in QUEUES),
    "Queue, List of queues": "queues queues/detailed queues/v queues/v?page=1",
    "Exchange": "exchanges exchanges/v exchanges/v/events exchanges/v/amq.default",
    "Connection": "connections connections/{connections} connections/username/admin vhosts/v/connections",
    "Channel": "channels channels/{channels} connections/{connections}/channels vhosts/v/channels",
    "Others": """whoami cluster-name aliveness-test/v definitions definitions/v consumers consumers/v
        bindings bindings/v bindings/v/e/events/q/quorum bindings/v/e/events/q/quorum/key queues/v/quorum/bindings
        exchanges/v/events/bindings/source exchanges/v/amq.fanout/bindings/destination
        users users/admin users/admin/permissions users/admin/topic-permissions user-limits user-limits/admin
        permissions permissions/v/admin topic-permissions topic-permissions/v/admin vhosts/v/permissions
        vhosts/v/topic-permissions vhost-limits vhost-limits/v policies policies/v policies/v/p operator-policies
        operator-policies/v operator-policies/v/p parameters parameters/vhost-limits parameters/vhost-limits/v
        global-parameters feature-flags deprecated-features health/checks/alarms health/checks/local-alarms
        health/checks/is-in-service health/checks/ready-to-serve-clients health/checks/virtual-hosts
        health/checks/port-listener/{port} health/checks/port-listener/1 health/checks/protocol-listener/amqp
        health/checks/protocol-listener/stomp queues/v/missing""",
}
if not IS_CLUSTER:
    ROUTES["Others"] += " health/checks/node-is-quorum-critical"
# The contents of these fields depend on the node's name or on its runtime.
OPAQUE = {"cluster_state", "socket_opts", "contexts", "applications", "global_parameters"}


def prepare(stack, api, address):
    """Creates one object of each kind. Every queue has four messages, of which one is unacknowledged."""
    api.put("vhosts", "v")
    api.put("permissions", "v", "admin", **ALL)
    api.put("topic-permissions", "v", "admin", exchange="logs", write="^a", read="^a")
    api.put("vhost-limits", "v", "max-queues", value=99)
    api.put("user-limits", "admin", "max-connections", value=99)
    for kind in ("policies", "operator-policies"):
        api.put(kind, "v", "p", pattern="^classic", definition={"max-length": 100}, **{"apply-to": "queues"})
    api.put("policies", "v", "u", pattern="^unlimited", definition={"delivery-limit": -1})

    connection = stack.enter_context(amqp.connect(address, "admin", ADMIN_PASSWORD, "v", heartbeat=0))
    channel = connection.channel()
    channel.confirm_delivery()
    channel.basic_qos(prefetch_count=1)
    channel.exchange_declare("events", "direct", durable=True)
    channel.exchange_bind("amq.fanout", "events", "other")
    for name, arguments in QUEUES.items():
        is_exclusive = name == "exclusive"
        channel.queue_declare(name, durable=not is_exclusive, exclusive=is_exclusive, arguments=arguments)
        channel.queue_bind(name, "events", "key")
        amqp.Consumer(channel, name, exclusive=is_exclusive, consumer_tag=name)
    for _ in range(4):
        channel.basic_publish("events", "key", b"hello", pika.BasicProperties(delivery_mode=2, timestamp=1))

    # RabbitMQ collects its statistics every five seconds.
    def has_statistics():
        queues = api.get("queues", "v")
        is_counted = all(queue.get("messages") == 4 and "message_stats" in queue for queue in queues)
        return is_counted and any("recv_oct" in one for one in api.get("connections"))

    wait_until(has_statistics, "the statistics are complete", 60, 0.5)


@pytest.fixture(scope="module")
def apis(tmp_path_factory):
    """The management APIs of RobustMQ and of RabbitMQ."""
    with contextlib.ExitStack() as stack:
        rabbitmq = stack.enter_context(RabbitMQ(tmp_path_factory.mktemp("rabbitmq")))
        rabbitmq.api.put("users", "admin", password=ADMIN_PASSWORD, tags="administrator")
        server = stack.enter_context(contextlib.closing(start_with_admin(tmp_path_factory.mktemp("server"))))
        ours = Management.of(server, "admin", ADMIN_PASSWORD)
        theirs = Management(rabbitmq.api.address, "admin", ADMIN_PASSWORD)
        prepare(stack, ours, server.address("amqp"))
        prepare(stack, theirs, rabbitmq.amqp)
        yield ours, theirs


def read(api, route):
    names = {kind: quote(api.get(kind)[0]["name"], safe="") for kind in ("nodes", "connections", "channels")}
    port = next(one["port"] for one in api.get("overview")["listeners"] if one["protocol"] == "amqp")
    return api.request("GET", route.format(port=port, **names))


def fields(value, path=()):
    """Yields the path and the JSON type of each field that has a value."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, path)
    elif isinstance(value, dict):
        for name, inner in value.items():
            if inner is not None:
                yield (*path, name), "int" if isinstance(inner, float) else type(inner).__name__
            if name not in OPAQUE:
                yield from fields(inner, (*path, name))


def documented_as_missing(resources):
    manual = (ROOT / "docs/reference/protocols/amqp.md").read_text()
    table = manual.split("### Missing fields")[1].split("\n#")[0]
    rows = re.findall(r"^\| (.+?) \| (.+?) \|", table, re.MULTILINE)
    selected = [names for resource, names in rows if resource in ("All", *resources.split(", "))]
    return re.findall(r"`(.+?)`", " ".join(selected))


@pytest.mark.parametrize(("resources", "route"), [(key, route) for key in ROUTES for route in ROUTES[key].split()])
def test_route_has_the_fields_of_rabbitmq(apis, resources, route):
    (our_status, ours), (their_status, theirs) = (read(api, route) for api in apis)
    assert our_status == their_status
    if route == "global-parameters":
        theirs = [one for one in theirs if one["value"]]

    patterns = documented_as_missing(resources)
    missing = set(fields(theirs)) - set(fields(ours))
    assert not sorted(field for field in missing if not any(fnmatch.filter(field[0], one) for one in patterns))


def test_messages_have_the_fields_of_rabbitmq(apis):
    def run(api):
        api.put("vhosts", "messages")
        api.put("permissions", "messages", "admin", **ALL)
        api.put("queues", "messages", "q", durable=True)
        message = {"routing_key": "q", "payload": "x", "payload_encoding": "string", "properties": {"type": "t"}}
        published = api.post("exchanges", "messages", "amq.default", "publish", **message)
        got = api.post("queues", "messages", "q", "get", count=1, ackmode="ack_requeue_false", encoding="auto")
        api.delete("vhosts", "messages")
        return published, got

    assert run(apis[0]) == run(apis[1])


@pytest.mark.parametrize(
    ("route", "names"),
    [
        ("overview", "disable_stats default_queue_type"),
        ("queues/v/quorum", "delivery_limit message_bytes message_bytes_unacknowledged messages_persistent"),
        ("queues/v/unlimited", "delivery_limit policy effective_policy_definition"),
        ("queues/v/classic", "single_active_consumer_tag exclusive_consumer_tag"),
        ("queues/v/exclusive", "single_active_consumer_tag exclusive_consumer_tag"),
        ("connections/{connections}", "client_properties frame_max channel_max auth_mechanism"),
        ("users/admin", "limits"),
    ],
)
def test_fields_have_the_values_of_rabbitmq(apis, route, names):
    ours, theirs = ([read(api, route)[1][name] for name in names.split()] for api in apis)
    assert ours == theirs


def test_required_feature_flags_are_enabled(apis):
    ours, theirs = (api.get("feature-flags") for api in apis)
    required = {flag["name"] for flag in theirs if flag["stability"] == "required"}
    assert "stream_queue" in required
    assert required <= {flag["name"] for flag in ours if flag["state"] == "enabled"}


def test_policymaker_lifts_the_delivery_limit_as_nservicebus_does(apis):
    for admin in apis:
        admin.put("users", "endpoint", password=ADMIN_PASSWORD, tags="policymaker")
        admin.put("permissions", "/", "endpoint", **ALL)
        api = Management(admin.address, "endpoint", ADMIN_PASSWORD)
        assert api.get("overview")["disable_stats"] is False

        def has_limit(limit, api=api):
            return api.get("queues", "/", "Sales").get("delivery_limit") == limit

        api.put("queues", "/", "Sales", durable=True, arguments={"x-queue-type": "quorum"})
        wait_until(lambda: has_limit(20), "the default limit is shown", 60, 0.5)
        policy = {"pattern": "^Sales$", "apply-to": "quorum_queues", "definition": {"delivery-limit": -1}}
        api.put("policies", "/", "nsb.Sales.delivery-limit", **policy)
        wait_until(lambda: has_limit("unlimited"), "the limit is lifted", 60, 0.5)
