"""The object tier, backups and the usage of tenants, against a real S3 server (ADR 69, 70)."""

import asyncio
import contextlib
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from confluent_kafka.admin import AdminClient, NewTopic
from nats.js.api import ConsumerConfig

from harness import cold_reads, devices, kafka, kafka_tier, librdkafka, tier
from harness.amqp import Consumer, connect
from harness.api import Api
from harness.config import render
from harness.ctl import Ctl
from harness.mqtt import Client
from harness.populated import uses_other_engine
from harness.runbook import remedy
from harness.s3 import S3, to_toml
from harness.search import find
from harness.server import Server, run_cli
from harness.tier import SMALL, Writer, await_eviction, check_jetstream, check_kafka, metric, stored, value
from harness.stored_files import expand
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")

COUNT = 256
KEY, NEW_KEY = "k" * 32, "n" * 32
# An outage is noticed after this time. The other tests keep the default, because their machine can be busy.
IMPATIENT = {"object_store.request_timeout": "3s"}


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    directory = tmp_path_factory.mktemp("s3")
    server = S3(directory)
    yield server
    server.close()
    shutil.rmtree(directory)


@pytest.fixture
def tiered(s3, configured):
    """A function that starts a server with the stream `events`, on a new prefix of the bucket."""

    def start(more=None):
        prefix, settings = s3.settings()
        server = configured(to_toml(settings | SMALL | (more or {})))
        server.prefix, server.settings = prefix, settings | SMALL | (more or {})
        tier.create_stream(server, "events")
        return server

    yield start
    s3.resume()


def filled(server):
    Writer(server, "events").write(COUNT)
    await_eviction(server)
    return server


def objects(s3, server):
    return s3.packs(f"{server.prefix}/tier")


def restart_with(server, changes):
    server.kill()
    server.settings |= changes
    server.more = to_toml(server.settings)
    server.start()


def alarm(server):
    alarms = Api(server).all("alarms?raised=true")
    return next((alarm["message"] for alarm in alarms if alarm["kind"] == "object_tier"), "")


def admin(server):
    """Creates the first administrator, and returns a logged-in robust-ctl and API client."""
    status, body = Api(server).request("POST", "setup", {"user": "admin", "password": "admin-password"})
    assert status < 300, body
    return login(server)


def login(server):
    ctl = Ctl(server.directory, server)
    ctl.run("login", "admin", "--password-stdin", text="admin-password\n")
    return ctl, Api(server, "admin", "admin-password")


def command(directory, settings, *arguments):
    """Runs robust-server with a configuration whose data directory is the one that `Server(directory)` uses."""
    directory.mkdir(exist_ok=True)
    (directory / "robust.toml").write_text(render(directory / "data", more=to_toml(settings)))
    return run_cli(*arguments, "--config", directory / "robust.toml", timeout=60)


@contextlib.contextmanager
def restored(directory, settings, *arguments):
    done = command(directory, settings, "restore", *arguments)
    assert done.returncode == 0, done.stderr
    with contextlib.closing(Server(directory, more=to_toml(settings))) as server:
        yield server


def test_tier_passes_more_data_than_the_disk_holds(s3, tmp_path):
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", tmp_path], check=False).returncode:
        pytest.skip("no permission to mount a tmpfs")
    try:
        # The local retention is the default of one day, so only the usage of the disk evicts.
        with contextlib.closing(Server(tmp_path, more=to_toml(s3.settings()[1]))) as server:
            tier.create_stream(server, "events")
            count = (80 << 20) // tier.RECORD_BYTES
            Writer(server, "events").write(count)
            server.kill_and_restart()
            check_kafka(server, "events", count)
            check_jetstream(server, "events", count)
            assert stored(server, "local") < 32 << 20 < stored(server, "object")
            assert metric(server, "storage_tier_cache_bytes") <= 64 << 20
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=True)


def test_sessions_and_queues_read_evicted_records(tiered):
    server, session = tiered(), {"client_id": "uplink", "clean": False, "expiry": 3_600}
    with Client(server.address("mqtt"), **session) as device:
        device.subscribe("plant/#", 1)
    with Client(server.address("mqtt")) as publisher, connect(server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        for number in range(80):
            publisher.publish("plant/temp", value(number), 1)
            channel.basic_publish("", "jobs", value(number), pika.BasicProperties(delivery_mode=2))
    await_eviction(server)
    server.kill_and_restart()
    with Client(server.address("mqtt"), **session) as device:
        assert all(device.next(30).payload == value(number) for number in range(80))
    with connect(server.address("amqp")) as connection:
        consumer = Consumer(connection.channel(), "jobs", auto_ack=True)
        assert all(consumer.next(30)[2] == value(number) for number in range(80))
    assert tier.requests(server, "get") > 1


def test_local_retention_of_a_stream_overrides_the_default(tiered):
    server = tiered({"tier.local_max_age": "1h"})
    client = AdminClient({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    client.create_topics([NewTopic("brief", 1, config={"local.retention.ms": "0"})])["brief"].result()
    assert Api(server).get("streams/brief")["settings"]["local_max_age_ms"] == 0
    Writer(server, "events").write(COUNT)
    Writer(server, "brief").write(COUNT)
    wait_until(lambda: stored(server, "local") < 12 << 20, "the second stream leaves the disk", 30)
    # Each stream has 8 MiB. The uploader also reads a little, for example its catalog.
    limit = metric(server, cold_reads.RECEIVED) + (1 << 20)
    check_kafka(server, "events", COUNT)
    assert metric(server, cold_reads.RECEIVED) < limit
    check_kafka(server, "brief", COUNT)
    assert metric(server, cold_reads.RECEIVED) > limit


def test_kafka_admin_client_sees_the_offsets_and_sizes_of_each_tier(configured, tmp_path):
    server = configured(to_toml(kafka_tier.SETTINGS | {"tier.url": f"file://{tmp_path}/tier"}))
    kafka_tier.check_offsets_and_sizes(server, partitions=2, replicas=1)


def test_client_history_does_not_keep_evicted_records_on_the_disk(tiered):
    server = tiered({"tier.upload_within": "4s"})
    writer = Writer(server, "events")
    writer.write(1)
    await_eviction(server)

    # One data file gets a record in each log of the history, and fewer records of the stream.
    devices.visit(server.address("mqtt"), 64)
    writer.write(8)
    wait_until(lambda: stored(server, "object") > 9 * tier.RECORD_BYTES, "the records are uploaded", 30)
    await_eviction(server)
    assert devices.reasons(Api(server), "sensor-0") == ["normal", "accepted"]


def test_search_purge_and_deletion_reach_the_bucket(s3, tiered):
    server = filled(tiered())
    _, api = admin(server)
    assert find(api, "events", text=f"{7:012}confidential") == [(0, 7)]
    before = objects(s3, server)
    assert api.request("POST", "streams/events/purge", {"partition": 0, "below": 80})[0] == 200
    wait_until(lambda: before[0] not in objects(s3, server), "the first object is deleted", 30)
    assert before[-1] in objects(s3, server)
    assert api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: not tier.packs_with_records(s3, server.prefix), "all objects are deleted", 30)


def test_kills_during_uploads_lose_nothing_and_leave_no_orphan(s3, tiered):
    server = tiered()
    writer = Writer(server, "events")
    for _ in range(4):
        # The paused store keeps the upload in flight, and completes it after the kill.
        Writer(server, "other").write(100)
        await_eviction(server)
        before = tier.requests(server, "put")
        writer.send(130)
        wait_until(lambda before=before: tier.requests(server, "put") > before, "an upload has started")
        # An earlier pause would stop the uploader at the check of its claim.
        s3.pause()
        writer.write(0)
        server.kill()
        s3.resume()
        server.start()
    await_eviction(server)
    check_kafka(server, "events", writer.sent)
    _, api = admin(server)
    assert all(api.request("DELETE", f"streams/{name}")[0] == 204 for name in ("events", "other"))
    wait_until(lambda: not tier.packs_with_records(s3, server.prefix), "no object remains", 30)


@pytest.mark.parametrize("seconds", [0, pytest.param(60, marks=pytest.mark.performance)])
def test_outage_fails_no_publish_and_readers_continue_after_it(s3, tiered, seconds):
    server = filled(tiered(IMPATIENT))
    with contextlib.closing(tier.kafka_reader(server, "events")) as earlier:
        tier.expect_records(earlier, range(1))
    server.kill_and_restart()
    s3.pause()
    end = time.monotonic() + seconds
    with contextlib.closing(tier.kafka_reader(server, "events")) as consumer, ThreadPoolExecutor() as pool:
        pulled = pool.submit(check_jetstream, server, "events", COUNT) if seconds == 0 else None
        # Without retries, a rejected publish is an error.
        writer = Writer(server, "events", **{"enable.idempotence": False, "retries": 0})
        writer.sent = COUNT
        writer.write(COUNT)
        while time.monotonic() < end:
            writer.write(16)
            let_time_pass(1, "the outage lasts")
        assert "unavailable" in wait_until(lambda: alarm(server), "the alarm is raised", 30)
        assert (message := consumer.poll(0)) is None or message.error()
        s3.resume()
        tier.expect_records(consumer, range(writer.sent))
        assert pulled is None or pulled.result() is None
    await_eviction(server)
    wait_until(lambda: not alarm(server), "the alarm is cleared", 30)


def test_jetstream_api_and_rollups_work_during_an_outage(s3, tiered):
    server = tiered()

    async def prepare(js):
        await js.add_stream(name="state", subjects=["state"], allow_rollup_hdrs=True)
        await js.publish("state", b"old")

    async def during_outage(js):
        ordered = ConsumerConfig(durable_name="reader")
        rollup, streams, subscription = await asyncio.wait_for(
            asyncio.gather(
                js.publish("state", b"new", headers={"Nats-Rollup": "sub"}),
                js.streams_info(),
                js.pull_subscribe("events", "reader", "events", ordered),
            ),
            15,
        )
        assert rollup.seq == 2 and COUNT in [stream.state.messages for stream in streams]
        s3.resume()
        [first] = await subscription.fetch(1, timeout=30)
        assert (first.data, first.metadata.num_pending) == (value(0), COUNT - 1)

    tier.with_jetstream(server, prepare)
    filled(server).kill_and_restart()
    s3.pause()
    tier.with_jetstream(server, during_outage)
    info = lambda: tier.with_jetstream(server, lambda js: js.stream_info("state"))  # noqa: E731
    wait_until(lambda: info().state.messages == 1, "the rollup completes")


def test_waiting_for_the_store_does_not_delay_local_reads(s3, tiered):
    server = filled(tiered())
    _, api = admin(server)
    assert api.request("PUT", "streams/hot", {"settings": {"local_max_age_ms": 3_600_000}})[0] == 201
    Writer(server, "hot").write(COUNT)
    # After a restart, a read of a local data file needs a reader thread too.
    server.kill_and_restart()
    s3.pause()

    def fetch(topic):
        with kafka.RawClient(server.address("kafka")) as wire:
            return kafka.fetch(wire, topic).records

    def get_message():
        return tier.with_jetstream(server, lambda js: js.get_msg("events", 1)).data

    with ThreadPoolExecutor(24) as pool:
        cold = [pool.submit(get_message) for _ in range(24)]
        try:
            waiting = lambda: "tier_waiting_reads 24" in server.http("/metrics", api.headers)[1]  # noqa: E731
            wait_until(waiting, "more reads wait than there are reader threads")
            assert value(0) in fetch("hot") and not any(one.done() for one in cold)
            check_mixed_fetch(s3, server)
        finally:
            s3.resume()
        assert all(value(0) in one.result() for one in cold)


def check_mixed_fetch(s3, server):
    """Fetches an evicted and a local partition together, while the store is paused and after that."""

    def send(hot_offset, wait_ms=600_000):
        topics = [kafka.fetch_topic("events", [(0, 0)]), kafka.fetch_topic("hot", [(0, hot_offset)])]
        return wire.send("Fetch", 11, **kafka.fetch_fields(topics, wait_ms))

    def has_records(request):
        partitions = [topic.partitions[0] for topic in wire.receive(request).responses]
        assert not any(partition.error_code for partition in partitions)
        return [bool(partition.records) for partition in partitions]

    with kafka.RawClient(server.address("kafka")) as wire:
        assert has_records(send(0)) == [False, True]
        assert has_records(send(COUNT, wait_ms=10)) == [False, False]
        waiting = send(COUNT)
        Writer(server, "hot").write(1)
        assert has_records(waiting) == [False, True]
        waiting = send(COUNT + 1)
        s3.resume()
        assert has_records(waiting) == [True, False]


@pytest.mark.parametrize("uploads", [2, pytest.param(20, marks=pytest.mark.performance)])
def test_cold_reads_download_what_they_return(tiered, uploads):
    server = tiered(cold_reads.SETTINGS)
    quiet, busy = cold_reads.Topic(server, "quiet", 200), cold_reads.Topic(server, "busy", 40, 30_000)
    for _ in range(uploads):
        quiet.append(3)
        busy.append()
        cold_reads.await_upload(server)
    cold_reads.await_merges(server)
    costs = quiet.read()
    assert costs["downloaded_per_stored_byte"] <= 1.5 and costs["requests"] < 100 * uploads, costs

    before = metric(server, cold_reads.RECEIVED)
    fields = kafka.fetch_fields([kafka.fetch_topic("busy", [(number, 0) for number in range(40)])], 30_000)
    with kafka.RawClient(server.address("kafka")) as wire:
        reply = wire.call("Fetch", 11, **fields | {"max_bytes": 200_000})
    assert any(partition.records for partition in reply.responses[0].partitions)
    assert metric(server, cold_reads.RECEIVED) - before < 400_000


@pytest.mark.parametrize("damage", ["missing", "truncated", "corrupt"])
def test_damaged_object_stops_readers_until_it_is_back(s3, tiered, damage):
    server = filled(tiered())
    # Readers get the first records and then wait. The times of the uploads decide which object has this one.
    start = value(36)[:24]
    key = [key for key in objects(s3, server) if start in s3.get(key)][-1]
    content = s3.get(key)
    at = content.index(start)
    if damage == "missing":
        s3.delete(key)
    elif damage == "truncated":
        s3.put(key, content[:100])
    else:
        s3.put(key, content[:at] + b"?" + content[at + 1 :])
    with kafka.RawClient(server.address("kafka")) as wire:
        failed = kafka.fetch(wire, "events", 36, wait_ms=30_000)
        assert failed.error_code == 56 and not failed.records
        assert value(100) in kafka.fetch(wire, "events", 100, wait_ms=30_000).records
    with contextlib.closing(tier.kafka_reader(server, "events")) as consumer, ThreadPoolExecutor() as pool:
        pulled = pool.submit(check_jetstream, server, "events", COUNT)
        message = wait_until(lambda: alarm(server), "the alarm is raised")
        assert key.rsplit("/", 1)[1] in message and damage in message
        wait_until(lambda: "events" in alarm(server) and "offsets" in alarm(server), "the alarm names the records")
        let_time_pass(1, "the readers fail repeatedly")
        s3.put(key, content)
        tier.expect_records(consumer, range(COUNT))
        pulled.result()


def test_wrong_credentials_stop_the_start_with_one_error(s3, tmp_path):
    done = command(tmp_path, s3.settings()[1] | {"object_store.secret_access_key": "wrong-secret"}, "start")
    errors = [line for line in done.stderr.splitlines() if " INFO " not in line]
    assert done.returncode == 1 and len(errors) == 1, done.stderr
    assert "denied access" in errors[0] and "credentials" in errors[0] and "wrong-secret" not in errors[0]


def test_server_does_not_start_without_its_tier(tiered):
    server = filled(tiered())
    server.stop()
    done = command(server.directory, {}, "start")
    assert done.returncode == 1 and "tier.url is not set" in done.stderr
    assert run_cli("storage", "verify", "--data-dir", server.data).returncode == 0


def test_dump_prints_the_local_records_after_the_evicted_ones(tiered):
    server = filled(tiered())
    librdkafka.write(server, "events", b"local")
    server.kill()
    done = run_cli("storage", "dump", "--data-dir", server.data, "--log", "events")
    assert done.returncode == 0 and "only in the object tier" in done.stderr, done.stderr
    offsets = [int(line.split()[2]) for line in done.stdout.splitlines()]
    assert offsets[0] > 0 and offsets == list(range(offsets[0], COUNT + 1))


def test_objects_are_encrypted_and_keys_rotate(s3, tiered):
    server = tiered({"object_store.encryption_key": KEY})
    writer = Writer(server, "events")
    writer.write(COUNT)
    await_eviction(server)
    restart_with(server, {"object_store.encryption_key": NEW_KEY})
    assert "unknown key" in wait_until(lambda: alarm(server), "the wrong key is noticed without a reader")
    with kafka.RawClient(server.address("kafka")) as wire:
        assert kafka.fetch(wire, "events", wait_ms=30_000).error_code == 56
    assert "previous_encryption_keys" in Api(server).get("storage")["tier"]["fault"]
    with remedy(server, "RobustObjectTier"):
        restart_with(server, {"object_store.previous_encryption_keys": KEY})
        writer.write(COUNT)
        await_eviction(server)
        check_kafka(server, "events", 2 * COUNT)
    contents = [s3.get(key) for key in objects(s3, server)]
    assert len({content[:4] for content in contents}) == 2
    assert not any(tier.MARKER in expand(content) for content in contents)


def test_backup_under_load_restores_every_acknowledged_message(s3, tiered, tmp_path):
    server = tiered({"object_store.encryption_key": KEY})
    ctl, api = admin(server)
    writer, is_done = Writer(server, "events"), threading.Event()
    writer.write(2 * COUNT)

    def load():
        while not is_done.is_set() and writer.sent < 8 * COUNT:
            writer.write(4)

    with ThreadPoolExecutor() as pool:
        loading = pool.submit(load)
        try:
            wait_until(lambda: len(objects(s3, server)) > 8, "most records are in objects", 30)
            acknowledged = writer.acknowledged
            first = ctl.json("backup", "create")["backup"]
        finally:
            is_done.set()
        loading.result()
    second = ctl.json("backup", "create")["backup"]
    third = ctl.json("backup", "create")["backup"]
    listed = api.all("backups")
    assert [backup["id"] for backup in listed] == [first, second, third]
    assert listed[2]["uploaded_bytes"] < (listed[2]["local_bytes"] + listed[2]["object_bytes"]) / 3
    ctl.run("backup", "delete", second, "--yes")
    ctl.run("backup", "verify", third)
    assert not any(tier.MARKER in expand(s3.get(key)) for key in s3.keys(f"{server.prefix}/safe"))

    # The backups must not depend on the objects of the live server.
    assert api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: not tier.packs_with_records(s3, server.prefix), "the live objects are deleted", 30)
    with restored(tmp_path / "first", server.settings, first) as copy:
        check_kafka(copy, "events", acknowledged)
    with restored(tmp_path / "newest", server.settings) as copy:
        check_jetstream(copy, "events", writer.sent)
        assert len(login(copy)[1].all("backups")) == 2


def test_damaged_backup_fails_verification_and_the_next_one_repairs_it(configured, tmp_path):
    settings = {"backup.url": f"file://{tmp_path}/backups"}
    server = configured(to_toml(settings))
    assert Api(server).request("POST", "backups", {})[0] == 401
    ctl, _ = admin(server)
    Writer(server, "events").write(20)
    backup = ctl.json("backup", "create")["backup"]
    assert "not empty" in command(server.directory, settings, "restore").stderr
    part = max((tmp_path / "backups/backups/data").iterdir(), key=lambda path: path.stat().st_size)
    part.write_bytes(part.read_bytes()[:100] + b"damage" + part.read_bytes()[106:])
    assert "corrupt" in ctl.run("backup", "verify", backup, code=1)
    assert "corrupt" in command(tmp_path / "copy", settings, "restore").stderr
    assert "restore is incomplete" in command(tmp_path / "copy", settings, "start").stderr
    ctl.run("backup", "create")
    with restored(tmp_path / "copy", settings) as copy:
        check_kafka(copy, "events", 20)


def test_backups_do_not_trust_leftovers_in_their_store(configured, tmp_path):
    settings = {"backup.url": f"file://{tmp_path}/backups"}
    store = tmp_path / "backups/backups"
    assert "no backup" in command(tmp_path / "copy", settings, "restore", "--list").stderr
    server = configured(to_toml(settings | {"storage.segment_bytes": "1MiB"}))
    ctl, api = admin(server)
    Writer(server, "events").write(40)
    # A backup whose read-back has failed leaves damaged parts and no manifest.
    (store / "manifests" / ctl.json("backup", "create")["backup"]).unlink()
    for part in (store / "data").iterdir():
        part.write_bytes(part.read_bytes()[:-1] + b"?")
    (store / "manifests/README").write_text("hello")
    first, second = (ctl.json("backup", "create")["backup"] for _ in range(2))
    ctl.run("backup", "delete", first, "--yes")
    assert second in command(tmp_path / "copy", settings, "restore").stdout
    server.kill_and_restart()
    assert "robust_backup_last_success_seconds 1" in server.http("/metrics", api.headers)[1]


def test_schedule_deletes_only_its_own_backups_and_refuses_the_store_of_another_server(configured, tmp_path):
    def backups():
        return {path.name for path in tmp_path.glob("backups/backups/manifests/*Z")}

    settings = {"backup.url": f"file://{tmp_path}/backups"}
    scheduled = to_toml(settings | {"backup.interval": "1s", "backup.keep": 2})
    server = configured(to_toml(settings))
    manual = admin(server)[0].json("backup", "create")["backup"]
    Writer(server, "events").write(20)
    server.more = scheduled
    server.kill_and_restart()
    first = min(wait_until(lambda: backups() - {manual}, "the schedule creates a backup"))
    wait_until(lambda: first not in backups(), "the schedule deletes it", 20)
    server.kill()
    kept = backups()
    assert manual in kept and len(kept) >= 3
    (tmp_path / "empty").mkdir()
    with contextlib.closing(Server(tmp_path / "empty", more=scheduled)) as empty:
        wait_until(lambda: "has the data of another server" in empty.log(), "the schedule refuses the store")
    assert backups() == kept
    with restored(tmp_path / "copy", settings) as copy:
        check_kafka(copy, "events", 20)


def test_schedule_raises_an_alarm_while_its_backups_fail(configured, tmp_path):
    # This file takes the place of the directory of the parts.
    obstacle = tmp_path / "store/backups/data"
    obstacle.parent.mkdir(parents=True)
    obstacle.touch()
    settings = {"backup.url": f"file://{tmp_path}/store", "backup.interval": "1s", "storage.segment_bytes": "1MiB"}
    server, alarm = configured(to_toml(settings)), 'alarm{alarm="backup_failed"}'
    wait_until(lambda: metric(server, alarm), "the alarm is raised", 20, interval=0.2)
    obstacle.unlink()
    wait_until(lambda: not metric(server, alarm), "the next backup clears it", 20, interval=0.2)


def test_usage_is_reported_per_tenant_and_tier(configured, tmp_path):
    server = configured(to_toml(SMALL | {"tier.url": f"file://{tmp_path}/tier"}))
    own = wait_until(lambda: Api(server).all("usage")[0]["messages_in"], "the server has published its status")
    check_kafka(filled(server), "events", COUNT)
    ctl, api = admin(server)
    assert api.request("PUT", "tenants/acme")[0] == 200
    acme = {"Tenant": "acme"}
    assert api.request("PUT", "streams/orders", {}, acme)[0] == 201
    assert api.request("POST", "messages", {"subject": "orders", "value": {"text": "x" * 1000}}, acme)[0] < 300
    default, other = api.all("usage", limit=1)
    size = COUNT * tier.RECORD_BYTES
    assert (default["tenant"], default["messages_out"]) == ("", COUNT)
    # The messages that the server publishes about itself count for the default tenant.
    assert COUNT + own <= default["messages_in"] < 2 * COUNT
    assert all(size <= default[name] < 1.01 * size for name in ("bytes_in", "bytes_out"))
    assert default["object_bytes"] > size / 2

    def is_stored_once():
        usage = api.all("usage")[0]
        return size <= usage["local_bytes"] + usage["object_bytes"] < 1.1 * size

    wait_until(is_stored_once, "the last uploaded records are evicted", 15)
    assert (other["tenant"], other["messages_in"], other["bytes_in"], other["bytes_out"]) == ("acme", 1, 1000, 0)
    assert 1000 < other["local_bytes"] < 2000 and other["object_bytes"] == 0
    assert 'robust_tenant_bytes_total{tenant="acme",direction="in"} 1000' in server.http("/metrics", api.headers)[1]
    assert "acme" in ctl.run("tenant", "usage")


def test_aborted_records_stay_hidden_after_their_eviction(tiered):
    server = tiered()
    producer, committed = librdkafka.transactional_producer(server, "events"), []
    for number in range(18):
        end = librdkafka.abort if number % 3 else librdkafka.commit
        end(producer, "events", value(number) * 14)
        committed += [] if number % 3 else [value(number) * 14]
    await_eviction(server)
    server.kill_and_restart()
    assert librdkafka.read_all(server, "events") == committed
    assert Api(server).get("streams/events")["records"] == len(committed)


def test_usage_counts_headers_and_single_reads(own_server):
    def outgoing():
        usage = Api(own_server).all("usage")[0]
        return usage["bytes_out"] // len(body)

    async def through_jetstream(js):
        await js.add_stream(name="orders", subjects=["orders"], allow_direct=True)
        await js.publish("orders", b"", headers={"data": body.decode()})
        assert Api(own_server).all("usage")[0]["bytes_in"] >= len(body)
        for direct in (False, True):
            before = outgoing()
            await js.get_msg("orders", 1, direct=direct)
            assert outgoing() > before

    body = b"x" * 20_000
    tier.with_jetstream(own_server, through_jetstream)
    before = outgoing()
    with connect(own_server.address("amqp")) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        channel.basic_publish("", "jobs", body)
        assert channel.basic_get("jobs", True)[2] == body and outgoing() == before + 1
    with Client(own_server.address("mqtt")) as client:
        client.publish("plant/state", body, 1, retain=True)
        client.subscribe("plant/#", 1)
        assert client.next().retain and outgoing() == before + 2
