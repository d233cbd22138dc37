"""Virtual hosts, their permissions, policies, RabbitMQ's management API and the AMQP connector."""

import base64
import hashlib
import json
import re
import socket

import pika
import pytest

from harness import amqp, mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.management import Management
from harness.server import Server, reserve_port, run_cli
from harness.tasks import payloads, send, stream, table, wait_for_status
from harness.waiting import wait_until

pytestmark = pytest.mark.on_cluster

PASSWORD = "correct horse battery"
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
STREAM = {"x-queue-type": "stream"}


def salted(password):
    """Returns a password hash in RabbitMQ's format."""
    return base64.b64encode(b"salt" + hashlib.sha256(b"salt" + password.encode()).digest()).decode()


def add_user(api, name, tags=""):
    api.put("users", name, password_hash=salted("secret"), tags=tags)


@pytest.fixture
def server(configured):
    return configured("", workers=2)


@pytest.fixture
def guest(server):
    return Management.of(server)


@pytest.fixture
def admin(server):
    assert Api(server).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] < 300
    return Management.of(server, "admin", PASSWORD)


def connect(server, user, vhost):
    return amqp.connect(server.address("amqp"), user, "secret", vhost)


def is_allowed(connection, action):
    channel = connection.channel()
    channel.confirm_delivery()
    try:
        action(channel)
    except pika.exceptions.ChannelClosedByBroker as error:
        assert error.reply_code == 403, error
        return False
    return True


def publish(api, queue, *bodies, vhost="/", exchange="amq.default"):
    for body in bodies:
        fields = {"routing_key": queue, "payload": body, "payload_encoding": "string"}
        assert api.post("exchanges", vhost, exchange, "publish", properties={"delivery_mode": 2}, **fields)["routed"]


def take(api, queue, vhost="/", ackmode="ack_requeue_false"):
    return [
        it["payload"] for it in api.post("queues", vhost, queue, "get", count=100, ackmode=ackmode, encoding="auto")
    ]


def test_one_user_has_different_permissions_in_each_virtual_host(server, admin):
    add_user(admin, "ada")
    for vhost in ("/prod", "my.app ü%", "other"):
        admin.put("vhosts", vhost)
        admin.put("queues", vhost, "jobs")
        admin.put("exchanges", vhost, "logs", type="fanout")
    admin.put("permissions", "/prod", "ada", configure="", write="^jobs$", read="^(jobs|logs)$")
    admin.put("permissions", "my.app ü%", "ada", configure="^(?!jobs)", write=r"^amq\.default$|log", read="")
    actions = {
        "declare": lambda channel: channel.queue_declare("new"),
        "delete": lambda channel: channel.queue_delete("jobs2"),
        "bind": lambda channel: channel.queue_bind("jobs", "logs"),
        "send": lambda channel: channel.basic_publish("", "jobs", b""),
        "log": lambda channel: channel.basic_publish("logs", "", b""),
        "topic": lambda channel: channel.basic_publish("amq.topic", "a", b""),
        "get": lambda channel: channel.basic_get("jobs"),
        "purge": lambda channel: channel.queue_purge("jobs"),
    }

    def allowed(connection):
        return {name for name, action in actions.items() if is_allowed(connection, action)}

    with connect(server, "ada", "/prod") as prod, connect(server, "ada", "my.app ü%") as app:
        assert allowed(prod) == {"bind", "get", "purge"}
        assert allowed(app) == {"declare", "send", "log"}
        admin.put("permissions", "/prod", "ada", **ALL)
        assert allowed(prod) == set(actions), "a change applies to open connections"
        admin.delete("permissions", "/prod", "ada")
        assert allowed(prod) == set()
    for vhost in ("/", "/prod", "other", "missing"):
        with pytest.raises(pika.exceptions.ProbableAccessDeniedError, match="530"):
            connect(server, "ada", vhost)
    ada = Management.of(server, "ada", "secret")
    assert [vhost["name"] for vhost in ada.get("vhosts")] == ["my.app ü%"]
    for method, path in [("GET", "queues/other"), ("GET", "users"), ("PUT", "vhosts/x"), ("GET", "connections")]:
        assert ada.request(method, path)[0] == 401, path
    assert ada.get("overview")["object_totals"]["queues"] == 2
    admin.delete("vhosts", "my.app ü%")
    assert admin.get("permissions") == [], "a later virtual host of that name does not inherit permissions"


def test_topic_permissions_restrict_routing_keys_and_binding_keys(server, admin):
    add_user(admin, "ada")
    admin.put("permissions", "/", "ada", **ALL)
    admin.put("queues", "/", "q")
    for exchange in ("events", "free"):
        admin.put("exchanges", "/", exchange, type="topic")
    rules = {"write": r"^{username}\.", "read": r"^public\."}
    for exchange in ("amq.topic", "events"):
        admin.put("topic-permissions", "/", "ada", exchange=exchange, **rules)
    assert admin.get("topic-permissions")[1] == {"user": "ada", "vhost": "/", "exchange": "events"} | rules
    with connect(server, "ada", "/") as ada:

        def allowed(exchange, key):
            sends = is_allowed(ada, lambda channel: channel.basic_publish(exchange, key, b""))
            return sends, is_allowed(ada, lambda channel: channel.queue_bind("q", exchange, key))

        for exchange in ("amq.topic", "events"):
            outcomes = [allowed(exchange, key) for key in ("ada.x", "public.#", "#")]
            assert outcomes == [(True, False), (False, True), (False, False)], exchange
        assert allowed("free", "#") == (True, True)
        copied = pika.BasicProperties(headers={"CC": ["other"]})
        assert not is_allowed(ada, lambda channel: channel.basic_publish("events", "ada.x", b"", copied))
        reader = mqtt.Client(server.address("mqtt"))
        reader.paho.username_pw_set("ada", "secret")
        with reader.connect():
            reader.subscribe("#")
            for subject in ("secret/a", "public/a"):
                assert Api(server, "admin", PASSWORD).request("POST", "messages", {"subject": subject})[0] == 200
            assert reader.next().topic == "public/a", "the permission applies to other protocols too"
        admin.delete("topic-permissions", "/", "ada")
        assert allowed("events", "#") == allowed("amq.topic", "#") == (True, True)


def test_policies_apply_to_existing_queues_and_survive_a_restart(server, guest):
    for name, arguments in [("jobs.a", {}), ("jobs.b", {"x-max-length": 1}), ("dead", {})]:
        guest.put("queues", "/", name, arguments=arguments)
    publish(guest, "jobs.a", *"12345")
    definition = {"max-length": 3, "dead-letter-exchange": "", "dead-letter-routing-key": "dead"}
    guest.put("policies", "/", "low", pattern="^jobs", definition={"max-length": 0})
    wait_until(lambda: guest.get("queues", "/", "jobs.a")["messages"] == 0, "the limit is enforced")
    guest.put("policies", "/", "short", pattern="^jobs", definition=definition, priority=1)
    publish(guest, "jobs.a", *"12345")
    publish(guest, "jobs.b", *"ab")
    guest.put("operator-policies", "/", "cap", pattern=r"\.a$", definition={"max-length": 2})
    wait_until(lambda: guest.get("queues", "/", "dead")["messages"] == 4, "the dropped messages are dead letters")
    assert take(guest, "dead") == ["1", "2", "a", "3"]

    server.kill_and_restart()
    guest = Management.of(server)
    queue = guest.get("queues", "/", "jobs.a")
    assert (queue["policy"], queue["operator_policy"]) == ("short", "cap")
    assert queue["effective_policy_definition"] == definition | {"max-length": 2}
    with amqp.connect(server.address("amqp")) as connection:
        connection.channel().queue_declare("jobs.a", durable=True)
        connection.channel().queue_declare("jobs.new")
    for name, expected in [("jobs.a", "89"), ("jobs.new", "789")]:
        publish(guest, name, *"6789")
        assert take(guest, name) == list(expected)

    guest.delete("operator-policies", "/", "cap")
    guest.delete("policies", "/", "short")
    guest.delete("policies", "/", "low")
    publish(guest, "jobs.a", *"12345")
    assert take(guest, "jobs.a") == list("12345")
    guest.put("policies", "/", "ttl", pattern="", definition={"message-ttl": 1}, **{"apply-to": "classic_queues"})
    publish(guest, "jobs.a", "x")
    wait_until(lambda: guest.get("queues", "/", "jobs.a")["messages"] == 0, "the message has expired")
    guest.put("operator-policies", "/", "idle", pattern="new", definition={"expires": 50})
    wait_until(lambda: guest.request("GET", "queues/%2F/jobs.new")[0] == 404, "the queue has expired")
    for wrong in ({"ha-mode": "all"}, {"max-length": "x"}, {"overflow": "x"}, {"max-length": [1]}):
        assert guest.request("PUT", "policies/%2F/p", {"pattern": "", "definition": wrong})[0] == 400, wrong


def test_policies_set_alternate_exchanges_and_the_retention_of_streams(server, guest):
    guest.put("exchanges", "/", "old", type="direct")
    guest.put("queues", "/", "rest")
    guest.put("queues", "/", "log", arguments={"x-queue-type": "stream"})
    guest.post("bindings", "/", "e", "amq.fanout", "q", "rest")
    definition = {"alternate-exchange": "amq.fanout", "max-age": "1h", "max-length": 1}
    guest.put("policies", "/", "p", pattern="^(old|new|log)", definition=definition)
    guest.put("exchanges", "/", "new", type="direct")
    guest.put("queues", "/", "log2", arguments={"x-queue-type": "stream"})
    for is_restarted in (False, True):
        if is_restarted:
            server.kill_and_restart()
            guest = Management.of(server)
        for exchange in ("old", "new"):
            publish(guest, "unbound", exchange, exchange=exchange)
        assert take(guest, "rest", ackmode="ack_requeue_true") == ["old", "new"] * (1 + is_restarted)
        for name in ("log", "log2"):
            assert Api(server).get(f"streams/{name}")["settings"]["max_age_ms"] == 3_600_000
    publish(guest, "log", "a", "b")
    wait_until(lambda: guest.get("queues", "/", "log")["messages"] == 2, "the stream has both messages")
    guest.delete("policies", "/", "p")
    assert guest.post("exchanges", "/", "old", "publish", routing_key="", payload="") == {"routed": False}
    assert Api(server).get("streams/log")["settings"].get("max_age_ms") is None


def test_policymaker_changes_only_policies_of_own_virtual_hosts(server, admin):
    add_user(admin, "pam", "policymaker")
    add_user(admin, "mo", ["monitoring"])
    for vhost in ("own", "other"):
        admin.put("vhosts", vhost)
    admin.put("permissions", "own", "pam", **ALL)
    pam, mo = Management.of(server, "pam", "secret"), Management.of(server, "mo", "secret")
    body = {"pattern": ".*", "definition": {"max-length": 1}}
    paths = ["policies/own/p", "operator-policies/own/p", "policies/other/p", "policies/%2F/p"]
    assert [pam.request("PUT", path, body)[0] for path in paths] == [201, 401, 401, 401]
    assert Api(server, "pam", "secret").request("PUT", "policies/user/p", body)[0] == 403
    admin.put("queues", "other", "q")
    assert [queue["name"] for queue in mo.get("queues")] == ["q"] and mo.get("connections") == []
    assert mo.get("whoami")["tags"] == ["monitoring"]
    assert mo.request("PUT", paths[0], body)[0] == mo.request("DELETE", "queues/other/q")[0] == 401


def test_accepted_arguments_are_reported_unchanged_after_a_restart(server, guest):
    arguments = {"x-queue-mode": "lazy", "x-max-length": 9, "hash-header": 1, "own": {"list": [True, None, "1", 2**40]}}
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        # A later declaration without the arguments that are only stored succeeds, and changes nothing.
        for given in (arguments, {"x-max-length": 9}):
            channel.queue_declare("amqp", durable=True, arguments=given)
            channel.exchange_declare("amqp", "direct", durable=True, arguments=given)
        channel.queue_bind("amqp", "amqp", arguments=arguments)
    guest.put("queues", "/", "http", arguments=arguments)
    guest.put("exchanges", "/", "http", type="headers", arguments=arguments)
    guest.post("bindings", "/", "e", "http", "q", "http", arguments=arguments)
    item = {"name": "file", "arguments": arguments}
    binding = item | {"source": "file", "destination": "file", "destination_type": "queue"}
    queue, exchange = item | {"type": "classic"}, item | {"type": "topic"}
    guest.post("definitions", queues=[queue], exchanges=[exchange], bindings=[binding])
    server.stop()
    server.start()
    exported = Management.of(server).get("definitions")
    for section in ("queues", "exchanges", "bindings"):
        assert [it["arguments"] for it in exported[section]] == [arguments] * 3, section


def test_arguments_are_limited_per_object_and_per_page(server, guest):
    def declare(name, value):
        body = {"type": "direct", "routing_key": name, "arguments": {"own": value}}
        puts = [guest.request("PUT", (kind, "/", name), body)[0] for kind in ("queues", "exchanges")]
        return [*puts, guest.request("POST", "bindings/%2F/e/0/q/0", body)[0]]

    assert [declare(str(number), "a" * 16_000) for number in range(20)] == [[201] * 3] * 20
    assert declare("long", "a" * 16_384) == declare("many", [0] * 128) == [400] * 3
    for kind in ("queues", "exchanges", "bindings"):
        assert len(Api(server).request("GET", kind)[1]["items"]) == 17, kind
        assert sum("own" in it["arguments"] for it in guest.get(kind)) == 20, kind


def test_topology_and_messages_round_trip(guest):
    arguments = {"x-queue-type": "quorum", "x-max-length": 9}
    assert [guest.request("PUT", "queues/%2F/a%2Fq", {"arguments": arguments})[0] for _ in "12"] == [201, 204]
    status, error = guest.request("PUT", "queues/%2F/a%2Fq", {})
    assert status == 400 and error["reason"].startswith("inequivalent arg")
    guest.put("exchanges", "/", "by-header", type="headers")
    match = {"x-match": "any", "n": 1, "kind": "a"}
    guest.post("bindings", "/", "e", "by-header", "q", "a/q", arguments=match)
    guest.post("bindings", "/", "e", "amq.topic", "q", "a/q", routing_key="#")
    bindings = guest.get("queues", "/", "a/q", "bindings")
    expected = [("", "a/q", {}), ("amq.topic", "#", {}), ("by-header", "", match)]
    assert [(it["source"], it["routing_key"], it["arguments"]) for it in bindings] == expected

    properties = {"headers": {"n": 1, "list": [True, None]}, "priority": 3, "app_id": "x", "timestamp": 5}
    body = base64.b64encode(b"\xff" * 200_000).decode()
    message = {"routing_key": "k", "payload": body, "payload_encoding": "base64"}
    for given, routed in [(properties, True), ({}, False)]:
        assert guest.post("exchanges", "/", "by-header", "publish", properties=given, **message) == {"routed": routed}
    [got] = guest.post("queues", "/", "a/q", "get", count=5, ackmode="ack_requeue_true", encoding="auto")
    assert (got["payload"], got["payload_bytes"], got["exchange"]) == (body, 200_000, "by-header")
    assert got["properties"]["headers"]["list"] == [True, None] and got["properties"]["app_id"] == "x"
    page = guest.call("GET", "queues?page=1&name=A/&columns=messages,arguments,type")
    assert page["items"] == [{"messages": 1, "arguments": arguments, "type": "quorum"}]
    assert guest.request("DELETE", "queues/%2F/a%2Fq?if-empty=true")[0] == 400

    for binding in bindings[1:]:
        guest.delete("bindings", "/", "e", binding["source"], "q", "a/q", binding["properties_key"])
    assert len(guest.get("bindings")) == 1
    guest.delete("queues", "/", "a/q", "contents")
    guest.call("DELETE", "queues/%2F/a%2Fq?if-empty=true")
    guest.delete("exchanges", "/", "by-header")
    for path in ("queues/%2F/a%2Fq", "exchanges/%2F/by-header", "queues/missing", "bindings/%2F/e/a/q/b/c"):
        assert guest.request("GET", path)[0] == 404, path


def test_connections_channels_and_consumers_are_listed_and_closed(server, guest):
    connection = amqp.connect(server.address("amqp"), client_properties={"connection_name": "worker"})
    channel = connection.channel(7)
    channel.queue_declare("own", exclusive=True)
    channel.basic_qos(prefetch_count=5)
    channel.basic_consume("own", lambda *_: None, consumer_tag="tag")
    publish(guest, "own", "x")
    wait_until(lambda: guest.get("channels")[0]["messages_unacknowledged"] == 1, "the message is delivered")
    [listed], [consumer] = guest.get("connections"), guest.get("queues", "/", "own")["consumer_details"]
    assert (listed["client_properties"]["connection_name"], listed["user"], listed["channels"]) == (
        "worker",
        "guest",
        1,
    )
    assert (consumer["consumer_tag"], consumer["prefetch_count"], consumer["channel_details"]["number"]) == (
        "tag",
        5,
        7,
    )
    overview = guest.get("overview")
    assert overview["object_totals"]["consumers"] == overview["queue_totals"]["messages_unacknowledged"] == 1
    assert all(node["running"] for node in guest.get("nodes"))
    checks = ["alarms", "virtual-hosts", "protocol-listener/amqp", "port-listener/1"]
    assert [guest.request("GET", f"health/checks/{check}")[0] for check in checks] == [200, 200, 200, 503]
    guest.delete("connections", listed["name"])
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
        connection.sleep(10)


def test_guest_is_rejected_once_a_user_exists(guest, admin):
    assert guest.request("GET", "overview")[0] == 401


@pytest.mark.single_node("the command-line tests use one address")
def test_definitions_import_reports_what_it_leaves_out(server, admin, tmp_path):
    definitions = {
        "vhosts": [{"name": "/prod", "metadata": {"default_queue_type": "quorum"}}],
        "users": [
            {"name": "guest", "password_hash": salted("guest"), "tags": ["administrator"]},
            {"name": "admin", "password_hash": salted("other"), "tags": []},
            {"name": "ada", "password_hash": salted("secret"), "tags": ["admin"], "limits": {"max-channels": 1}},
        ],
        "permissions": [{"user": "ada", "vhost": "/prod"} | ALL],
        "policies": [
            {"vhost": "/prod", "name": "ha", "pattern": "", "definition": {"ha-mode": "all", "max-length": 1}}
        ],
        "queues": [{"vhost": "/prod", "name": f"q{number}"} for number in range(101)],
        "exchanges": [{"vhost": "/prod", "name": "odd", "type": "x-odd"}, {"name": "fine", "type": "topic"}],
        "parameters": [{"vhost": "/prod", "component": "shovel", "name": "old", "value": {}}],
    }
    (tmp_path / "definitions.json").write_text(json.dumps(definitions))
    ctl = Ctl(tmp_path, server)
    ctl.run("login", "admin", "--password-stdin", text=PASSWORD)
    report = ctl.run("definitions", "import", tmp_path / "definitions.json", code=3)
    for expected in ("queues 101", "default password", "who imports", "max-channels", "ha-mode", "x-odd", "shovel"):
        assert expected in report, report
    assert [(user["name"], user["tags"]) for user in admin.get("users")] == [
        ("ada", ["admin"]),
        ("admin", ["administrator"]),
    ]
    assert Management.of(server, "ada", "secret").request("GET", "users")[0] == 401, "a tag is not a role"
    connect(server, "ada", "/prod").close()

    ctl.run("--in", "/prod", "policy", "set", "cap", "^q1$", "max-length=0", "--operator")
    assert [it["id"] for it in ctl.json("--in", "/prod", "policy", "list")] == ["operator/cap", "user/ha"]
    exported = json.loads(ctl.run("definitions", "export"))
    admin.delete("vhosts", "/prod")
    assert admin.request("POST", "definitions", exported)[1]["failed"] == []
    assert admin.get("definitions") == exported and len(exported["queues"]) == 101


@pytest.mark.single_node("it configures a fixed port")
def test_management_port_is_optional_only_by_default(tmp_path):
    host = "127.0.156.72"
    sections = {"http": [f'listen = ["{host}:{reserve_port()}"]']}
    server_class = type("OwnHost", (Server,), {"host": host})
    with socket.create_server((host, 15672)):
        server = server_class(tmp_path, sections=sections)
        server.stop()
        assert "set http.management_port" in server.log()
        failed = run_cli("start", "--config", server.config, "--set", "http.management_port=15672", cwd=tmp_path)
        assert failed.returncode != 0 and "http.management_port" in failed.stderr
    try:
        server.start()
        assert Management((host, 15672)).get("overview")["product_name"] == "RobustMQ"
    finally:
        server.close()


def test_connector_moves_a_queue_and_publishes_to_an_exchange(configured):
    remote = configured("")
    old, url = Management.of(remote), "amqp://{}:{}/%2F".format(*remote.address("amqp"))
    for queue in ("jobs", "events", "copies"):
        old.put("queues", "/", queue)
    old.post("bindings", "/", "e", "amq.topic", "q", "events", routing_key="in.#")
    old.post("bindings", "/", "e", "amq.direct", "q", "copies", routing_key="out.a")
    publish(old, "jobs", *map(str, range(10)), "x" * 300_000)
    publish(old, "in.a.b", "event", exchange="amq.topic")
    server = configured(
        stream("in")
        + stream("out")
        + table("connector", name="drain", type="source", url=url, from_="jobs", queue="jobs", batch_size=4)
        + table("connector", name="events", type="source", url=url, from_="events")
        + table("connector", name="sink", type="sink", url=url, from_="out/#", exchange="amq.direct")
    )
    wait_until(lambda: "does not exist" in str(Api(server).get("connectors/drain")), "the source reports the queue")
    Management.of(server).put("queues", "/", "jobs")
    wait_for_status(server, "connectors/drain", sent=11)
    assert take(Management.of(server), "jobs") == [*map(str, range(10)), "x" * 300_000]
    wait_until(lambda: old.get("queues", "/", "jobs")["messages"] == 0, "the messages are acknowledged")
    wait_for_status(server, "connectors/events", sent=1)
    assert payloads(server, "in") == ["event"]
    send(server, [("out/a", number) for number in range(5)])
    wait_for_status(server, "connectors/sink", sent=5)
    assert take(old, "copies") == list("01234")


def test_stream_queue_is_not_connected_to_the_key_of_its_name(server, admin):
    admin.put("queues", "/", "audit", arguments=STREAM)
    with amqp.connect(server.address("amqp"), "admin", PASSWORD) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        device = mqtt.Client(server.address("mqtt"))
        device.paho.username_pw_set("admin", PASSWORD)
        with device.connect():
            device.subscribe("#")
            channel.basic_publish("", "audit", b"private")
            channel.basic_publish("amq.topic", "audit", b"public")
            assert device.next().payload == b"public"
        assert channel.queue_declare("audit", passive=True).method.message_count == 1


def test_monitoring_does_not_extend_a_policymaker_to_other_virtual_hosts(server, admin):
    add_user(admin, "pam", "monitoring,policymaker")
    for vhost in ("own", "other"):
        admin.put("vhosts", vhost)
    admin.put("permissions", "own", "pam", **ALL)
    pam, body = Management.of(server, "pam", "secret"), {"pattern": ".*", "definition": {"max-length": 0}}
    assert [pam.request("PUT", ("policies", it, "p"), body)[0] for it in ("own", "other", "/")] == [201, 401, 401]
    assert pam.get("policies", "other") == []


def test_stream_queue_with_messages_is_not_deleted_if_empty(guest):
    for name in ("empty", "full"):
        guest.put("queues", "/", name, arguments=STREAM)
    publish(guest, "full", "a")
    assert [guest.request("DELETE", f"queues/%2F/{it}?if-empty=true")[0] for it in ("empty", "full")] == [204, 400]


def test_empty_hash_removes_the_password_except_in_an_import(server, admin):
    add_user(admin, "ada")
    admin.post("definitions", users=[admin.get("users", "ada")])
    assert Management.of(server, "ada", "secret").request("GET", "whoami")[0] == 200
    admin.put("users", "ada", password_hash="", tags="")
    assert Management.of(server, "ada", "secret").request("GET", "whoami")[0] == 401


def test_policies_keep_the_retention_of_an_existing_stream(server, guest):
    def limits():
        retention = Api(server).get("streams/old")["settings"]
        return retention.get("max_age_ms"), retention.get("max_bytes")

    assert Api(server).request("PUT", "streams/old", {"settings": {"max_age_ms": 86_400_000}})[0] < 300
    guest.put("policies", "/", "p", pattern=".*", definition={"max-age": "1h"})
    guest.put("queues", "/", "old", arguments=STREAM | {"x-max-length-bytes": 5_000_000})
    assert limits() == (86_400_000, 5_000_000)
    guest.delete("policies", "/", "p")
    assert limits() == (86_400_000, 5_000_000)


def test_pages_agree_with_the_whole_lists_of_several_vhosts(guest):
    guest.put("vhosts", "other")
    for number in range(9):
        vhost, name = ("/", "other")[number % 2], f"{'ab'[number // 5]}.{number}"
        guest.put("queues", vhost, name, arguments={"x-queue-type": "quorum"} if number < 3 else {})
        guest.post("bindings", vhost, "e", "amq.direct", "q", name, routing_key=name)
        publish(guest, name, *"x" * (number % 3), vhost=vhost)
    guest.post("queues", "other", "a.1", "get", count=1, ackmode="ack_requeue_false", encoding="auto")

    def get(path):
        status, body = guest.request("GET", f"{path}&columns=vhost,name,source,destination")[:2]
        assert status == 200, body
        return body

    orders = ["", "sort=name", "sort=name&sort_reverse=true", "sort=messages", "sort=messages&sort_reverse=true"]
    orders += ["sort=vhost&sort_reverse=true", "sort=type", "sort=message_stats.deliver_get"]
    for resource, count in (("queues", 9), ("queues/other", 4), ("bindings", 18), ("exchanges", None)):
        for path in (f"{resource}?{order}" for order in orders):
            whole = get(path)
            pages = [get(f"{path}&page_size=3&page={at // 3 + 1}") for at in range(0, len(whole), 3)]
            assert [item for page in pages for item in page["items"]] == whole, path
            assert {page["total_count"] for page in pages} == {count or len(whole)}
    page = get("queues?page=2&page_size=3&name=B.")
    assert (page["filtered_count"], page["total_count"], [it["name"] for it in page["items"]]) == (4, 9, ["b.7"])


def test_pages_of_clients_and_users_agree_with_the_whole_lists(server, guest):
    guest.put("queues", "/", "q")
    with amqp.connect(server.address("amqp")) as one, amqp.connect(server.address("amqp")) as other:
        for channel in [one.channel(), one.channel(), other.channel()] * 3:
            channel.basic_consume("q", print)

        def check(api, path, count):
            path += "&columns=name,consumer_count,consumer_tag,channel_details.name"
            pages = [api.request("GET", f"{path}&page_size=2&page={at // 2 + 1}")[1] for at in range(0, count, 2)]
            assert [item for page in pages for item in page["items"]] == api.request("GET", path)[1], path
            assert {page["total_count"] for page in pages} == {count}

        for path, count in (("connections?sort=recv_oct", 2), ("channels?", 3), ("consumers?", 9)):
            check(guest, path, count)
    assert Api(server).request("POST", "setup", {"user": "admin", "password": PASSWORD})[0] < 300
    users = [{"name": f"device-{number}"} for number in range(4)]
    assert Api(server, "admin", PASSWORD).request("POST", "users", {"users": users})[0] == 200
    check(Management.of(server, "admin", PASSWORD), "users?sort=name&sort_reverse=true", 5)


def test_admin_api_sorts_by_a_count_and_rejects_other_fields(server, guest):
    for name, bodies in (("a", "x"), ("b", "xxx"), ("c", "xx")):
        guest.put("queues", "/", name)
        publish(guest, name, *bodies)
    api = Api(server)
    for field in ("ready", "message_stats.publish.total"):
        page = api.request("GET", f"queues?sort=-{field}&after=1&limit=1")[1]
        assert ([it["name"] for it in page["items"]], page["next"], page["total"]) == (["c"], "2", 3)
    for path in ("queues?sort=color", "queues?regex=a", "queues?sort=ready&after=50001"):
        assert api.request("GET", path)[0] == 400, path


def test_costly_expressions_are_rejected_in_lists_and_policies(guest):
    for count, statuses in ((20, (200, 201)), (2000, (400, 400))):
        listed = guest.request("GET", f"queues?page=1&use_regex=true&name=(%3F:.%3F)%7B{count}%7D")
        policy = {"pattern": f"(?:.?){{{count}}}", "definition": {"max-length": 1}}
        assert (listed[0], guest.request("PUT", "policies/%2F/p", policy)[0]) == statuses


def test_rejected_topic_permission_denies_its_exchange(server, admin):
    add_user(admin, "ada")
    own = {"user": "ada", "vhost": "/"}
    topic = own | {"exchange": "amq.topic", "write": "^pub(?!x)", "read": "^pub"}
    assert admin.request("POST", "definitions", {"permissions": [own | ALL], "topic_permissions": [topic]})[0] == 400
    with connect(server, "ada", "/") as connection:
        assert is_allowed(connection, lambda channel: channel.basic_publish("amq.direct", "admin", b""))
        assert not is_allowed(connection, lambda channel: channel.basic_publish("amq.topic", "admin", b""))


def test_import_rejects_malformed_sections_and_keeps_queue_types(admin):
    assert admin.request("POST", "definitions", {"queues": {"name": "q"}})[0] == 400
    admin.post("definitions", queues=[{"name": "q", "durable": True, "type": "quorum", "arguments": {}}])
    assert admin.get("queues", "/", "q")["type"] == "quorum"


def test_topic_permissions_hold_on_alternate_bound_and_dead_letter_exchanges(server, admin):
    add_user(admin, "ada")
    admin.put("permissions", "/", "ada", **ALL)
    admin.put("exchanges", "/", "events", type="topic")
    admin.put("queues", "/", "q")
    admin.post("bindings", "/", "e", "events", "q", "q", routing_key="#")
    for exchange in ("events", "later"):
        admin.put("topic-permissions", "/", "ada", exchange=exchange, write="^pub", read="^pub")
    with connect(server, "ada", "/") as ada:
        channel = ada.channel()
        channel.confirm_delivery()
        channel.exchange_declare("unrouted", "direct", arguments={"alternate-exchange": "events"})
        channel.exchange_declare("bound", "fanout")
        channel.exchange_bind("events", "bound")
        for exchange in ("unrouted", "bound"):
            assert not is_allowed(ada, lambda it, to=exchange: it.basic_publish(to, "admin.x", b"denied"))
            channel.basic_publish(exchange, "pub.x", exchange.encode())
        channel.queue_declare("expiring", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "events"})
        channel.queue_bind("expiring", "amq.fanout")
        channel.basic_publish("amq.fanout", "admin.x", b"denied")
        channel.basic_publish("amq.fanout", "pub.x", b"expired")
        received = []
        wait_until(lambda: received.extend(take(admin, "q")) or "expired" in received, "the dead letter has arrived")
        assert received == ["unrouted", "bound", "expired"]
        every_key = {"alternate-exchange": "amq.fanout"}
        assert not is_allowed(ada, lambda it: it.exchange_declare("later", "topic", arguments=every_key))
        with pytest.raises(
            pika.exceptions.ChannelClosedByBroker, match="read access to exchange 'events' with key '#'"
        ):
            channel.queue_bind("q", "events", "#")


def test_total_cost_of_policy_patterns_is_limited(guest):
    def put(name, pattern):
        return guest.request("PUT", ("policies", "/", name), {"pattern": pattern, "definition": {"max-length": 1}})

    for number in range(30):
        status, answer = put(f"p{number}", "(?:.?){200}!")
        if status != 201:
            break
    assert status == 400 and "policy patterns" in answer["reason"] and number > 3
    assert put("prefix", r"^jobs\.")[0] == 201
    guest.delete("policies", "/", "p0")
    assert put("again", "(?:.?){200}!")[0] == 201


@pytest.mark.single_node("the command-line tests use one address")
def test_ctl_imports_nothing_from_a_file_with_a_malformed_section(server, admin, tmp_path):
    (tmp_path / "definitions.json").write_text(json.dumps({"vhosts": [{"name": "v"}], "queues": {"name": "q"}}))
    ctl = Ctl(tmp_path, server)
    ctl.run("login", "admin", "--password-stdin", text=PASSWORD)
    assert "queues must be a JSON array" in ctl.run("definitions", "import", tmp_path / "definitions.json", code=1)
    assert [vhost["name"] for vhost in admin.get("vhosts")] == ["/"]


def test_import_reports_every_field_of_a_wrong_type_or_size(server, admin):
    add_user(admin, "ada")
    admin.put("queues", "/", "q")
    policy = {"pattern": "^p", "apply-to": "all", "priority": 1, "definition": {"max-length": 1}}
    ends = {"source": "amq.direct", "destination": "q", "destination_type": "queue"}
    valid = {
        "vhosts": {"name": "v", "metadata": {"default_queue_type": "classic"}},
        "users": {"name": "u", "password_hash": "", "hashing_algorithm": "", "tags": [], "limits": {"max-channels": 1}},
        "permissions": {"user": "ada", "vhost": "/"} | ALL,
        "topic_permissions": {"user": "ada", "exchange": "x", "write": "a", "read": "a"},
        "policies": {"name": "p"} | policy,
        "parameters": {"name": "o", "component": "operator_policy", "value": policy},
        "exchanges": {"name": "x", "type": "topic", "durable": True, "arguments": {"alternate-exchange": "y"}},
        "queues": {"name": "r", "type": "quorum", "durable": True, "arguments": {"x-max-length": 1}},
        "bindings": ends | {"routing_key": "k", "arguments": {"a": 1}},
    }

    def variants(value):
        yield from (None, -1, 2**64, "\0(" * 200, [[]], {"": None})
        for field in value if isinstance(value, dict) else ():
            yield from (value | {field: variant} for variant in variants(value[field]))

    for section, item in valid.items():
        items = list(variants(item))
        status, report = admin.request("POST", "definitions?report=true", {section: items})
        assert status == 200 and report["failed"], section
        assert report["imported"].get(section, 0) + len(report["failed"]) + len(report["skipped"]) >= len(items)
        assert not [it for it in report["failed"] if "did not answer" in it["reason"]]
    assert "panicked" not in server.log()


@pytest.mark.single_node("only the leader counts the requests")
def test_requests_are_counted_by_result(server, guest):
    for path in ("overview", "queues", "queues/%2F/missing"):
        guest.request("GET", path)
    Management.of(server, "nobody", "wrong").request("GET", "overview")
    counts = re.findall(r'robust_management_requests_total\{result="(\w+)"\} (\d+)', server.http("/metrics")[1])
    assert dict(counts) == {"ok": "2", "denied": "1", "rejected": "1", "failed": "0"}
