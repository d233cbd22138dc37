"""Alarms reach subscribers, rules and webhooks, also for silent devices, and only with their permission."""

import json

import pika
import pytest

from harness import amqp
from harness.api import Api
from harness.mqtt import V5, Client
from harness.nats import RawClient
from harness.runbook import remedy
from harness.server import HOST
from harness.sync import Network
from harness.tasks import ADMIN, administrator, payloads, send, set_up, stream, table, wait_for_status
from harness.waiting import let_time_pass, wait_until
from harness.webhook import Receiver


def device(server, user="admin", **options):
    client = Client(server.address("mqtt"), V5, **options)
    client.paho.username_pw_set(user, ADMIN["password"])
    return client


def test_alarm_reaches_each_kind_of_reader_once_and_cannot_be_forged(configured):
    watch = table("pipeline", name="watch", from_="plant/+", silent_after="100ms", key_expiry="3s")
    copy = table("pipeline", name="copy", from_="$SYS/alarms", filter="value.kind == 'silence'", to="out/alarms")
    with Receiver() as hook:
        server = configured(stream("out") + watch + copy + hook.alarm_sink(headers={"X-Key": "sesame"}))
        for name in "watch", "copy":
            wait_for_status(server, f"pipelines/{name}", state="running")
        admin = set_up(server)
        with device(server) as client, RawClient(server.address("nats")) as forger:
            client.subscribe("$SYS/alarms")
            assert client.publish("$SYS/alarms", "{}", 1).is_failure
            forger.send(b"PUB $SYS.alarms 2\r\n{}\r\n")
            client.publish("plant/oven", "on")
            changes = [json.loads(message.payload) for message in client.take(2)]

        assert [change["state"] for change in changes] == ["raised", "cleared"] and "plant/oven" in changes[0]["text"]
        for change in changes:
            _, headers, body = hook.next()
            assert (headers["X-Key"], body) == ("sesame", change)
        wait_until(lambda: list(map(json.loads, payloads(admin, "out"))) == changes, "the pipeline has both changes")
        wait_for_status(server, "connectors/chat", login=ADMIN, sent=2, backlog=0)

        past = admin.all("alarms?match=silence")
        server.stop()
        server.start()
        assert len(past) == 1 and admin.all("alarms?match=silence") == past
        wait_for_status(server, "connectors/chat", login=ADMIN, state="running", sent=0, backlog=0)


@pytest.mark.performance
def test_restart_clears_an_alarm_only_if_its_cause_has_ended(configured):
    watch = table("pipeline", name="watch", from_="plant/+", silent_after="100ms")
    with Receiver() as hook:
        server = configured(stream("plant") + watch + hook.alarm_sink())
        wait_for_status(server, "pipelines/watch", state="running")
        send(server, [("plant/oven", "on")])
        raised = hook.next_alarm("silence")
        listed = Api(server).all("alarms?match=silence")

        for stop in server.stop, server.kill:
            stop()
            server.start()
            wait_until(lambda: 'robust_alarm{alarm="silence"} 1' in server.http("/metrics")[1], "the cause is found")
            wait_until(lambda: Api(server).all("alarms?match=silence") == listed, "the same alarm continues")

        server.stop()
        server.more = hook.alarm_sink()
        server.start()
        # The delivery is at least once.
        while (change := hook.next_alarm("silence")) == raised:
            pass
        assert (change["state"], change["raised_ms"]) == ("cleared", raised["raised_ms"])


def test_alarms_need_their_admin_grant_and_headers_stay_secret(configured):
    server = configured('[security]\nallowed_hosts = ["127.0.0.1:9"]')
    admin = set_up(server)
    grants = ["allow all subject **", "allow all stream **", "allow all admin connector*"]
    assert admin.request("PUT", "users/ada", {"grants": grants})[0] == 200
    assert admin.request("PUT", "users/ada/password", {"password": ADMIN["password"]})[0] < 300
    ada = Api(server, "ada", ADMIN["password"])

    def create(key):
        sink = table("connector", type="sink", from_="$SYS/alarms", url="http://127.0.0.1:9", headers={"X-Key": key})
        return ada.request("PUT", "connectors/chat", {"definition": sink})[0]

    assert create("sesame") == 403
    assert ada.request("GET", "streams/__alarms/records")[0] in (403, 404)
    with device(server, "ada") as client:
        assert client.subscribe("$SYS/alarms").is_failure

    admin.request("PUT", "users/ada", {"grants": [*grants, "allow describe admin alarms"]})
    assert create("env:HOME") == 400 and create("sesame") < 300
    assert 'X-Key = "***"' in wait_for_status(server, "connectors/chat", login=ADMIN, state="running")["definition"]
    admin.request("PUT", "users/ada", {"grants": grants})
    wait_until(lambda: "describe admin alarms" in str(admin.get("connectors/chat")["error"]), "the sink stops")


def test_silent_device_is_reported_in_a_message(configured, tmp_path):
    server = configured("")
    ctl = administrator(tmp_path, server)
    ctl.run("alarms", "when-silent", "fleet", "--each-client", "--after", "300ms", "--to", "silent/{group}")
    with device(server, client_id="oven") as oven:
        oven.subscribe("silent/#")
        for states in ["silent"], ["active", "silent"]:
            oven.publish("any/topic", "on")
            reports = [(message.topic, json.loads(message.payload)["state"]) for message in oven.take(len(states))]
            assert reports == [("silent/oven", state) for state in states]
    wait_until(lambda: ctl.json("pipeline", "show", "fleet")["silent_groups"] == ["oven"], "the status names it")


def test_watch_of_a_device_outlasts_many_kafka_topics_and_a_crash(configured, tmp_path):
    server = configured("")
    ctl = administrator(tmp_path, server)
    admin = Api(server, "admin", ADMIN["password"])
    ctl.run("alarms", "when-silent", "fleet", "--each-client", "--after", "1s")
    for number in range(6):
        assert admin.request("PUT", f"streams/clicks{number}", {"partitions": 12})[0] < 300
    assert (
        admin.request("PUT", "streams/jobs", {"filters": ["jobs/#"], "settings": {"retention_policy": "work_queue"}})[0]
        < 300
    )
    assert admin.request("PUT", "streams/house", {"filters": ["house/#"]})[0] < 300

    with device(server, client_id="boiler") as boiler:
        boiler.publish("house/boiler", "on", 1)
    wait_for_status(server, "pipelines/fleet", login=ADMIN, state="running", silent_groups=["boiler"])
    server.kill_and_restart()
    assert wait_for_status(server, "pipelines/fleet", login=ADMIN, state="running")["silent_groups"] == ["boiler"]

    status, body = admin.request("PUT", "pipelines/topics", {"definition": "from = '#'\nsilent_after = '1s'"})
    assert status == 400 and "partitions" in body["error"]["message"]


def test_forgotten_device_stays_forgotten_until_its_next_message(configured, tmp_path):
    server = configured("")
    ctl = administrator(tmp_path, server)
    ctl.run("alarms", "when-silent", "fleet", "--each-client", "--after", "100ms", "--forget-after", "7d")

    def publish(name, silent):
        with device(server, client_id=name) as client:
            client.publish("any/topic", "on", 1)
        wait_for_status(server, "pipelines/fleet", login=ADMIN, silent_groups=silent)

    publish("hall/oven", ["hall/oven"])
    publish("pump", ["pump", "hall/oven"])
    ctl.run("pipeline", "forget", "fleet", "hall/oven")
    server.kill_and_restart()
    wait_for_status(server, "pipelines/fleet", login=ADMIN, silent_groups=["pump"])

    admin = Api(server, "admin", ADMIN["password"])
    assert [admin.request("DELETE", "pipelines/fleet/groups/pump")[0] for _ in range(2)] == [204, 404]
    assert admin.get("pipelines/fleet")["silent"] == 0
    publish("pump", ["pump"])


def add_user(server, admin, name, grants, tenant=""):
    assert admin.request("PUT", f"users/{name}", {"grants": grants, "tenant": tenant})[0] == 200
    assert admin.request("PUT", f"users/{name}/password", {"password": ADMIN["password"]})[0] < 300
    return Api(server, name, ADMIN["password"])


def active(api, kind):
    return api.all(f"alarms?raised=true&match={kind}")


def names(alarms):
    return sorted(one["object"]["name"] for alarm in alarms for one in alarm["objects"])


def test_users_see_and_silence_only_the_alarms_of_their_objects(configured):
    server = configured("")
    admin = set_up(server)
    assert admin.request("PUT", "tenants/acme")[0] == 200
    ada = add_user(server, admin, "ada", ["allow all subject **", "allow all admin pipelines"], "acme")
    bob = add_user(server, admin, "bob", ["allow consume subject plant/oven", "allow describe admin pipelines"], "acme")
    eve = add_user(server, admin, "eve", ["allow all subject **"], "acme")
    for api, groups in (ada, ["plant/oven", "plant/pump"]), (admin, ["plant/secret"]):
        watch = table("pipeline", from_="plant/+", silent_after="100ms", groups=groups)
        assert api.request("PUT", "pipelines/watch", {"definition": watch})[0] == 200

    wait_until(lambda: len(names(active(admin, "silence"))) == 3, "the three subjects are silent")
    assert len(active(admin, "silence")) == 2 and eve.all("alarms") == []
    assert names(ada.all("alarms")) == ["plant/oven", "plant/pump"]
    (alarm,) = bob.all("alarms")
    assert "pump" not in json.dumps(alarm) and alarm["link"] == "/silent-devices?name=watch&tenant=acme"
    assert ada.request("POST", f"alarms/{alarm['number']}/acknowledge")[0] == 409

    silence = {"object": alarm["objects"][0]["object"]}
    assert [api.request("POST", "alarms/silences", silence)[0] for api in (bob, ada)] == [403, 200]
    wait_until(lambda: names(active(ada, "silence")) == ["plant/pump"], "the oven has left the alarm")
    assert "silence all alarms of subject plant/oven for good" in str(admin.all("audit"))

    server.kill_and_restart()
    wait_until(lambda: [one["unconfirmed"] for one in active(ada, "silence")] == [False], "the cause is found again")
    assert names(active(ada, "silence")) == ["plant/pump"] and eve.all("alarms/silences") == []
    (stored,) = bob.all("alarms/silences")
    assert [api.request("DELETE", f"alarms/silences/{stored['id']}")[0] for api in (eve, bob, ada)] == [404, 403, 204]
    wait_until(lambda: len(names(active(ada, "silence"))) == 2, "the oven is back in the alarm")


def test_readers_are_silenced_by_their_users_and_hidden_by_a_deny_of_their_stream(configured):
    server = configured("")
    admin = set_up(server)
    owner = add_user(server, admin, "ada", ["allow consume group billing"])
    denied = add_user(server, admin, "bob", ["allow describe admin alarms", "deny all stream payroll"])
    groups = [{"kind": kind, "name": "billing"} for kind in ("group", "share_group", "rocketmq_group")]
    consumer = {"kind": "consumer", "name": "billing", "parent": "payroll"}

    def silence(api, reader):
        return api.request("POST", "alarms/silences", {"object": reader})[0]

    assert [silence(owner, reader) for reader in [*groups, consumer]] == [200, 200, 200, 403]
    assert (silence(denied, groups[0]), silence(admin, consumer)) == (403, 200)
    assert [one["object"]["kind"] for one in denied.all("alarms/silences")] == [one["kind"] for one in groups]


def test_alarm_of_a_node_names_a_queue_only_to_users_who_see_everything(configured):
    # The first reader creates the stream of the alarms.
    reader = table("pipeline", name="reader", from_="$SYS/alarms", filter="false", to="unused")
    server = configured('[security]\nallowed_hosts = ["127.0.0.1:9"]\n[alarms]\nmax_backlog = 1\n' + reader)
    admin = set_up(server)
    assert admin.request("PUT", "tenants/acme")[0] == 200
    with amqp.connect(server.address("amqp"), "admin", ADMIN["password"]) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("payroll", durable=True)
        channel.basic_publish("", "payroll", b"x" * 4096, pika.BasicProperties(delivery_mode=2))

    grants = ["allow all subject **", "allow all stream **", "allow describe admin **", "allow all admin connector*"]
    ada = add_user(server, admin, "ada", grants)
    sink = {"definition": table("connector", type="sink", from_="$SYS/alarms", url="http://127.0.0.1:9")}

    def places():
        found = [path for path in ("alarms", "overview", "streams/__alarms/records") if "payroll" in str(read(path))]
        with device(server, "ada") as client:
            found += [] if client.subscribe("$SYS/alarms").is_failure else ["subscription"]
        return found + (["sink"] if ada.request("PUT", "connectors/chat", sink)[0] < 300 else [])

    def read(path):
        return ada.request("GET", path)[1]

    wait_until(lambda: "payroll" in str(read("streams/__alarms/records")), "the alarm is stored", 60)
    assert places() == ["alarms", "overview", "streams/__alarms/records", "subscription", "sink"]
    for deny in "describe queue payroll", "in acme describe stream x", "describe admin sites", "describe admin alarms":
        assert admin.request("PUT", "users/ada", {"grants": [*grants, f"deny {deny}"]})[0] == 200
        assert places() == [], deny
        assert read("overview")["nodes"][0]["health"]["cause"]["type"] == "backlog_on_disk"
        assert len(active(ada, "backlog")) == (deny != "describe admin alarms")
    wait_until(lambda: "denied" in str(admin.get("connectors/chat")["health"]), "the sink stops")


def test_crash_raises_an_alarm_until_it_is_acknowledged(configured, tmp_path):
    with Receiver() as hook:
        server = configured('[history]\ninterval = "100ms"\n' + hook.alarm_sink())
        admin = set_up(server)
        reader = add_user(server, admin, "ada", ["allow describe admin alarms"])
        wait_until(lambda: admin.get("overview/history")["times_ms"], "the history has samples")
        server.stop()
        server.start()
        server.kill_and_restart()

        change = hook.next_alarm("unclean_stop")
        assert change["text"] == f"{change['message']} http://{HOST}:{server.ports['http']}{change['link']}"
        assert admin.get("overview")["nodes"][0]["health"]["cause"] == change["cause"] == {"type": "unclean_stop"}
        (mark,) = [mark for mark in admin.get("overview/marks")["marks"] if mark["kind"] == "unclean_stop"]
        assert [gap["to_ms"] for gap in admin.get("overview/history")["gaps"]] == [mark["time_ms"]]

        # A planned restart neither ends the alarm nor raises another one.
        server.stop()
        server.start()
        with remedy(server, "RobustUncleanStop", ADMIN) as entry:
            (alarm,) = admin.all("alarms?match=unclean_stop")
            assert reader.request("POST", f"alarms/{alarm['number']}/acknowledge")[0] == 403
            entry.run("robust-ctl alarms acknowledge NUMBER", NUMBER=alarm["number"])
        while (change := hook.next_alarm("unclean_stop"))["state"] == "raised":
            pass
        assert change["text"].startswith("Acknowledged: The node ")

        administrator(tmp_path, server).run("alarms", "test", "chat")
        assert "This is a test" in hook.next_alarm("test")["text"]
        hook.statuses.append(404)
        assert "404" in admin.request("POST", "connectors/chat/test-message")[1]["error"]


def test_will_does_not_end_a_silence(configured):
    server = configured(table("pipeline", name="watch", from_="plant/+", silent_after="100ms", to="silent"))
    wait_for_status(server, "pipelines/watch", state="running")
    will = {"topic": "plant/oven", "payload": "offline", "qos": 1}
    with Client(server.address("mqtt"), V5) as watcher, Client(server.address("mqtt"), V5, will=will) as oven:
        watcher.subscribe("silent")
        oven.publish("plant/oven", "on")
        assert json.loads(watcher.next().payload)["state"] == "silent"
        oven.drop()
        wait_for_status(server, "pipelines/watch", filtered=1, sent=1, silent=1)


def test_hub_keeps_the_losses_and_crashes_of_a_site_until_each_is_acknowledged(tmp_path):
    def overflow():
        with amqp.connect(site.address("amqp")) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("tills", durable=True, arguments={"x-max-length": 5})
            for _ in range(8):
                channel.basic_publish("", "tills", b"x", pika.BasicProperties(delivery_mode=2))
            channel.queue_purge("tills")

    def active(kind):
        return admin.all(f"alarms?raised=true&match={kind}")

    with Network(tmp_path) as network:
        admin = set_up(hub := network.hub(stream("sites")))
        denied = add_user(hub, admin, "bob", ["allow describe admin sites", "deny describe queue tills"])
        site = network.site(**ADMIN)
        for _ in range(2):
            overflow()
            (alarm,) = wait_until(lambda: active("records_lost"), "the hub has the loss", 40)
            for path in "alarms", "sites/s1":
                assert "tills" in str(admin.get(path)) and "tills" not in str(denied.get(path))
            assert admin.request("POST", f"alarms/{alarm['number']}/acknowledge")[0] == 204
            wait_until(lambda: not active("records_lost"), "the alarm clears")

        site.kill_and_restart()
        (crash,) = wait_until(lambda: active("unclean_stop"), "the hub has the crash", 40)
        site.stop()
        site.start()
        wait_until(lambda: admin.get("sites/s1")["state"] != "offline", "the site is back")
        let_time_pass(8, "the site reports its conditions")
        assert [alarm["number"] for alarm in active("unclean_stop")] == [crash["number"]]
        assert not active("records_lost")
