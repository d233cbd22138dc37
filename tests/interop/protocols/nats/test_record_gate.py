"""The subject browser, restores, sources and dead-letter routes give a user no access that its grants lack (ADR 110)."""

import json
import subprocess

import pika
import pytest

from harness.api import Api
from harness.probes import set_password
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until
from test_jetstream import JetStream
from test_jetstream_data import cli
from test_jetstream_schedules import schedule, subjects

OWNER = ("allow all stream own*", "allow consume subject door/**")


class Site:
    """A server with an administrator and the user eve."""

    def __init__(self, server):
        self.server, self.admin = server, Api(server, "admin", ADMIN_PASSWORD)
        self.grant()
        set_password(server, ADMIN_PASSWORD, "eve", ADMIN_PASSWORD)
        self.eve = Api(server, "eve", ADMIN_PASSWORD)

    def grant(self, *grants):
        assert self.admin.request("PUT", "users/eve", {"grants": list(grants)})[0] < 300

    def jetstream(self, user):
        return JetStream(self.server, **{"user": user, "pass": ADMIN_PASSWORD})

    def channel(self, user):
        login = pika.PlainCredentials(user, ADMIN_PASSWORD)
        channel = pika.BlockingConnection(pika.ConnectionParameters(*self.server.address("amqp"), "/", login)).channel()
        channel.confirm_delivery()
        return channel


@pytest.fixture
def site(tmp_path):
    server = start_with_admin(tmp_path)
    yield Site(server)
    server.close()


def test_subject_browser_shows_only_records_that_were_published_to_their_subjects(site):
    js, channel = site.jetstream("admin"), site.channel("admin")
    js.publish("$mq9.AI.MAILBOX.CREATE", b'{"name": "boss"}')
    js.publish("$mq9.AI.MSG.SEND.boss", b"the-mail")
    for name in ("payroll", "open"):
        js.create(name)
        js.publish(f"{name}.ada", f"the-{name}".encode())
    source = {"name": "payroll", "subject_transforms": [{"src": "payroll.>", "dest": "archive.>"}]}
    js.ok("STREAM.CREATE.archive", {"name": "archive", "sources": [source]})
    channel.queue_declare("jobs", durable=True, arguments={"x-queue-type": "stream"})
    channel.basic_publish("", "jobs", b"the-job")
    js.ok("STREAM.CREATE.copy", {"name": "copy", "mirror": {"name": "jobs"}})
    wait_until(lambda: js.span("archive")[0] == js.span("copy")[0] == 1, "the copies")
    site.grant("allow consume subject **", "deny consume subject payroll/**")

    def shown(api):
        subjects = ("$mq9/mail/0/normal", "$mq9/mail/1/normal", "archive/ada", "jobs", "open/ada")
        paths = [f"subject/records?subject={subject}" for subject in subjects] + ["subject-tree"]
        text = json.dumps([api.get(path) for path in paths])
        return {word for word in ("mail", "payroll", "job", "open") if f"the-{word}" in text}

    assert shown(site.admin) == {"mail", "payroll", "job", "open"}
    assert shown(site.eve) == {"open"}
    channel.queue_delete("jobs")
    assert "job" in shown(site.admin) and shown(site.eve) == {"open"}


def test_restore_needs_the_permission_to_publish_its_subjects(site, tmp_path):
    def run(user, *arguments):
        cli(site.server, "--user", user, "--password", ADMIN_PASSWORD, "stream", *arguments, "--no-progress")

    js = site.jetstream("admin")
    js.ok("STREAM.CREATE.own", {"name": "own", "subjects": ["door.>"]})
    js.publish("door.open", b"now")
    run("admin", "backup", "own", tmp_path / "backup")
    js.ok("STREAM.DELETE.own")
    for grants in (["allow publish subject **", "deny publish subject door/**"], []):
        site.grant(*OWNER, *grants)
        with pytest.raises((AssertionError, subprocess.CalledProcessError)):
            run("eve", "restore", tmp_path / "backup")
        wait_until(lambda: "error" in js.call("STREAM.INFO.own"), "the deletion of the stream")
    site.grant(*OWNER, "allow publish subject door/**")
    run("eve", "restore", tmp_path / "backup")
    assert js.span("own")[0] == 1


def test_mirror_of_a_reader_waits_while_its_creator_is_denied(site):
    js = site.jetstream("admin")
    js.create("door")
    js.publish("door.open", b"1")
    site.grant(*OWNER)
    site.jetstream("eve").ok("STREAM.CREATE.own", {"name": "own", "mirror": {"name": "door"}})
    wait_until(lambda: js.span("own")[0] == 1, "the first copy")
    site.grant(*OWNER, "deny publish subject door/**")
    js.publish("door.open", b"2")
    wait_until(lambda: "error" in js.ok("STREAM.INFO.own")["mirror"], "the error")
    assert js.span("own")[0] == 1
    site.grant(*OWNER)
    wait_until(lambda: js.span("own")[0] == 2, "the second copy")


def test_external_source_cannot_forge_records(site):
    """The user answers the requests of its own source."""
    grants = (*OWNER, "allow all subject fake/**", "allow all subject $JS/**", "allow all subject $JSC/**")
    site.grant(*grants)
    js, origin = site.jetstream("eve"), site.jetstream("eve").raw
    origin.send(b"SUB fake.api.> 99\r\n")
    origin.ping()
    source = {"name": "S", "external": {"api": "fake.api", "deliver": "fake.out"}}
    js.ok("STREAM.CREATE.own", {"name": "own", "sources": [source]})
    info = {"created": "1", "state": {"last_seq": 1}, "config": {"retention": "limits"}}
    info = json.dumps(info | {"delivered": {"consumer_seq": 0}, "num_pending": 1}).encode()

    def deliver():
        is_created = False
        while True:
            subject, _, reply, *_ = origin.message()
            if b"MSG.NEXT" not in subject:
                origin.send(b"PUB %s %d\r\n%s\r\n" % (reply, len(info), info))
                is_created |= b"CREATE" in subject
            elif is_created:
                return origin.send(b"PUB %s $JS.ACK.S.c.1.1.1.5.0@door.open 3\r\nnow\r\n" % reply)

    deliver()
    wait_until(lambda: "store the records" in str(js.ok("STREAM.INFO.own")["sources"]), "the denial")
    assert js.span("own")[0] == 0
    site.grant(*grants, "allow publish subject door/**")
    deliver()
    wait_until(lambda: js.span("own")[0] == 1, "the permitted copy")


def test_only_the_creator_of_a_dead_letter_route_must_read_its_queue(site):
    site.grant("allow create,publish queue jobs", "allow all exchange mine")
    arguments = {"x-dead-letter-exchange": "mine", "x-message-ttl": 0}
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
        site.channel("eve").queue_declare("jobs", arguments=arguments)
    for user in ("admin", "eve"):
        site.channel(user).queue_declare("jobs", arguments=arguments)


def test_policy_routes_dead_letters_with_the_permissions_of_its_author(site):
    def put(pattern):
        definition = {"dead-letter-exchange": "mine", "message-ttl": 0}
        return site.eve.request("PUT", "policies/user/p", {"pattern": pattern, "definition": definition})[0]

    grants = ("allow alter admin policies", "allow consume queue jobs**", "allow all exchange mine")
    site.grant(*grants)
    assert [put(pattern) for pattern in ("", "^payroll", "^jobs|payroll", "^jobs?", "^jobs")] == [403] * 4 + [200]
    channel = site.channel("admin")
    channel.exchange_declare("mine", "fanout", durable=True)
    for queue in ("jobs1", "jobs2", "mine"):
        channel.queue_declare(queue, durable=True)
    channel.queue_bind("mine", "mine")
    site.grant(*grants, "deny consume queue jobs1")
    for restarts in (False, True):
        if restarts:
            site.server.kill_and_restart()
            channel = site.channel("admin")
        for queue in ("jobs1", "jobs2"):
            channel.basic_publish("", queue, queue.encode())
        assert wait_until(lambda c=channel: c.basic_get("mine", auto_ack=True)[2], "a dead letter") == b"jobs2"
        assert channel.basic_get("mine")[2] is None


@pytest.mark.parametrize("deny", ["deny consume exchange orders", "deny publish exchange mine"])
def test_alternate_exchange_is_suspended_while_its_creator_is_denied(site, deny):
    def is_routed():
        channel = site.channel("admin")
        channel.basic_publish("orders", "unmatched", b"order")
        return channel.basic_get("mine", auto_ack=True)[2] == b"order"

    site.grant("allow all exchange **")
    site.channel("eve").exchange_declare("orders", durable=True, arguments={"alternate-exchange": "mine"})
    channel = site.channel("admin")
    channel.exchange_declare("mine", "fanout", durable=True)
    channel.queue_declare("mine", durable=True)
    channel.queue_bind("mine", "mine")
    assert is_routed()
    site.grant("allow all exchange **", deny)
    assert not is_routed()
    site.server.kill_and_restart()
    assert not is_routed()
    site.grant("allow all exchange **")
    assert is_routed()


@pytest.mark.parametrize("denied", ["author", "declarer"])
def test_policy_that_changes_a_route_obeys_its_author_and_the_declarer(site, denied):
    policy = {"pattern": "^jobs", "definition": {"dead-letter-routing-key": "door"}}
    site.grant("allow alter admin policies", "allow consume queue **")
    assert site.eve.request("PUT", "policies/user/p", policy)[0] == 403
    grants = [f"allow all {kind} **" for kind in ("admin", "queue", "exchange", "subject")]
    site.grant(*grants)
    author, declarer = (site.eve, "admin") if denied == "author" else (site.admin, "eve")
    site.channel(declarer).queue_declare("jobs", arguments={"x-dead-letter-exchange": "", "x-message-ttl": 0})
    assert author.request("PUT", "policies/user/p", policy)[0] == 200
    channel = site.channel("admin")
    channel.queue_declare("door")
    channel.basic_publish("", "jobs", b"allowed")
    wait_until(lambda: channel.basic_get("door", auto_ack=True)[2], "a dead letter")
    site.grant(*grants, "deny publish queue door")
    channel.basic_publish("", "jobs", b"denied")
    wait_until(lambda: "dropped a dead letter of queue jobs" in site.server.log(), "the denial")


def test_deny_covers_a_stream_queue_and_all_its_copies(site):
    site.channel("admin").queue_declare("jobs", durable=True, arguments={"x-queue-type": "stream"})
    for name, origin in (("one", "jobs"), ("two", "one")):
        site.jetstream("admin").ok(f"STREAM.CREATE.{name}", {"name": name, "mirror": {"name": origin}})
    for queue, status in (("other", 200), ("jobs", 403)):
        site.grant("allow consume stream **", f"deny consume queue {queue}")
        assert {site.eve.request("GET", f"streams/{name}/records")[0] for name in ("jobs", "one", "two")} == {status}
    site.channel("admin").queue_delete("jobs")
    site.jetstream("admin").ok("STREAM.DELETE.one")
    site.server.kill_and_restart()
    site.jetstream("admin").ok("STREAM.UPDATE.two", {"name": "two", "subjects": ["two"]})
    for deny, status in (("queue other", 200), ("queue jobs", 403), ("stream one", 403)):
        site.grant("allow consume stream **", f"deny consume {deny}")
        assert site.eve.request("GET", "streams/two/records")[0] == status


def test_route_of_a_policy_obeys_the_deny_of_the_user_who_named_the_queue(site):
    site.grant("allow all queue **", "deny publish subject door/**")
    definition = {"dead-letter-exchange": "amq.topic", "message-ttl": 0}
    assert site.admin.request("PUT", "policies/user/p", {"pattern": "", "definition": definition})[0] == 200
    js, channel = site.jetstream("admin"), site.channel("eve")
    for name in ("door", "window"):
        js.create(name)
        channel.queue_declare(f"{name}.open")
        channel.basic_publish("", f"{name}.open", b"now")
    wait_until(lambda: js.span("window")[0] == 1, "the permitted dead letter")
    assert js.span("door")[0] == 0


def every_second(target, source=None):
    return schedule("@every 1s", target, **({"Source": source} if source else {}))


def test_message_that_the_server_passes_on_is_no_schedule(site):
    site.grant(*OWNER, "allow all queue own*", "allow all subject own/**")
    eve, channel = site.jetstream("eve"), site.channel("eve")
    eve.create("own", subjects=["own.timer.>", "door.>"], allow_msg_schedules=True)
    route = {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": "own.timer.dead"}
    channel.queue_declare("own-hop", arguments=route)
    channel.queue_bind("own-hop", "amq.topic", "own.hop")
    # The schedule is invalid under its own subject, and valid under that of the dead letter.
    site.jetstream("eve").send("own.hop", b"", every_second("door.open", "own.hop"))
    wait_until(lambda: subjects(eve, "own"), "the dead letter")
    eve.publish("own.timer.own", b"", every_second("own.timer.run"))
    wait_until(lambda: subjects(eve, "own").get("own.timer.run", 0) > 1, "two runs of a later schedule")
    assert "door.open" not in subjects(eve, "own")


@pytest.mark.parametrize("deny", ["deny publish subject plant/copy", "deny consume subject plant/source"])
def test_schedule_obeys_the_later_denies_of_its_author(site, deny):
    site.grant("allow all subject plant/**")
    site.jetstream("admin").create("plant", allow_msg_schedules=True)
    eve = site.jetstream("eve")
    eve.publish("plant.denied", b"", every_second("plant.copy", "plant.source"))
    eve.publish("plant.allowed", b"", every_second("plant.run"))
    site.grant(deny)
    site.server.kill_and_restart()
    js = site.jetstream("admin")
    before = {"plant.run": 0, "plant.copy": 0} | subjects(js, "plant")
    wait_until(lambda: subjects(js, "plant").get("plant.run", 0) > before["plant.run"] + 1, "two permitted runs")
    assert subjects(js, "plant").get("plant.copy", 0) == before["plant.copy"]


def test_waiting_reader_of_a_stream_queue_obeys_the_deny_of_a_new_input(site):
    site.grant("allow consume stream log", "allow consume queue log", "deny consume queue jobs")
    channel, eve = site.channel("admin"), site.channel("eve")
    channel.queue_declare("log", durable=True, arguments={"x-queue-type": "stream"})
    route = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "log"}
    channel.queue_declare("jobs", arguments=route)
    eve.basic_qos(prefetch_count=10)
    messages = eve.consume("log", arguments={"x-stream-offset": "first"}, inactivity_timeout=10)
    channel.basic_publish("", "log", b"public")
    assert next(messages)[2] == b"public"
    channel.basic_publish("", "jobs", b"secret")
    assert next(messages, "cancelled") == "cancelled"


def test_stream_queue_is_covered_by_the_denies_of_its_inputs(site):
    channel, js = site.channel("admin"), site.jetstream("admin")
    channel.queue_declare("log", durable=True, arguments={"x-queue-type": "stream"})
    js.ok("STREAM.CREATE.copy", {"name": "copy", "mirror": {"name": "log"}})
    channel.exchange_declare("orders", "fanout")
    channel.exchange_declare("front", "fanout")
    channel.exchange_bind("orders", "front")
    route = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "log"}
    channel.queue_declare("jobs", arguments=route)
    channel.basic_publish("", "jobs", b"x")
    for first, exchange, key in (("amq.topic", "amq.topic", "secret.x"), ("front", "orders", "")):
        channel.queue_bind("log", exchange, key)
        channel.basic_publish(first, key, b"x")
        channel.queue_unbind("log", exchange, key)
    wait_until(lambda: js.span("copy")[0] == 3, "the copies")
    site.server.kill_and_restart()

    def statuses(deny):
        site.grant("allow consume stream **", f"deny consume {deny}")
        return [site.eve.request("GET", f"streams/{name}/records")[0] for name in ("log", "copy")]

    for deny in ("subject secret/**", "exchange front", "exchange orders", "queue jobs"):
        assert statuses(deny) == [403, 403], deny
    assert statuses("exchange other") == statuses("queue other") == [200, 200]
    # A mirror without a filter can have any subject.
    assert statuses("subject other") == [200, 403]
