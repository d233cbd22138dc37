"""Moves definitions and messages from a real RabbitMQ, and manages both servers with rabbitmqadmin."""

import json

import pika
import pytest

from harness import amqp
from harness.api import Api
from harness.ctl import Ctl
from harness.management import Management, RabbitMQ
from harness.tasks import send, stream, table, wait_for_status

pytestmark = pytest.mark.jvm

PASSWORD = "correct horse battery"
SETUP = """
declare vhost name=/prod
declare user name=ada password=passphrase tags=monitoring,policymaker
declare permission vhost=/prod user=ada configure=^ada write=.* read=^(jobs|ada)
declare permission vhost=/prod user=root configure=.* write=.* read=.*
-V /prod declare exchange name=events type=topic
-V /prod declare exchange name=by-header type=headers durable=true internal=true
-V /prod declare queue name=jobs arguments={"x-queue-type":"quorum","x-delivery-limit":5}
-V /prod declare queue name=short arguments={"x-message-ttl":60000,"x-dead-letter-exchange":"events"}
-V /prod declare queue name=gone
-V /prod declare binding source=events destination=jobs routing_key=job.#
-V /prod declare binding source=events destination=short routing_key=*.gone
-V /prod declare binding source=events destination=by-header destination_type=exchange routing_key=#
-V /prod declare binding source=by-header destination=short arguments={"x-match":"any","kind":"a","n":1}
-V /prod declare policy name=limit pattern=^short$ definition={"max-length":2} priority=3 apply-to=queues
-V /prod declare operator_policy name=cap pattern=.* definition={"max-length":1000} apply-to=queues
declare vhost_limit vhost=/prod name=max-queues value=50
-V /prod delete binding source=events destination=short destination_type=queue properties_key=%2A.gone
-V /prod delete queue name=gone
-V /prod publish exchange=events routing_key=job.1 payload=hello properties={"message_id":"m","delivery_mode":2}
"""
# The fields that both servers must report alike.
FIELDS = {
    "permissions": ("user", "vhost", "configure", "write", "read"),
    "topic_permissions": ("user", "vhost", "exchange", "write", "read"),
    "policies": ("vhost", "name", "pattern", "apply-to", "priority", "definition"),
    "parameters": ("vhost", "component", "name", "value"),
    "exchanges": ("vhost", "name", "type", "durable", "auto_delete", "internal", "arguments"),
    "queues": ("vhost", "name", "durable", "auto_delete", "arguments"),
    "bindings": ("vhost", "source", "destination", "destination_type", "routing_key", "arguments"),
}


def set_up(api):
    for line in SETUP.strip().splitlines():
        api.rabbitmqadmin(*line.split())
    api.put("topic-permissions", "/prod", "ada", exchange="events", write=r"^job\.", read=".*")


def comparable(api):
    exported = api.get("definitions")
    # RabbitMQ 4 adds the default type to the arguments of a queue, and RobustMQ does not.
    for queue in exported["queues"]:
        queue["arguments"].setdefault("x-queue-type", "classic")
    return {
        section: sorted(
            json.dumps([item[field] for field in fields], sort_keys=True)
            for item in exported[section]
            if item["vhost"] == "/prod"
        )
        for section, fields in FIELDS.items()
    }


def administrator(server, name):
    assert Api(server).request("POST", "setup", {"user": name, "password": PASSWORD})[0] < 300
    return Management.of(server, name, PASSWORD)


@pytest.fixture(scope="module")
def rabbit(tmp_path_factory):
    with RabbitMQ(tmp_path_factory.mktemp("rabbitmq")) as rabbit:
        rabbit.api.put("users", "root", password=PASSWORD, tags="administrator")
        rabbit.api = Management(rabbit.api.address, "root", PASSWORD)
        set_up(rabbit.api)
        yield rabbit


def test_rabbitmqadmin_has_the_same_effect_on_both_servers(rabbit, configured, tmp_path):
    api = administrator(configured(""), "root")
    set_up(api)
    assert comparable(api) == comparable(rabbit.api)
    get = ("-V", "/prod", "-f", "raw_json", "get", "queue=jobs")
    [ours], [theirs] = (json.loads(each.rabbitmqadmin(*get)) for each in (api, rabbit.api))
    assert ours == theirs
    lists = (
        "connections channels consumers exchanges queues bindings users vhosts permissions nodes parameters policies"
    )
    for name in (*lists.split(), "operator_policies", "vhost_limits"):
        api.rabbitmqadmin("list", name)
    assert "| short" in api.rabbitmqadmin("list", "queues") and "4.1" in api.rabbitmqadmin("show", "overview")
    api.rabbitmqadmin("export", tmp_path / "own.json")
    api.rabbitmqadmin("delete", "vhost", "name=/prod")
    api.rabbitmqadmin("import", tmp_path / "own.json")
    assert comparable(api) == comparable(rabbit.api)


def test_one_command_imports_the_definitions_of_rabbitmq(rabbit, configured, tmp_path):
    server = configured("")
    api, ctl = administrator(server, "admin"), Ctl(tmp_path, server)
    rabbit.api.rabbitmqadmin("export", tmp_path / "definitions.json")
    ctl.run("login", "admin", "--password-stdin", text=PASSWORD)
    report = ctl.json("definitions", "import", tmp_path / "definitions.json")
    assert report["failed"] == [] and {it["name"] for it in report["skipped"]} <= {"guest", "cluster_name"}, report
    assert comparable(api) == comparable(rabbit.api)
    assert api.get("users", "ada")["tags"] == ["monitoring", "policymaker"]
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        amqp.connect(server.address("amqp"), "ada", "wrong", "/prod")
    with amqp.connect(server.address("amqp"), "ada", "passphrase", "/prod") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("events", "job.1", b"work")
        assert channel.basic_get("jobs", auto_ack=True)[2] == b"work"
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
            channel.basic_publish("events", "other", b"")


def test_connector_drains_rabbitmq_and_publishes_to_it(rabbit, configured):
    properties = pika.BasicProperties(headers={"n": 1, "a": ["b"]}, message_id="m", type="t", delivery_mode=2)
    with amqp.connect(rabbit.amqp) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in ("old", "back"):
            channel.queue_declare(queue, durable=True)
        channel.queue_bind("back", "amq.topic", "out.*")
        for number in range(600):
            channel.basic_publish("", "old", b"%d" % number, properties)
        url = "amqp://{}:{}".format(*rabbit.amqp)
        server = configured(
            stream("out")
            + table("connector", name="drain", type="source", url=url, from_="old", queue="new")
            + table("connector", name="sink", type="sink", url=url, from_="out/#")
        )
        with amqp.connect(server.address("amqp")) as local:
            local.channel().queue_declare("new", durable=True)
            moved = amqp.Consumer(local.channel(), "new", auto_ack=True).take(600)
        assert [int(body) for _, _, body in moved] == list(range(600)) and moved[0][1] == properties
        wait_for_status(server, "connectors/drain", sent=600)
        send(server, [("out/a", number) for number in range(20)])
        copies = amqp.Consumer(channel, "back", auto_ack=True).take(20)
        assert [(method.routing_key, int(body)) for method, _, body in copies] == [("out.a", n) for n in range(20)]
        server.close()
        assert channel.queue_declare("old", passive=True).method.message_count == 0
