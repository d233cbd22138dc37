"""Damaged files, lost objects, copies of a data directory, and the recovery from the object tier (ADR 113)."""

import contextlib
import os
import random
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pika
import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness import kafka, librdkafka
from harness.amqp import Consumer, connect
from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.mqtt import Client
from harness.populated import uses_other_engine
from harness.s3 import to_toml
from harness.server import Server, run_cli, shifted_clock
from harness.stored_files import read_expanded
from harness.tasks import table
from harness.tier import MARKER, SMALL, has_no_record, metric, value, with_jetstream
from harness.waiting import let_time_pass, wait_until

pytestmark = pytest.mark.skipif(uses_other_engine(), reason="only the journal engine has an object tier")

SEEDS = int(os.environ.get("DAMAGE_SEEDS", "3"))
COUNT = 24
PASSWORD = "admin-password"
SESSION = {"client_id": "uplink", "clean": False, "expiry": 86_400}
# The streams of two topics, of the queue and of the session. Each record's number is its offset.
STREAMS = ("cold", "hot", "_spool", "_default")
STORAGE_ERROR, OUT_OF_RANGE = 56, 1
WITHOUT_UPLOADS = {"tier.local_max_age": "1d", "object_store.encryption_key": "k" * 32}


class Site(Server):
    """A server with an administrator, and a directory as its object tier."""

    def __init__(self, directory, more=None):
        self.store = directory / "store"
        self.settings = SMALL | {"tier.url": f"file://{self.store}", "backup.url": f"file://{directory}/safe"}
        self.settings |= {"tier.object_bytes": "128KiB", "tier.catalog_interval": "1s"} | (more or {})
        super().__init__(directory, more=to_toml(self.settings))
        self.ctl, self.api = Ctl(directory, self), Api(self, "admin", PASSWORD)
        self.ctl.run("setup", "--password-stdin", text=PASSWORD + "\n")

    def fill(self):
        for name, age_ms in (("cold", 0), ("hot", 86_400_000)):
            assert self.api.request("PUT", f"streams/{name}", {"settings": {"local_max_age_ms": age_ms}})[0] == 201
        with Client(self.address("mqtt"), **SESSION) as device:
            device.subscribe("plant/#", 1)
        self.write(range(COUNT))
        self.await_uploads()

    def write(self, numbers):
        with Client(self.address("mqtt")) as publisher, connect(self.address("amqp")) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("jobs", durable=True)
            for number in numbers:
                channel.basic_publish("", "jobs", value(number), pika.BasicProperties(delivery_mode=2))
                for topic in ("plant/temp", "cold", "hot"):
                    publisher.publish(topic, value(number), 1)

    def await_uploads(self):
        def is_done():
            usage = self.api.all("usage")[0]
            return usage["object_bytes"] and not metric(self, "storage_tier_backlog_bytes")

        wait_until(is_done, "all records are uploaded", 30)

    def await_catalog(self):
        """Waits for a catalog that has all earlier changes in both of its copies, and kills the server."""
        # The server completes this copy last.
        manifests = "catalogs/*/*/copy/manifests/*Z"
        for _ in range(2):
            before = set(self.store.glob(manifests))
            assert self.api.request("PUT", f"streams/s{os.urandom(4).hex()}", {})[0] == 201
            wait_until(lambda old=before: set(self.store.glob(manifests)) - old, "an upload")
        self.kill()

    def command(self, *arguments):
        done = run_cli(*arguments, "--config", self.config, timeout=60)
        assert done.returncode == 0, done
        return done.stdout

    def recover(self):
        shutil.rmtree(self.data)
        report = self.command("restore", "--from-tier")
        self.start()
        return report

    def objects_with(self, text):
        return [path for path in self.store.rglob("*") if path.is_file() and text in read_expanded(path)]

    def alarm(self):
        return " ".join(one["message"] for one in self.api.all("alarms?raised=true") if one["kind"] == "object_tier")

    def lost(self):
        """Returns the stream, the partition and the offsets of each range that the alarm of the tier names."""
        found = re.findall(r"offsets (\d+) to (\d+) of stream (\S+) partition (\d+)", self.alarm())
        return [(stream, partition, range(int(first), int(last) + 1)) for first, last, stream, partition in found]


def read_topic(server, topic):
    """Returns the numbers of a topic's records, up to its end or to the first lost object."""
    numbers, offset = [], 0
    with kafka.RawClient(server.address("kafka")) as wire:
        while offset < 2 * COUNT:
            answer = kafka.fetch(wire, topic, offset, wait_ms=50)
            found = [int(digits) for digits in re.findall(rb"(\d{12})" + MARKER, answer.records or b"")]
            assert all(value(number) in answer.records for number in found)
            numbers += [number for number in found if number >= offset]
            if answer.error_code == OUT_OF_RANGE:
                offset += 1
            elif found:
                offset = found[-1] + 1
            elif answer.error_code or answer.records or offset >= answer.high_watermark:
                assert answer.error_code in (0, STORAGE_ERROR)
                break
    return numbers


def read_all(site):
    """Returns the numbers that each reader gets before a new record."""
    end = 999

    def until_end(receive):
        bodies = list(iter(receive, value(end)))
        assert all(body == value(int(body[:12])) for body in bodies)
        return [int(body[:12]) for body in bodies]

    site.write([end])
    found = {topic: read_topic(site, topic) for topic in ("cold", "hot")}
    assert all(numbers.pop() == end for numbers in found.values())
    with connect(site.address("amqp")) as connection, Client(site.address("mqtt"), **SESSION) as device:
        consumer = Consumer(connection.channel(), "jobs", auto_ack=True)
        found["_spool"] = until_end(lambda: consumer.next(20)[2])
        found["_default"] = until_end(lambda: device.next(20).payload)
    return found


def has_object(site, number):
    """Returns whether an object of the tier has the record with a number."""
    with contextlib.suppress(FileNotFoundError):
        return any(value(number)[:24] in read_expanded(path) for path in site.store.rglob("*.pack"))


def all_but(lost, count=COUNT):
    """Returns the result of `read_all` without the lost ranges."""
    return {
        name: [number for number in range(count) if not any(name == one[0] and number in one[2] for one in lost)]
        for name in STREAMS
    }


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A stopped server with records in objects and in data files, and with three more of each stream in the WAL."""
    with contextlib.closing(Site(tmp_path_factory.mktemp("recovery"))) as site:
        site.fill()
        wait_until(lambda: site.api.all("usage")[0]["local_bytes"] < 1 << 20, "three streams are evicted", 30)
        site.await_catalog()
        site.start()
        site.write(range(COUNT, COUNT + 3))
        site.stop()
        unused = shutil.ignore_patterns("*.free", "*.reserve")
        for name in ("data", "store"):
            shutil.copytree(site.directory / name, site.directory / "saved" / name, ignore=unused)
        yield site


@pytest.fixture
def site(template):
    """Resets the files. The data directory itself stays, because a new one would count as a copy."""
    shutil.rmtree(template.data / "object-cache", ignore_errors=True)
    for path in [*template.data.iterdir(), template.log_path]:
        path.unlink(missing_ok=True)
    for name in ("store", "safe"):
        shutil.rmtree(template.directory / name, ignore_errors=True)
    shutil.copytree(template.directory / "saved", template.directory, dirs_exist_ok=True)
    yield template
    template.kill()
    print(template.log())


@pytest.mark.parametrize("seed", range(SEEDS))
def test_zeroed_sector_loses_only_the_records_that_an_alarm_names(site, seed):
    rng, kinds = random.Random(seed), {}
    for root in (site.data, site.store):
        for path in sorted(root.rglob("*")):
            if path.is_file() and path.read_bytes().strip(b"\0"):
                kinds.setdefault((root.name, path.suffix), []).append(path)
    path = rng.choice(kinds[rng.choice(sorted(kinds))])
    content = path.read_bytes()
    at = rng.choice([at for at in range(0, len(content), 512) if any(content[at : at + 512])])
    path.write_bytes((content[:at] + bytes(512) + content[at + 512 :])[: len(content)])
    print(f"zeroed byte {at} of {path}", site.command("storage", "repair"))
    site.start()
    lost = []
    # A backup reads all objects.
    if site.store in path.parents and site.ctl.json("backup", "create")["lost_objects"]:
        wait_until(lambda: site.lost() or not site.api.get("storage")["tier"]["fault"], "the object is examined")
        lost = site.lost()
        for stream in {stream for stream, _, _ in lost}:
            site.ctl.run("stream", "purge", stream, "--lost", "-y")
    found, possible = read_all(site), []
    for damage in site.api.all("storage/damage"):
        if damage["owner"]:
            named = damage["owner"].split()[1], None, range(damage["first_offset"], damage["last_offset"] + 1)
            (lost if damage["certain"] else possible).append(named)
    least, most = all_but(lost + possible, COUNT + 3), all_but(lost, COUNT + 3)
    for name, numbers in found.items():
        assert set(least[name]) <= set(numbers) <= set(most[name]) and numbers == sorted(set(numbers)), name
    assert not lost + possible or path.suffix in (".seg", ".pack", ".log", ".wal")


@pytest.mark.parametrize("option", ["--lost", pytest.param("--below", marks=pytest.mark.performance)])
def test_purge_gives_up_lost_objects_for_all_readers(site, option):
    for path in site.objects_with(value(12 if option == "--lost" else 0)[:24]):
        path.unlink()
    site.start()
    wait_until(lambda: {one[0] for one in site.lost()} == {"cold", "_spool", "_default"}, "the alarm names them")
    assert site.ctl.json("backup", "create")["lost_objects"] > 0
    lost = site.lost()
    assert read_topic(site, "cold") == list(range(min(one[2].start for one in lost if one[0] == "cold")))
    assert Api(site).request("POST", "streams/_spool/purge", {"lost": True})[0] == 401
    for (stream, partition), end in {one[:2]: one[2].stop for one in lost}.items():
        limit = [str(end)] if option == "--below" else []
        site.ctl.run("stream", "purge", stream, "--partition", partition, option, *limit, "-y")
    wait_until(lambda: not site.api.get("storage")["tier"]["fault"], "the fault ends")
    site.kill_and_restart()
    found, expected = read_all(site), all_but(lost, COUNT + 3)
    # With --below, a topic also loses the intact records between two lost objects.
    assert found | {"cold": expected["cold"]} == expected and found["cold"]
    assert option == "--below" or found == expected
    assert "is missing" in site.command("restore", "--data-dir", site.directory / f"restored{option}")


def test_purge_of_lost_records_needs_the_permission_for_their_stream(site):
    for path in site.objects_with(value(12)[:24]):
        path.unlink()
    site.start()
    wait_until(lambda: {"cold", "_spool"} <= {one[0] for one in site.lost()}, "the alarm names the records")
    site.ctl.run("role", "set", "disks", "--grant", "allow alter admin storage", "--grant", "deny purge stream _spool")
    site.ctl.run("user", "set", "eve", "--role", "disks")
    site.ctl.run("user", "password", "eve", "--password-stdin", text=f"{PASSWORD}\n")
    for stream in ("cold", "_spool"):
        assert Api(site, "eve", PASSWORD).request("POST", f"streams/{stream}/purge", {"lost": True})[0] == 404


def test_mirror_counts_the_records_that_a_purge_gives_up(site):
    for path in site.objects_with(value(12)[:24]):
        path.unlink()
    site.start()
    lost = wait_until(lambda: [one[2] for one in site.lost() if one[0] == "cold"], "the alarm names the records")
    with_jetstream(site, lambda js: js.add_stream(name="copy", mirror={"name": "cold"}))
    site.ctl.run("stream", "purge", "cold", "--lost", "-y")
    count = sum(map(len, lost))
    wait_until(lambda: site.api.get("streams/copy")["records"] == COUNT + 3 - count, "the others are copied", 60)

    async def dropped(js):
        return (await js._api_request("$JS.API.STREAM.INFO.copy"))["mirror"]["dropped"]

    assert with_jetstream(site, dropped) == count


@pytest.mark.parametrize("damage", ["first sector", "empty"])
def test_damaged_objects_stop_neither_the_recovery_nor_uploads(site, tmp_path, damage):
    for path in site.store.rglob("*.pack"):
        path.write_bytes(b"" if damage == "empty" else b"\xff" * 512 + path.read_bytes()[512:])
    site.command("restore", "--from-tier", "--data-dir", tmp_path / "data")
    with contextlib.closing(Server(tmp_path, more=site.more)) as recovered:
        wait_until(lambda: "is unreadable" in recovered.log(), "the copy finds the damage")
    site.start()
    assert site.ctl.json("backup", "create")["lost_objects"] > 0
    wait_until(site.lost, "the alarm names records", 30)
    site.write([COUNT + 3])
    wait_until(lambda: has_object(site, COUNT + 3), "an upload", 30)


def test_copy_of_a_stopped_server_deletes_none_of_its_objects(site, tmp_path):
    before = set(site.store.rglob("*.pack"))
    shutil.copytree(site.data, tmp_path / "data")
    with contextlib.closing(Server(tmp_path, more=site.more)) as copy:
        wait_until(lambda: "if no other server or shard uses" in copy.log(), "the objects are copied")
        assert read_topic(copy, "cold") == list(range(COUNT + 3))
        own = set(site.store.rglob("*.pack")) - before
        assert Api(copy, "admin", PASSWORD).request("DELETE", "streams/cold")[0] == 204
        wait_until(lambda: sum(not path.exists() for path in own) > 3, "the copy deletes objects", 20)
    assert all(path.exists() for path in before)
    assert "several catalogs" in run_cli("restore", "--from-tier", "--config", site.config).stderr
    site.start()
    assert read_all(site) == all_but([], COUNT + 3)


@pytest.mark.parametrize("key", ["", "k" * 32], ids=["plain", "encrypted"])
def test_one_command_recovers_a_wiped_disk(tmp_path, key):
    settings = {"object_store.encryption_key": key, "security.allowed_hosts": ["127.0.0.1"]}
    webhook = 'type = "sink"\nfrom = "hooks"\nurl = "http://127.0.0.1:1"\nauthorization = "hooksecret"'
    with contextlib.closing(Site(tmp_path, settings)) as site:
        assert site.api.request("PUT", "tenants/acme")[0] == 200
        assert site.api.request("PUT", "connectors/hook", {"definition": webhook}, {"Tenant": "acme"})[0] == 200
        assert site.api.request("PUT", "streams/orders", {}, {"Tenant": "acme"})[0] == 201
        assert site.api.request("POST", "schemas/orders", {"format": "JSON", "schema": "{}"})[0] == 200
        site.fill()
        site.await_catalog()
        for secret in (b"$argon2", b"stored_key", b"nodesecret", b"hooksecret"):
            assert any(secret in path.read_bytes() for path in site.data.glob("*.state"))
            assert not site.objects_with(secret)
        shutil.rmtree(site.data)
        before = {path: path.read_bytes() for path in site.objects_with(b"")}
        report = site.command("restore", "--from-tier")
        assert set(site.store.rglob("*.pack")) <= before.keys(), "the command copies no object"
        site.start()
        assert ("user admin: password" in report) == (not key) and "rows of table" not in report
        if not key:
            assert site.api.request("GET", "users")[0] == 401
            password = re.search(r"^password +(\S+)", report, re.MULTILINE)[1]
            site.api = Api(site, "recovery-admin", password)
        assert "admin" in site.api.get("users/admin")["roles"]
        assert site.api.request("GET", "streams/orders", None, {"Tenant": "acme"})[0] == 200
        assert site.api.request("GET", "schemas/orders")[0] == 200
        state = site.api.request("GET", "connectors/hook", None, {"Tenant": "acme"})[1]["state"]
        assert (state == "invalid") == ("the secrets of connector hook" in report) == (not key)
        assert read_all(site) == all_but([]) and not site.api.all("storage/damage")
        assert all(path.read_bytes() == content for path, content in before.items())


def test_recovered_server_serves_and_raises_the_alarm_before_it_has_read_an_object(tmp_path):
    with contextlib.closing(Site(tmp_path, {"object_store.encryption_key": "k" * 32})) as site:
        site.fill()
        site.await_catalog()
        # A read of a named pipe never completes.
        for path in list(site.store.rglob("*.pack")):
            path.unlink()
            os.mkfifo(path)
        site.recover()
        site.write([COUNT])
        wait_until(lambda: "keep the old directories" in site.alarm(), "the alarm is raised")
        site.kill()


@pytest.fixture
def lost_server(tmp_path):
    """A server without users that has uploaded a catalog and lost its disk."""
    settings = SMALL | {"tier.url": f"file://{tmp_path}/store", "tier.catalog_interval": "1s"}
    with contextlib.closing(Server(tmp_path, more=to_toml(settings))) as server:
        wait_until(lambda: list(tmp_path.glob("store/catalogs/*/*/copy/manifests/*Z")), "a catalog is uploaded")
        server.kill()
        shutil.rmtree(server.data)
        yield server


def test_recovery_creates_no_user_when_the_server_had_none(lost_server):
    done = run_cli("restore", "--from-tier", "--config", lost_server.config)
    assert done.returncode == 0 and "set again" not in done.stdout, done
    lost_server.start()
    assert Api(lost_server).request("GET", "streams")[0] == 200


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch to another user")
def test_commands_of_root_write_as_the_owner_of_the_data_directory(lost_server):
    # Other users cannot enter the directories of pytest.
    with tempfile.TemporaryDirectory() as home:
        data, store = Path(home, "data"), shutil.copytree(lost_server.directory / "store", Path(home, "store"))
        data.mkdir()
        subprocess.run(["chown", "-R", "nobody", home], check=True)
        options = "--config", lost_server.config, "--data-dir", data, "--set", f"tier.url=file://{store}"
        for command in (("restore", "--from-tier"), ("storage", "repair"), ("storage", "detach")):
            done = run_cli(*command, *options)
            assert done.returncode == 0, done
            assert {path.owner() for path in Path(home).rglob("*")} == {"nobody"}, command


@pytest.mark.performance
def test_deleted_retained_message_leaves_the_catalog_and_an_idle_server_uploads_none(site):
    def is_stored():
        with contextlib.suppress(FileNotFoundError):
            return any(b"private" in read_expanded(path) for path in site.store.glob("catalogs/*/*/data/*"))

    site.start({"ROBUST_SERVER_HISTORY_PERSIST": "false"})
    with Client(site.address("mqtt")) as client:
        client.publish("state", b"private", 1, retain=True)
        wait_until(is_stored, "the catalog has the message")
        client.publish("state", b"", 1, retain=True)
        wait_until(lambda: is_stored() is False, "no catalog has the message")
    let_time_pass(15, "the uploads and merges end")
    before = sorted(site.store.rglob("*")), metric(site, "storage_checkpoints_total")
    let_time_pass(15, "the server is idle")
    assert (sorted(site.store.rglob("*")), metric(site, "storage_checkpoints_total")) == before


@pytest.mark.performance
def test_compaction_continues_past_a_lost_object(site):
    site.start()
    options = {"bootstrap.servers": "{}:{}".format(*site.address("kafka")), "log_level": 0}
    admin, producer = AdminClient(options), Producer(options)
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1000", "segment.ms": "100"}
    admin.create_topics([NewTopic("table", 1, config=config)])["table"].result()
    producer.produce("table", b"first value", b"first")
    producer.flush()
    let_time_pass(6, "the record is uploaded and evicted")
    site.stop()
    for path in site.objects_with(b"first value"):
        path.unlink()
    site.start()
    wait_until(lambda: "table" in site.alarm(), "the alarm names the record")
    producer = Producer(options | {"batch.num.messages": 1})
    for _ in range(30):
        producer.produce("table", b"value", b"key")
    producer.flush()
    wait_until(lambda: site.api.get("streams/table")["records"] <= 3, "the later records are compacted", 90)
    wait_until(lambda: metric(site, "storage_erasure_overdue_seconds") > 0, "the unfinished compaction is overdue", 30)


@pytest.mark.performance
def test_lost_delayed_message_does_not_stop_the_others_and_can_come_back(tmp_path):
    with contextlib.closing(Site(tmp_path)) as site:
        with Client(site.address("mqtt"), **SESSION) as device:
            device.subscribe("plant/#", 1)
            device.publish("$delayed/86400/plant/temp", value(0), 1)
        wait_until(lambda: has_object(site, 0), "its upload", 30)
        wait_until(lambda: has_no_record(metric(site, "storage_data_file_bytes")), "its eviction", 30)
        site.stop()
        saved = {path: path.read_bytes() for path in site.store.rglob("*.pack")}
        for path in saved:
            path.unlink()
        site.start(shifted_clock("+1d"))
        with Client(site.address("mqtt"), **SESSION | {"client_id": "new"}) as device:
            device.subscribe("plant/#", 1)
            device.publish("$delayed/1/plant/temp", b"later", 1)
            assert device.next(30).payload == b"later"
            for path, content in saved.items():
                path.write_bytes(content)
            assert device.next(30).payload == value(0)


@pytest.mark.performance
def test_recovery_has_a_key_that_changed_after_its_upload(tmp_path):
    async def put(js, keys, content):
        bucket = await js.create_key_value(bucket="settings")
        for key in keys:
            await bucket.put(key, content)

    async def get(js):
        bucket = await js.key_value("settings")
        return [(await bucket.get(key)).value for key in "ab"]

    with contextlib.closing(Site(tmp_path, {"object_store.encryption_key": "k" * 32})) as site:
        with_jetstream(site, lambda js: put(js, "ab", b"old"))
        site.await_uploads()
        site.stop()
        site.more = to_toml(site.settings | {"tier.local_max_age": "1d"})
        site.start()
        with_jetstream(site, lambda js: put(js, "a", b"new"))
        site.await_catalog()
        shutil.rmtree(site.data)
        site.command("restore", "--from-tier")
        site.start()
        assert with_jetstream(site, get) == [b"new", b"old"]


@pytest.mark.parametrize("loss", ["not uploaded", "after the catalog", "repair"])
def test_transaction_cannot_commit_without_its_lost_records(tmp_path, loss):
    with contextlib.closing(Site(tmp_path, WITHOUT_UPLOADS)) as site:
        for topic in ("debit", "credit"):
            librdkafka.new_topic(site, topic)
        producer = librdkafka.transactional_producer(site, "debit")
        if loss == "after the catalog":
            site.await_catalog()
            shutil.copytree(site.store, tmp_path / "earlier")
            site.start()
        librdkafka.begin(producer, "debit", b"a lost record")
        site.await_catalog()
        if loss == "after the catalog":
            shutil.rmtree(site.store)
            (tmp_path / "earlier").rename(site.store)
        if loss == "repair":
            for path in site.data.glob("*.seg"):
                path.write_bytes(path.read_bytes().replace(b"a lost record", bytes(13)))
            site.command("storage", "repair")
            site.start()
        else:
            assert ("counts them as dropped" in site.recover()) == (loss == "not uploaded")
        with pytest.raises(KafkaException, match="(?i)fenced"):
            producer.produce("credit", b"without its debit", partition=0)
            producer.commit_transaction(30)
        producer = librdkafka.transactional_producer(site, "debit")
        librdkafka.begin(producer, "debit", b"new")
        site.kill_and_restart()
        producer.commit_transaction(30)
        assert [librdkafka.read_all(site, topic) for topic in ("debit", "credit")] == [[b"new"], []]


def test_transaction_cannot_commit_on_a_copy_of_the_data_directory(tmp_path):
    with contextlib.closing(Server(tmp_path)) as server:
        for topic in ("debit", "credit"):
            librdkafka.new_topic(server, topic)
        producer = librdkafka.transactional_producer(server, "debit")
        server.stop()
        shutil.copytree(server.data, tmp_path / "copy")
        server.start()
        librdkafka.begin(producer, "debit", b"a lost record")
        server.stop()
        shutil.rmtree(server.data)
        (tmp_path / "copy").rename(server.data)
        server.start()
        with pytest.raises(KafkaException, match="(?i)fenced"):
            producer.produce("credit", b"without its debit", partition=0)
            producer.commit_transaction(30)
        producer = librdkafka.transactional_producer(server, "debit")
        librdkafka.begin(producer, "debit", b"new")
        server.kill_and_restart()
        producer.commit_transaction(30)
        assert [librdkafka.read_all(server, topic) for topic in ("debit", "credit")] == [[b"new"], []]


def test_transaction_of_an_archived_id_cannot_commit_after_a_recovery(tmp_path):
    with contextlib.closing(Site(tmp_path, WITHOUT_UPLOADS)) as site:
        for topic in ("debit", "credit"):
            librdkafka.new_topic(site, topic)
        producer = librdkafka.transactional_producer(site, "debit")
        site.kill_and_restart()
        kafka.initialize_ids(site.address("kafka"), (f"job-{number}" for number in range(6_000)))
        wait_until(lambda: site.api.get("transactions?limit=1")["items"][0]["id"].startswith("job"), "it is archived")
        site.await_catalog()
        shutil.copytree(site.store, tmp_path / "earlier")
        site.start()
        librdkafka.begin(producer, "debit", b"a lost record")
        site.stop()
        shutil.rmtree(site.store)
        (tmp_path / "earlier").rename(site.store)
        site.recover()
        with pytest.raises(KafkaException):
            producer.produce("credit", b"without its debit", partition=0)
            producer.commit_transaction(30)


@pytest.mark.parametrize("loss", ["recovery", "repair"])
def test_records_before_the_position_of_a_kafka_source_are_kept_or_reported(tmp_path, loss):
    (tmp_path / "remote").mkdir()
    with contextlib.closing(Server(tmp_path / "remote")) as remote:
        librdkafka.new_topic(remote, "prices")
        url = "kafka://{}:{}".format(*remote.address("kafka"))
        with contextlib.closing(Site(tmp_path, WITHOUT_UPLOADS)) as site:
            site.stop()
            site.more += table("stream", name="local", filters=["local"], partitions=1)
            site.more += table("connector", name="c", type="source", url=url, from_="prices", to="local")
            site.start()
            wait_until(lambda: site.api.get("connectors/c")["state"] == "running", "the connector runs", 30)
            for count, record in enumerate((b"first", b"a lost record", b"last"), 1):
                librdkafka.write(remote, "prices", record)
                wait_until(lambda sent=count: site.api.get("connectors/c")["sent"] == sent, "it is stored", 30)
            site.await_catalog()
            if loss == "recovery":
                site.recover()
                assert librdkafka.read_all(site, "local") == [b"first", b"a lost record", b"last"]
                return
            for path in site.data.glob("*.seg"):
                path.write_bytes(path.read_bytes().replace(b"a lost record", bytes(13)))
            site.command("storage", "repair")
            site.start()
            damage = [one for one in site.api.all("storage/damage") if "local" in (one["owner"] or "").split()]
            assert [(one["first_offset"], one["last_offset"]) for one in damage if one["certain"]] == [(1, 1)]


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("kind", ["data", "manifests"])
def test_recovery_needs_one_intact_copy_of_the_catalog(site, tmp_path, kind, is_interrupted):
    if is_interrupted:
        # The server has stopped between the two copies of the first catalog after a start.
        last = max(site.store.glob("catalogs/*/*/manifests/*Z")).parents[1]
        shutil.copytree(last, last.with_name(f"{int(last.name) + 5:010}"), ignore=shutil.ignore_patterns("copy"))
    for path in site.store.glob(f"catalogs/*/*/{kind}/*"):
        path.write_bytes(bytes(path.stat().st_size))
    report = site.command("restore", "--from-tier", "--data-dir", tmp_path / "data")
    assert "using an earlier one" in report or not is_interrupted
    with contextlib.closing(Server(tmp_path, more=site.more)) as recovered:
        assert read_topic(recovered, "cold")[:COUNT] == list(range(COUNT))


@pytest.mark.performance
@pytest.mark.parametrize("kind", ["data", "manifests"])
def test_idle_server_replaces_a_damaged_catalog(tmp_path, kind):
    with contextlib.closing(Site(tmp_path)) as site:
        let_time_pass(8, "the uploads end")
        before = set(site.store.glob("catalogs/**/manifests/*"))
        for path in site.store.glob(f"catalogs/**/{kind}/*"):
            path.write_bytes(bytes(path.stat().st_size))
        wait_until(lambda: not any(path.exists() for path in before), "the catalog is replaced")
        assert "the catalog is damaged" in site.log()
        site.kill()
        site.command("restore", "--from-tier", "--data-dir", tmp_path / "recovered")


@pytest.mark.performance
def test_object_that_was_missing_during_the_recovery_can_be_put_back(site, tmp_path):
    saved = {path: path.read_bytes() for path in site.store.rglob("*.pack")}
    for path in saved:
        path.unlink()
    site.command("restore", "--from-tier", "--data-dir", tmp_path / "data")
    with contextlib.closing(Server(tmp_path, more=site.more)) as recovered:
        assert not read_topic(recovered, "cold")
        for path, content in saved.items():
            path.write_bytes(content)
        wait_until(lambda: read_topic(recovered, "cold")[:COUNT] == list(range(COUNT)), "they are copied", 40)


@pytest.mark.performance
def test_alarm_names_the_lost_records_of_a_shard_that_another_node_leads(tmp_path):
    store, timing = tmp_path / "store", {"heartbeat_interval": "500ms", "election_timeout": "3s"}
    more = to_toml(SMALL | {"tier.url": f"file://{store}"})
    with contextlib.closing(Cluster(tmp_path, data_shards=1, workers=1, more=more, settings=timing)) as cluster:
        ctl = Ctl(tmp_path, cluster.found().settle())
        ctl.run("setup", "--password-stdin", text=PASSWORD + "\n")
        cluster.joins_leaders = False
        leader = cluster.others(cluster.shard_leader(1))[0]
        ctl.run("cluster", "transfer-leader", leader.name)
        wait_until(lambda: cluster.settle() is leader, "the shards have different leaders")
        api = Api(leader, "admin", PASSWORD)
        with kafka.RawClient(leader.address("kafka")) as wire:
            kafka.create_topic(wire, "events", 4)
        producer = Producer({"bootstrap.servers": "{}:{}".format(*leader.address("kafka")), "log_level": 0})
        producer.produce("events", value(0), partition=0)
        assert producer.flush(30) == 0
        let_time_pass(8, "the record is uploaded and evicted")
        for path in store.rglob("*.pack"):
            if MARKER in path.read_bytes():
                path.unlink()
        assert not read_topic(cluster.shard_leader(1), "events")
        named = "shard 1: .*offsets 0 to 0 of stream events partition 0"
        wait_until(lambda: re.search(named, str(api.all("alarms?raised=true"))), "the alarm names it", 30)
        assert re.search(named, api.get("storage")["tier"]["fault"])
        assert cluster.settle() is not cluster.shard_leader(1)
        assert api.request("POST", "streams/events/purge", {"lost": True})[0] < 300
        wait_until(lambda: not api.get("storage")["tier"]["fault"], "the fault ends", 30)
