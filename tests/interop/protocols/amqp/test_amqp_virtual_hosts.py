"""The settings of virtual hosts, definitions at startup, message statistics, and tags with an effect.

tests/rabbitmq/test_management.py compares the same behavior with RabbitMQ.
"""

import json

import pika
import pytest

from harness import amqp
from harness.api import Api
from harness.management import Management
from harness.server import Server, run_cli

pytestmark = pytest.mark.on_cluster

PASSWORD = "correct horse battery"
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
SHOP = {"description": "The shop", "tags": ["eu", "prod"], "default_queue_type": "quorum"}
DEFINITIONS = {
    "vhosts": [{"name": "shop", "metadata": SHOP}],
    "users": [{"name": "root", "password": PASSWORD, "tags": ["administrator"]}],
    "queues": [{"vhost": "shop", "name": "new"}, {"vhost": "shop", "name": "old", "type": "classic"}],
}


@pytest.fixture
def server(configured):
    return configured("", workers=2)


@pytest.fixture
def admin(server):
    assert Api(server).request("POST", "setup", {"user": "root", "password": PASSWORD})[0] < 300
    admin = Management.of(server, "root", PASSWORD)
    admin.put("vhosts", "shop")
    return admin


def open_channel(server, user="root"):
    return amqp.connect(server.address("amqp"), user, PASSWORD, "shop").channel()


def add_user(admin, name, tags="", **permissions):
    admin.put("users", name, password=PASSWORD, tags=tags)
    admin.put("permissions", "shop", name, **ALL | permissions)


def types(api):
    return {queue["name"]: queue["type"] for queue in api.get("queues", "shop")}


def counts(resource):
    return {name: count for name, count in resource["message_stats"].items() if count and "details" not in name}


def test_default_queue_type_applies_to_open_connections_and_survives_a_crash(server, admin):
    channel = open_channel(server)
    admin.post("definitions", **DEFINITIONS)
    for name in ("new", "declared"):
        channel.queue_declare(name, durable=True)
    channel.queue_declare("explicit", durable=True, arguments={"x-queue-type": "classic"})
    channel.queue_declare("temporary", durable=True, auto_delete=True)
    assert Api(server, "root", PASSWORD).request("PUT", "queues/native", {}, {"Tenant": "shop"})[0] == 200
    classic, quorum = ("old", "explicit", "temporary"), ("new", "declared", "native")
    assert types(admin) == dict.fromkeys(classic, "classic") | dict.fromkeys(quorum, "quorum")
    channel.confirm_delivery()
    channel.basic_publish("", "declared", b"not persistent")
    server.kill_and_restart()
    assert open_channel(server).queue_declare("declared", durable=True).method.message_count == 1
    assert {"name": "shop", "metadata": SHOP} | SHOP in admin.get("definitions")["vhosts"]
    admin.delete("vhosts", "shop")
    assert admin.request("PUT", "vhosts/shop", {"default_queue_type": "odd"})[0] == 400
    assert admin.request("PUT", "vhosts/shop", {})[0] == 201
    assert admin.get("vhosts", "shop")["default_queue_type"] == "classic"


def test_default_type_stream_needs_the_permissions_of_a_stream(server, admin):
    admin.put("vhosts", "shop", default_queue_type="stream")
    open_channel(server).queue_declare("log", durable=True, arguments={"x-max-age": "1D"})
    add_user(admin, "ada")
    changes = {"add": ["deny create stream **"]}
    assert Api(server, "root", PASSWORD).request("POST", "users/ada/grants", changes)[0] < 300
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
        open_channel(server, "ada").queue_declare("denied", durable=True)
    assert types(admin) == {"log": "stream"}


def test_definitions_are_loaded_at_startup(configured, tmp_path):
    file = tmp_path / "shop.json"
    file.write_text(json.dumps(DEFINITIONS))
    server = configured("", sections={"amqp": [f'load_definitions = "{file}"']})
    api = Management.of(server, "root", PASSWORD)
    assert types(api) == {"new": "quorum", "old": "classic"}
    file.write_text('{"queues": {}}')
    failed = run_cli("start", "--set", f"amqp.load_definitions={tmp_path}", cwd=tmp_path)
    assert failed.returncode != 0 and "shop.json: the section queues" in failed.stderr


@pytest.mark.single_node("tests/cluster/test_definitions.py covers clusters")
def test_clients_wait_for_the_definitions(configured, tmp_path, monkeypatch):
    file = tmp_path / "queues.json"
    file.write_text(json.dumps({"queues": [{"vhost": "/", "name": f"q{n}"} for n in range(200)]}))
    monkeypatch.setattr(Server, "is_ready", lambda _: True)
    server = configured("", sections={"amqp": [f'load_definitions = "{file}"']})
    assert amqp.connect(server.address("amqp")).channel().queue_declare("q199", passive=True)


def test_message_stats_count_every_level_and_respect_permissions(server, admin):
    channel = open_channel(server)
    channel.exchange_declare("events", "fanout")
    for name in ("mine", "other"):
        channel.queue_declare(name, durable=True)
        channel.queue_bind(name, "events")
    channel.confirm_delivery()
    for _ in range(3):
        channel.basic_publish("events", "", b"")
    channel.basic_get("other", auto_ack=True)
    channel.basic_ack(amqp.Consumer(channel, "mine").take(3)[-1][0].delivery_tag, multiple=True)
    channel.queue_declare("mine", passive=True)
    mine = {"publish": 3, "deliver": 3, "deliver_get": 3, "ack": 3}
    total = mine | {"get_no_ack": 1, "deliver_get": 4}
    assert counts(admin.get("queues", "shop", "mine")) == mine
    assert counts(admin.get("exchanges", "shop", "events")) == {"publish_in": 3, "publish_out": 6}
    assert [counts(each) for each in admin.get("channels")] == [total | {"confirm": 3}]
    channel.queue_delete("other")
    assert counts(admin.get("vhosts", "shop")) == counts(admin.get("overview")) == total
    add_user(admin, "ada")
    assert counts(Management.of(server, "ada", PASSWORD).get("vhosts", "shop")) == mine
    channel.exchange_delete("events")
    channel.exchange_declare("events", "fanout")
    assert "message_stats" not in admin.get("exchanges", "shop", "events")


def test_message_stats_count_only_committed_transactions(server, admin):
    channel = open_channel(server)
    channel.exchange_declare("events", "fanout")
    full = {"x-max-length": 1, "x-overflow": "reject-publish"}
    for name, arguments in (("short", full), ("log", {"x-queue-type": "stream"})):
        channel.queue_declare(name, durable=True, arguments=arguments)
        channel.queue_bind(name, "events")
    channel.tx_select()
    for end in (channel.tx_rollback, channel.tx_commit):
        channel.basic_publish("events", "", b"")
        end()
    rejected = channel.connection.channel()
    rejected.tx_select()
    for exchange, key in (("", "log"), ("amq.direct", "unbound"), ("events", "")):
        rejected.basic_publish(exchange, key, b"")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406"):
        rejected.tx_commit()
    resources = [*admin.get("queues", "shop"), *admin.get("channels"), admin.get("vhosts", "shop")]
    assert [counts(each) for each in resources] == [{"publish": 1}] * 4
    exchanges = {each["name"]: counts(each) for each in admin.get("exchanges", "shop") if "message_stats" in each}
    assert exchanges == {"events": {"publish_in": 1, "publish_out": 2}}


def test_only_an_impersonator_can_name_another_user(server, admin):
    add_user(admin, "proxy", "impersonator")
    as_ada = pika.BasicProperties(user_id="ada")
    proxy, root = open_channel(server, "proxy"), open_channel(server)
    proxy.confirm_delivery(), root.confirm_delivery()
    proxy.basic_publish("", "jobs", b"", as_ada)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406"):
        root.basic_publish("", "jobs", b"", as_ada)


@pytest.mark.parametrize("delivery_mode", [1, 2])
def test_denied_publish_closes_the_channel_before_the_next_response(server, admin, delivery_mode):
    add_user(admin, "ada", write="^amq.fanout$")
    connection = open_channel(server, "ada").connection
    for _ in range(20):
        channel = connection.channel()
        with pytest.raises((pika.exceptions.ChannelClosedByBroker, pika.exceptions.ChannelWrongStateError)):
            # These calls only buffer their frames, so that the server reads them together with the next method.
            for exchange in ("amq.direct", "amq.fanout"):
                channel._impl.basic_publish(exchange, "", b"", pika.BasicProperties(delivery_mode=delivery_mode))
            channel.basic_qos(prefetch_count=1)


@pytest.mark.parametrize("name", ["Shop.Events:Placed/v1 é#+", "$" + "n" * 254], ids=["symbols", "long"])
def test_stream_queue_takes_any_name(server, admin, name):
    add_user(admin, "ada")
    channel = open_channel(server, "ada")
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_bind(name, "amq.topic", "in")
    channel.confirm_delivery()
    channel.basic_publish("", name, b"direct")
    channel.basic_publish("amq.topic", "in", b"routed")
    server.kill_and_restart()
    channel = open_channel(server, "ada")
    channel.basic_qos(prefetch_count=10)
    got = amqp.Consumer(channel, name, arguments={"x-stream-offset": "first"}).take(2)
    assert [(method.routing_key, body) for method, _, body in got] == [(name, b"direct"), ("in", b"routed")]
    assert admin.get("vhosts", "shop")["messages"] == admin.get("queues", "shop", name)["messages"]
    assert channel.queue_delete(name) and types(admin) == {}


def test_transaction_is_limited_only_by_the_memory_budget(configured):
    server = configured('[memory]\nbudget = "128MiB"\n')
    connection = amqp.connect(server.address("amqp"))
    channel, persistent = connection.channel(), pika.BasicProperties(delivery_mode=2)
    channel.queue_declare("jobs", durable=True)
    channel.tx_select()
    for _ in range(12_000):
        channel.basic_publish("", "jobs", b"x", persistent)
    channel.tx_commit()
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406.*commit more often"):
        for _ in range(34):
            channel._impl.basic_publish("", "jobs", bytes(1 << 20), persistent)
        channel.tx_commit()
    assert connection.channel().queue_declare("jobs", passive=True).method.message_count == 12_000


@pytest.mark.single_node("the three transactions must count against the budget of one node")
def test_commit_is_rejected_while_other_transactions_hold_its_memory(configured):
    server = configured('[memory]\nbudget = "128MiB"\n')
    channels = [amqp.connect(server.address("amqp")).channel() for _ in range(3)]
    body, persistent = bytes(range(256)) * 4096, pika.BasicProperties(delivery_mode=2)
    for channel in channels:
        channel.tx_select()
        for _ in range(29):
            channel.basic_publish("", "jobs", body, persistent)
        # The answer shows that the server has received the messages.
        channel.queue_declare("jobs", durable=True)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406.*memory for commits"):
        channels[0].tx_commit()
    channels[1].tx_rollback()
    channels[2].tx_commit()
    method, _, received = channels[1].basic_get("jobs")
    assert (method.message_count, received) == (28, body)


def test_copies_for_stream_queues_are_limited_by_the_memory_budget(configured):
    channel = amqp.connect(configured('[memory]\nbudget = "128MiB"\n').address("amqp")).channel()
    for number in range(20):
        channel.queue_declare(f"log{number}", durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind(f"log{number}", "amq.fanout")
    channel.tx_select()
    for _ in range(3):
        channel.basic_publish("amq.fanout", "", bytes(1 << 20))
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406.*bytes per write"):
        channel.tx_commit()


def test_transaction_above_the_limit_of_a_named_tenant_is_refused(server, admin):
    channel = open_channel(server)
    channel.queue_declare("orders", durable=True)
    channel.tx_select()
    for _ in range(10_001):
        channel.basic_publish("", "orders", b"")
    with pytest.raises(pika.exceptions.AMQPError, match="messages per transaction"):
        channel.tx_commit()
    assert open_channel(server).queue_declare("orders", durable=True).method.message_count == 0
