"""The rates, the default shares, the turns and the usage per day of tenants."""

import contextlib
import csv
import os
import subprocess

import pytest
from proton.reactor import Selector

from harness import amqp10, mqtt
from harness.api import Api
from harness.ctl import Ctl
from harness.probes import KafkaProbe, MqttProbe, NatsProbe
from harness.rates import seconds_to_publish
from harness.server import shifted_clock
from harness.servers import start_with_admin
from harness.waiting import wait_until

pytestmark = pytest.mark.single_node("the limits are exact only on one node")

PASSWORD = "a password for tests"
MESSAGE = {"subject": "a", "value": {"text": "x" * 100}}


def add_tenants(admin):
    for name in ("acme", "beta"):
        assert admin.request("PUT", f"tenants/{name}")[0] == 200
        assert admin.request("PUT", f"users/{name}", {"tenant": name, "roles": ["admin"]})[0] == 200
        assert admin.request("PUT", f"users/{name}/password", {"password": PASSWORD})[0] == 204


@contextlib.contextmanager
def two_tenants(directory, more=""):
    """Yields a server and its administrator. The tenants acme and beta have a user of their own name."""
    more = f'[security]\nanonymous = "never"\n{more}'
    with contextlib.closing(start_with_admin(directory, PASSWORD, more=more)) as server:
        admin = Api(server, "admin", PASSWORD)
        add_tenants(admin)
        yield server, admin


def nats(server, user):
    return NatsProbe(server.address("nats"), user, PASSWORD)


@pytest.mark.parametrize("owner", ["tenant", "user"])
def test_rate_limits_the_total_of_all_protocols(tmp_path, owner):
    with two_tenants(tmp_path) as (server, admin):
        http = Api(server, "acme", PASSWORD)
        publishers = [
            nats(server, "acme").publish,
            MqttProbe(server.address("mqtt"), "acme", PASSWORD).publish,
            KafkaProbe(server.address("kafka"), "acme", PASSWORD).produce,
            lambda _: http.request("POST", "messages", MESSAGE)[0] < 300,
            lambda subject: nats(server, "acme").publish(subject),
        ]
        assert admin.request("PUT", f"quotas/{owner}:acme", {"messages_in_per_second": 50})[0] == 200
        # The first 50 messages are free, and so is the last one of each publisher.
        assert seconds_to_publish(publishers, 30) > 1.7


def test_tenant_leaves_connections_to_the_others(tmp_path):
    with two_tenants(tmp_path, "[limits]\nmax_connections = 40\n") as (server, admin):
        held = [nats(server, "acme") for _ in range(32)]
        with pytest.raises(AssertionError, match="maximum"):
            nats(server, "acme")
        assert len(Api(server, "acme", PASSWORD).all("connections")) >= 32
        assert admin.request("GET", "connections", headers={"Tenant": "acme"})[0] == 200
        held += [nats(server, "beta"), nats(server, "admin")]
        assert admin.request("PUT", "quotas/tenant:acme", {"connections": 35})[0] == 200
        assert nats(server, "acme").publish("a"), "a quota replaces the share"


def test_tenant_cannot_store_what_is_large_once_compiled(tmp_path):
    fields = "".join(f"select.f{number} = \"'{'x' * 2_000}'\"\n" for number in range(30))
    bodies = {
        "users/u{}@acme": ({"grants": ["allow all queue ${regex:(?:a{999}){7}}"]}, "steps to check"),
        "policies/user/p{}": ({"pattern": "^(?=.*a.{20}!)", "definition": {"max-length": 1}}, "memory for policy"),
        "pipelines/p{}": ({"definition": f'from = "in"\nto = "out"\n{fields}'}, "256 KiB"),
    }
    with two_tenants(tmp_path) as (server, _):
        acme = Api(server, "acme", PASSWORD)
        for path, (body, reason) in bodies.items():
            answers = (acme.request("PUT", path.format(number), body) for number in range(10))
            assert reason in str(next((answer for answer in answers if answer[0] >= 400), "all were stored"))


def test_tenant_leaves_disk_space_to_the_others(tmp_path):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", tmp_path], check=False).returncode:
        pytest.skip("no permission to mount a tmpfs")
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", "-l", tmp_path], check=True)
        server, _ = stack.enter_context(two_tenants(tmp_path, '[storage]\nsegment_bytes = "1MiB"\n'))
        acme, beta = (Api(server, name, PASSWORD) for name in ("acme", "beta"))
        assert acme.request("PUT", "streams/a", {"filters": ["a"]})[0] < 300
        hog = MqttProbe(server.address("mqtt"), "acme", PASSWORD)

        def is_blocked():
            hog.packet(0x32, mqtt.text("a") + b"\0\1\0" + os.urandom(200_000))
            return hog.next_packet()[1][2:3] >= b"\x80"

        assert next(count for count in range(2_000) if is_blocked()) > 600
        assert beta.request("POST", "messages", MESSAGE)[0] < 300
        wait_until(lambda: is_blocked() and "its share of the disk" in server.log(), "the log has the reason")
        large = {"grants": [f"deny all queue a{number}" for number in range(2_500)]}
        assert "storage is full" in str(acme.request("PUT", "users/large@acme", large))
        assert acme.request("DELETE", "streams/a")[0] < 300
        wait_until(lambda: not is_blocked(), "the tenant can publish again")


def test_usage_is_kept_per_day_across_restarts(tmp_path):
    with two_tenants(tmp_path) as (server, admin):
        acme = Api(server, "acme", PASSWORD)
        for clock in (None, shifted_clock("+1d")):
            assert acme.request("POST", "messages", MESSAGE)[0] < 300
            server.stop()
            server.start(clock)
        admin.request("POST", "storage/clock/accept")
        client = nats(server, "acme")
        assert client.publish("a")
        wait_until(lambda: acme.all("usage/daily")[-1]["connection_hours"] > 0, "the connection counts")
        *earlier, today = acme.all("usage/daily", limit=1)
        assert (sum(day["messages_in"] for day in earlier), today["messages_in"]) == (2, 1)
        assert today["local_byte_hours"] > 0 == today["object_byte_hours"]
        assert acme.all(f"usage/daily?to={earlier[-1]['day']}") == earlier

        assert admin.request("DELETE", "users/acme")[0] == admin.request("DELETE", "tenants/acme")[0] == 204
        ctl = Ctl(tmp_path, server)
        ctl.run("login", "admin", "--password-stdin", text=PASSWORD)
        exported = ctl.run("tenant", "daily-usage", "--from", today["day"], "--match", "acme", "-o", "csv")
        assert [(row["day"], row["messages_in"]) for row in csv.DictReader(exported.splitlines())] == [
            (today["day"], "1")
        ]


def test_tenant_sees_nothing_of_an_earlier_one_with_its_name(tmp_path):
    with two_tenants(tmp_path) as (server, admin):
        acme = Api(server, "acme", PASSWORD)
        assert acme.request("PUT", "queues/earlier", {})[0] < 300 and acme.request("POST", "messages", MESSAGE)[0] < 300
        assert admin.request("DELETE", "users/acme")[0] == admin.request("DELETE", "tenants/acme")[0] == 204
        assert admin.request("PUT", "tenants/acme")[0] == 200
        assert admin.request("PUT", "users/later", {"tenant": "acme", "roles": ["admin"]})[0] == 200
        assert admin.request("PUT", "users/later/password", {"password": PASSWORD})[0] == 204
        server.stop()
        server.start()
        later = Api(server, "later", PASSWORD)
        assert [event["action"] for event in later.all("audit")] == ["put user later", "set the password of user later"]
        assert admin.all("audit?match=*earlier")
        assert later.request("POST", "messages", MESSAGE)[0] < 300
        for api, messages in ((later, 1), (admin, 2)):
            assert sum(day["messages_in"] for day in api.all("usage/daily?match=acme", limit=1)) == messages


def test_wrong_password_is_an_event_of_the_tenant_of_the_user(tmp_path):
    with two_tenants(tmp_path) as (server, _):
        assert Api(server, "acme", "wrong").request("GET", "streams")[0] == 401
        with pytest.raises(AssertionError):
            NatsProbe(server.address("nats"), "beta", "wrong")
        for name in ("acme", "beta"):
            events = Api(server, name, PASSWORD).all("audit?kind=denial")
            assert [event["action"] for event in events] == [f"log in as {name}"]


def test_rate_includes_the_messages_to_mailboxes(tmp_path):
    with two_tenants(tmp_path) as (server, admin):
        http, client = Api(server, "acme", PASSWORD), nats(server, "acme")
        address = http.request("POST", "mailboxes", {})[1]["address"]
        publishers = [
            lambda _: client.publish(f"$mq9.AI.MSG.SEND.{address}"),
            lambda _: http.request("POST", f"mailboxes/{address}/messages", {"value": {"text": "x"}})[0] == 200,
        ]
        assert admin.request("PUT", "quotas/tenant:acme", {"messages_in_per_second": 20})[0] == 200
        assert seconds_to_publish(publishers, 25) > 1.2


@pytest.mark.parametrize("neighbor", ["acme", "beta"])
def test_client_is_served_while_many_queues_test_slow_selectors(tmp_path, neighbor):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(start_with_admin(tmp_path, PASSWORD, workers=1)))
        add_tenants(Api(server, "admin", PASSWORD))
        other = nats(server, neighbor)
        connection = stack.enter_context(amqp10.connect(server.address("amqp"), "acme", PASSWORD))
        links = []
        for number in range(300):
            selector = Selector(f"text LIKE '%{'a' * 500}b{number}'")
            links.append(amqp10.receiver(connection, "topic://news", credit=10, options=selector))
        sender = amqp10.sender(connection, "topic://news")
        for _ in range(20):
            amqp10.send(sender, "x", properties={"text": "a" * 2000})

        # The queues would finish their work if each request waited for one dispatch of every queue.
        assert all(other.subscribe("a") for _ in range(5))
        assert any(queue["ready"] for queue in Api(server, "acme", PASSWORD).all("queues"))
