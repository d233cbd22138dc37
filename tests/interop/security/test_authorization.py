"""The authorization matrix: each MQTT, Kafka, NATS and AMQP operation, with grants that allow it and ones that do not.

Expected results come from an independent model of the grants. Each client stays connected while its grants change,
so every cell also tests that a permission change applies to open connections.
"""

import re
import secrets

import pytest

from harness import amqp
from harness.api import Api
from harness.probes import AmqpProbe, KafkaProbe, MqttProbe, NatsProbe, set_password
from harness.servers import ADMIN_PASSWORD, start_with_admin

pytestmark = pytest.mark.on_shards

USER = "ada"
# The resource kinds, and the separator in their names.
KINDS = {
    "subject": "/",
    "stream": ".",
    "queue": ".",
    "exchange": ".",
    "group": ".",
    "admin": ".",
}


def covers(pattern, name, separator):
    """Returns True if a grant pattern covers a name, or every subject that an MQTT filter matches."""
    one = f"[^{re.escape(separator)}]*"
    parts = re.split(r"(\*\*|\*)", pattern)
    words = {"**": ".*", "*": one}
    text = "".join(words.get(part, re.escape(part)) for part in parts)
    # A pattern that ends in a separator and ** also covers the parent name.
    below = re.escape(separator) + ".*"
    if text.endswith(below):
        text = text.removesuffix(below) + f"({below})?"
    # No pattern mentions these sample tokens, so a pattern that covers them covers any token.
    samples = [name.replace("+", word).replace("#", rest) for word in ("x", "zz") for rest in ("x", "zz/y")]
    samples += [name.removesuffix("/#")] if name.endswith("/#") else []
    return all(re.fullmatch(text, sample) for sample in samples)


def is_allowed(grants, needs):
    """Returns True if each required permission is allowed by some grant and denied by none."""

    def matches(effect, need):
        action, kind, name = need
        for grant in grants:
            grant_effect, actions, grant_kind, pattern = grant.split(" ", 3)
            if (grant_effect, grant_kind) == (effect, kind) and (actions == "all" or action in actions.split(",")):
                if covers(pattern, name, KINDS[kind]):
                    return True
        return False

    return all(matches("allow", need) and not matches("deny", need) for need in needs)


def grant_lists(needs):
    """Yields grant lists for the required permissions: exact, too broad, on another resource, incomplete and denied."""
    exact = [" ".join(need) for need in needs]
    exact = [text.replace("/#", "/**").replace("+", "*") for text in exact]
    wide = [f"{action} {kind} **" for action, kind, _ in needs]
    kinds = [f"all {kind} **" for _, kind, _ in needs]
    elsewhere = [f"{action} {kind} elsewhere" for action, kind, _ in needs]

    def allow(texts):
        return [f"allow {text}" for text in texts]

    yield []
    for grants in (exact, wide, kinds, elsewhere):
        yield allow(grants)
    for at, permission in enumerate(exact):
        yield allow(exact[:at] + exact[at + 1 :])
        yield allow(exact) + [f"deny {permission}"]
        yield [f"deny {permission}"] + allow(kinds)
        yield allow(kinds) + [f"deny {elsewhere[at]}"]
        yield allow(kinds) + [f"deny {kinds[at]}"]


def subject(action, name):
    return [(action, "subject", name)]


MQTT = {
    "publish": (subject("publish", "s/x"), lambda c: c.publish("s/x")),
    "subscribe": (subject("consume", "s/x"), lambda c: c.subscribe("s/x")),
    "subscribe +": (subject("consume", "s/+"), lambda c: c.subscribe("s/+")),
    "subscribe #": (subject("consume", "s/#"), lambda c: c.subscribe("s/#")),
    "subscribe shared": (subject("consume", "s/x"), lambda c: c.subscribe("$share/g/s/x")),
    "replay": (subject("consume", "o/#"), lambda c: c.subscribe("$stream/o/o/#")),
}
NATS = {
    "publish": (subject("publish", "s/x"), lambda c: c.publish("s.x")),
    "subscribe": (subject("consume", "s/x"), lambda c: c.subscribe("s.x")),
    "subscribe *": (subject("consume", "s/+"), lambda c: c.subscribe("s.*")),
    "subscribe in a queue group": (subject("consume", "s/x"), lambda c: c.subscribe("s.x workers")),
}
KAFKA = {
    "Produce": ([("publish", "stream", "st.a")], lambda c: c.produce("st.a")),
    "Fetch": ([("consume", "stream", "st.a")], lambda c: c.fetch("st.a")),
    "Produce to a captured subject": (subject("publish", "c/x"), lambda c: c.produce("alias")),
    "Fetch from captured subjects": (subject("consume", "o/#"), lambda c: c.fetch("o")),
    "ListOffsets": ([("describe", "stream", "st.a")], lambda c: c.list_offsets("st.a")),
    "CreateTopics": ([("create", "stream", "st.b")], lambda c: c.create_topic("st.b")),
    "DeleteTopics": ([("delete", "stream", "st.c")], lambda c: c.delete_topic("st.c")),
    "DeleteRecords": ([("purge", "stream", "st.a")], lambda c: c.delete_records("st.a")),
    "IncrementalAlterConfigs": ([("alter", "stream", "st.a")], lambda c: c.alter_configs("st.a")),
    "DescribeGroups": ([("describe", "group", "gr.a")], lambda c: c.describe_group("gr.a")),
    "Heartbeat": ([("consume", "group", "gr.a")], lambda c: c.heartbeat("gr.a")),
    "DeleteGroups": ([("delete", "group", "gr.a")], lambda c: c.delete_group("gr.a")),
    "DescribeAcls": ([("describe", "admin", "users")], lambda c: c.list_acls()),
}


def checked(act):
    return lambda client: client.allowed(act)


def publish(exchange, key, confirm=True):
    def act(channel):
        if confirm:
            channel.confirm_delivery()
        channel.basic_publish(exchange, key, b"x")

    return checked(act)


AMQP = {
    "publish to the shared exchange": (subject("publish", "s/x"), publish("amq.topic", "s.x")),
    "publish to an exchange": ([("publish", "exchange", "sp.a")], publish("sp.a", "s.x")),
    "publish to a queue": ([("publish", "queue", "qu.a")], publish("", "qu.a")),
    "queue.declare": ([("create", "queue", "qu.b")], checked(lambda c: c.queue_declare("qu.b", auto_delete=True))),
    "queue.delete": ([("delete", "queue", "qu.c")], checked(lambda c: c.queue_delete("qu.c"))),
    "queue.purge": ([("purge", "queue", "qu.a")], checked(lambda c: c.queue_purge("qu.a"))),
    "queue.bind": (
        [("publish", "queue", "qu.a"), ("consume", "subject", "s/x")],
        checked(lambda c: c.queue_bind("qu.a", "amq.topic", "s.x")),
    ),
    "basic.get": ([("consume", "queue", "qu.a")], checked(lambda c: c.basic_get("qu.a", auto_ack=True))),
    "basic.consume": ([("consume", "queue", "qu.a")], checked(lambda c: c.basic_consume("qu.a", lambda *_: None))),
    "exchange.declare": ([("create", "exchange", "sp.b")], checked(lambda c: c.exchange_declare("sp.b", "topic"))),
    "exchange.delete": ([("delete", "exchange", "sp.c")], checked(lambda c: c.exchange_delete("sp.c"))),
}

# Streams and their filters. Permissions on the captured subjects also give access to these streams.
STREAMS = {"o": "o/#", "alias": "c/x"}

# Recreates the resources that an operation deletes.
PREPARE = {"DeleteTopics": lambda root: root.create_topic("st.c", False)}

MATRIX = {"mqtt": (MqttProbe, MQTT), "nats": (NatsProbe, NATS), "kafka": (KafkaProbe, KAFKA), "amqp": (AmqpProbe, AMQP)}


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """A server with an administrator, the test user and the resources of the matrix."""
    directory = tmp_path_factory.mktemp("authorization")
    password = ADMIN_PASSWORD
    server = start_with_admin(directory)
    server.admin = Api(server, "admin", password)
    connection = amqp.connect(server.address("amqp"), "admin", password)
    channel = connection.channel()
    channel.queue_declare("qu.a")
    channel.exchange_declare("sp.a", "topic")
    connection.close()
    server.root = KafkaProbe(server.address("kafka"), "admin", password)
    assert server.root.create_topic("st.a", False)
    for name, captured in STREAMS.items():
        status, body = server.admin.request("PUT", f"streams/{name}", {"filters": [captured]})
        assert status == 201, body
    server.secret = secrets.token_hex(8)
    set_grants(server, [])
    set_password(server, password, USER, server.secret)
    yield server
    server.close()


def set_grants(server, grants):
    status, body = server.admin.request("PUT", f"users/{USER}", {"grants": grants})
    assert status < 300, body


@pytest.mark.parametrize("protocol", MATRIX)
def test_operations_succeed_exactly_when_granted(broker, protocol):
    probe, operations = MATRIX[protocol]
    client = probe(broker.address(protocol), USER, broker.secret)
    wrong, cells, outcomes = [], 0, set()
    for operation, (needs, act) in operations.items():
        for grants in grant_lists(needs):
            if operation in PREPARE:
                PREPARE[operation](broker.root)
            set_grants(broker, grants)
            expected, actual = is_allowed(grants, needs), act(client)
            cells += 1
            outcomes.add(actual)
            if actual != expected:
                wrong.append(f"{operation} with {grants}: {'allowed' if actual else 'denied'}")
    assert not wrong, f"{len(wrong)} of {cells} cells:\n" + "\n".join(wrong)
    assert outcomes == {True, False} and cells >= 40, cells


def test_subject_deny_blocks_reading_whole_stream(broker):
    kafka = KafkaProbe(broker.address("kafka"), USER, broker.secret)
    api = Api(broker, USER, broker.secret)
    reads = {
        "Fetch": kafka.fetch,
        "records": lambda stream: api.request("GET", f"streams/{stream}/records")[0] != 403,
    }
    everything = "allow consume subject **"
    for grants, readable in (
        ([everything], {"o", "alias", "_default"}),
        ([everything, "deny consume subject o/secret/**"], {"alias"}),
        ([everything, "deny consume subject c/x"], {"o"}),
        (["allow consume subject o"], set()),
        (["allow consume stream o", "deny consume subject o/secret/**"], set()),
        (["allow consume stream o", "deny consume subject other/**"], {"o"}),
    ):
        set_grants(broker, grants)
        for method, read in reads.items():
            assert {stream for stream in ("o", "alias", "_default") if read(stream)} == readable, (method, grants)


def test_denials_are_audited(broker):
    set_grants(broker, [])
    assert not MqttProbe(broker.address("mqtt"), USER, broker.secret).publish("audited/x")
    events = broker.admin.all("audit")
    assert any(event["action"] == "publish subject audited/x" and event["user"] == USER for event in events)
