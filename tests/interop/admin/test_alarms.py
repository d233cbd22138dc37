"""Alarms reach subscribers, rules and webhooks, also for silent devices, and only with their permission."""

import json

import pytest

from harness.api import Api
from harness.mqtt import V5, Client
from harness.nats import RawClient
from harness.tasks import ADMIN, administrator, payloads, send, set_up, stream, table, wait_for_status
from harness.waiting import wait_until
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
        server.kill_and_restart()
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


def test_user_of_a_tenant_cannot_raise_the_alarm_for_silence(configured):
    server = configured("")
    admin = set_up(server)
    grants = ["allow all subject **", "allow all admin pipelines"]
    assert admin.request("PUT", "tenants/acme")[0] == 200
    assert admin.request("PUT", "users/ada", {"grants": grants, "tenant": "acme"})[0] == 200
    assert admin.request("PUT", "users/ada/password", {"password": ADMIN["password"]})[0] < 300
    ada = Api(server, "ada", ADMIN["password"])

    watch = "from = 'plant/oven'\nsilent_after = '1s'\n"
    status, body = ada.request("PUT", "pipelines/watch", {"definition": watch})
    assert status == 400 and "set `to`" in body["error"]["message"]
    assert ada.request("PUT", "pipelines/watch", {"definition": watch + "to = 'silent'"})[0] == 200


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
