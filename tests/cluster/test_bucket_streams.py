"""Nothing is lost or left behind while the records of a bucket stream are only in staged objects (ADR 176)."""

import contextlib
import re
import shutil

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from harness import bucket_streams, kafka, librdkafka, tasks, tier
from harness.api import Api
from harness.bucket_streams import BATCH_RECORDS, LARGE_BATCHES, STAGED_BYTES
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.kafka_tier import pending_uploads
from harness.s3 import S3, to_toml
from harness.s3_proxy import Fault, S3Proxy
from harness.stored_files import expand, read_expanded
from harness.waiting import SCALE, TIMEOUT, wait_until
from installation import PATIENT
from sites import Sites
from test_catch_up import RECEIVED
from test_shard_recovery import LOGIN
from test_tier_moves import Site

COUNT = 4 * BATCH_RECORDS
BYTES = COUNT * tier.RECORD_BYTES
# With the default delays, a staged object waits a minute for its pack.
SETTINGS = {"storage.segment_bytes": "1MiB", "tier.max_disk_percent": 100}
ERASURE_SECONDS = 80
# With these, it waits half of the deletion delay.
ERASING = {"tier.delete_delay": "16s"} | {f"{part}.erase_within": f"{ERASURE_SECONDS}s" for part in ("tier", "storage")}
ALARM = 'robust_alarm{alarm="object_tier"}'


class BucketSite(Site):
    """A cluster with the bucket stream `events`. Its bucket is the directory `store`, or else in `s3`."""

    def __init__(self, cluster, store=None, s3=None, prefix=None):
        super().__init__(cluster, s3, prefix)
        self.store, self.node = store, cluster.settle()
        self.ctl, self.api = tasks.administrator(cluster.directory, self.node), Api(self.node, **tasks.ADMIN)
        bucket_streams.create(self.api, "events")
        self.writer = self.new_writer()

    def new_writer(self, first=0, **settings):
        settings |= LARGE_BATCHES | {"bootstrap.servers": kafka.bootstrap(*self.cluster.nodes)}
        writer = tier.Writer(self.node, "events", **settings)
        writer.sent = first
        return writer

    def routes(self):
        return bucket_streams.routes(self.api, "events")

    def stage(self):
        """Writes until `BYTES` more are staged, and proves that they are in no pack."""
        first = self.writer.sent
        bucket_streams.await_staged(self.api, "events", BYTES, lambda: self.writer.write(BATCH_RECORDS))
        self.assert_only_staged(first)

    def assert_only_staged(self, first=0):
        """Asserts that no pack has a record from an offset on."""
        (unpacked,) = pending_uploads(self.cluster.running()[0], 1)
        assert 0 <= unpacked <= first
        assert sum(node.metric(STAGED_BYTES) for node in self.cluster.running()) >= BYTES

    def check(self, node=None):
        """Compares all acknowledged records."""
        tier.check_kafka(node or self.cluster.settle(), "events", self.writer.sent)

    def check_in_zone_of(self, node, first=0):
        with contextlib.closing(tier.kafka_reader(node, "events", first, node.settings["zone"])) as reader:
            tier.expect_records(reader, range(first, self.writer.sent))

    def use_leader(self):
        """Sends further requests to the leader, as soon as there is one."""
        self.node = self.cluster.settle()
        self.api = Api(self.node, **tasks.ADMIN)

    def restore(self, *arguments):
        """Replaces the data directory of the only node."""
        self.node.wipe()
        self.run("restore", "--init", *arguments)
        self.restart()


def numbers_in(content):
    """Returns the numbers of the records in some bytes. It misses one whose start is in two blocks of an object."""
    return {int(digits) for digits in re.findall(rb"(\d{12})" + tier.MARKER, content)}


def numbers_below(*directories):
    numbers = set()
    for path in (path for directory in directories for path in directory.rglob("*") if path.suffix != ".reserve"):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            numbers |= numbers_in(read_expanded(path))
    return numbers


def size_below(directory):
    return sum(path.stat().st_size for path in directory.rglob("*"))


def cache_of(node):
    return node.data / "object-cache"


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def proxy(stack, tmp_path):
    (tmp_path / "s3").mkdir()
    stack.callback(shutil.rmtree, tmp_path / "s3")
    s3 = stack.enter_context(contextlib.closing(S3(tmp_path / "s3")))
    return stack.enter_context(contextlib.closing(S3Proxy(s3)))


@pytest.fixture
def start(stack, tmp_path, monkeypatch):
    """A function that starts a node in each zone. Without a proxy, the bucket is a directory."""

    def start_site(zones, more=None, proxy=None, **cluster_settings):
        if not proxy:
            monkeypatch.setenv(bucket_streams.PATIENT_STAGING, "1")
        store = tmp_path / "store"
        prefix, settings = proxy.settings() if proxy else (None, {"tier.url": f"file://{store}"})
        settings |= SETTINGS | {"backup.url": f"file://{tmp_path}/backups"} | (more or {})

        cluster = Cluster(tmp_path, workers=2, more=to_toml(settings), settings=PATIENT | cluster_settings)
        stack.enter_context(contextlib.closing(cluster))
        stack.callback(lambda: print(cluster.log()))
        return BucketSite(cluster.found(len(zones), zones), store, proxy and proxy.s3, prefix)

    return start_site


def test_next_leader_reads_the_staged_records_and_stages_more(start):
    site = start("abc", election_timeout="1s")
    site.stage()

    site.node.kill()
    site.use_leader()
    site.check()
    site.stage()
    tier.check_jetstream(site.node, "events", site.writer.sent)


@pytest.mark.slow
def test_backup_restores_staged_records_without_the_tier(start):
    site = start("a")
    site.stage()
    site.ctl.run("backup", "create")
    site.assert_only_staged()

    site.node.kill()
    shutil.rmtree(site.store)
    site.restore()
    site.check()
    site.stage()
    site.check()


@pytest.mark.slow
def test_recovery_from_the_tier_has_the_staged_records_of_its_image(start):
    site = start("a", {"tier.catalog_interval": "1s"})
    site.stage()
    # The first of these images can come from an earlier checkpoint.
    for name in ("first", "second"):
        before = site.catalogs().get(HOME)
        bucket_streams.create(site.api, name, bucket=False)
        wait_until(lambda old=before: site.catalogs().get(HOME) != old, "a new image", 30, interval=0.3)
    site.assert_only_staged()

    site.node.kill()
    directory = site.store / site.catalogs()[HOME][0]
    site.restore("--from-tier")
    site.check()

    # The recovered node must not depend on the objects of the lost one.
    wait_until(lambda: site.node.log().count("all objects have been copied") == 2, "the objects are copied", 60)
    site.node.kill()
    shutil.rmtree(directory)
    site.restart()
    site.check()


@pytest.mark.slow
def test_standby_has_no_payloads_and_reads_them_from_the_bucket_after_its_promotion(stack, tmp_path):
    more = to_toml(SETTINGS | {"tier.url": f"file://{tmp_path}/store"})
    sites = stack.enter_context(contextlib.closing(Sites(tmp_path, more=more, settings=PATIENT)))
    stack.callback(lambda: print(sites.primary.log(), sites.standby.log()))
    old, new = sites.start().nodes
    site = BucketSite(sites.primary)
    site.stage()

    sites.await_copy()
    site.assert_only_staged()
    assert len(numbers_below(new.data)) <= site.writer.sent - COUNT
    old.kill()
    sites.promote("--force")
    site.check(new)


@pytest.mark.slow
@pytest.mark.parametrize("is_empty", [False, True], ids=["returning", "new"])
def test_replica_catches_up_without_the_payloads_and_serves_them(start, is_empty):
    site = start("abc", retained_log_bytes="1MiB")
    replica = site.cluster.others(site.node)[0]
    replica.stop()
    if is_empty:
        replica.wipe()
    site.stage()
    routes = site.routes()

    replica.start()
    site.cluster.settle()
    site.assert_only_staged()
    assert replica.metric(RECEIVED) < routes.total() - 0.9 * routes["staged"]
    site.check_in_zone_of(replica)
    site.cluster.hand_over(replica)
    site.check()


@pytest.mark.slow
def test_stream_adds_up_the_routes_of_its_partitions_on_all_shards(start):
    site = start("a")
    site.ctl.run("cluster", "add-shard", "--yes")
    wait_until(lambda: site.cluster.shards()[-1]["active"], "the new shard is active", SETTLE_TIMEOUT)
    bucket_streams.create(site.api, "spread", partitions=2, bucket=False)
    bucket_streams.set_mode(site.api, "spread", True)
    assert {partition["shard"] for partition in site.api.get("streams/spread")["partition_details"]} == {1, 2}

    for partition in range(2):
        librdkafka.write(site.node, "spread", bytes(600_000), partition=partition)
    wait_until(lambda: bucket_streams.routes(site.api, "spread").total() > 1_200_000, "both shards have reported")


@pytest.mark.slow
def test_partition_moves_with_its_staged_records_and_leaves_none_behind(start):
    site = start("a", ERASING)
    site.ctl.run("cluster", "add-shard", "--yes")
    wait_until(lambda: site.cluster.shards()[-1]["active"], "the new shard is active", SETTLE_TIMEOUT)
    site.stage()

    site.move(2)
    site.check()
    # The home learns the routes of another shard from its next report.
    wait_until(lambda: site.routes()["staged"] == 0, "the new shard has reported")
    bucket_streams.await_staged(site.api, "events", 1, lambda: site.writer.write(BATCH_RECORDS))
    site.node.kill()
    site.restart()
    site.check()

    assert site.api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: not numbers_below(site.store), "the bucket has no payload", ERASURE_SECONDS / SCALE, 0.5)


@pytest.mark.slow
def test_deleted_records_leave_the_bucket_and_the_caches_in_time(start):
    site = start("abc", ERASING)
    follower = site.cluster.others(site.node)[0]
    site.stage()
    site.check_in_zone_of(follower)

    # The deletion ends within a batch.
    first = site.writer.sent - BATCH_RECORDS // 2
    deleted = set(range(first))
    for place in (site.store, cache_of(site.node), cache_of(follower)):
        wait_until(lambda place=place: numbers_below(place) & deleted, f"{place} has the records")
    site.assert_only_staged()

    admin = AdminClient(librdkafka.settings(site.node))
    for done in admin.delete_records([confluent_kafka.TopicPartition("events", 0, first)]).values():
        done.result(TIMEOUT)

    places = [site.store, *(node.data for node in site.cluster.nodes)]
    wait_until(lambda: not numbers_below(*places) & deleted, "the records are erased", ERASURE_SECONDS / SCALE, 1)
    site.check_in_zone_of(follower, first)


@pytest.mark.slow
def test_staged_objects_of_the_leader_and_of_another_node_are_encrypted(start):
    site = start("abc", {"object_store.encryption_key": "k" * 32})
    gateway, reader = site.cluster.others(site.node)
    site.stage()

    site.writer = site.new_writer(site.writer.sent, **bucket_streams.client_in(gateway.settings["zone"]))
    sent = 'robust_object_store_bytes_total{store="tier",direction="sent"}'

    def has_uploaded():
        site.writer.write(COUNT)
        return gateway.metric(sent) > BYTES / 2

    wait_until(has_uploaded, "the producer's node uploads its batches", SETTLE_TIMEOUT)
    site.assert_only_staged()
    site.check_in_zone_of(reader)

    for place in (site.store, cache_of(site.node), cache_of(reader)):
        wait_until(lambda place=place: size_below(place) >= BYTES, f"{place} has the objects")
    assert not numbers_below(site.store, *map(cache_of, site.cluster.nodes))


@pytest.mark.slow
def test_quota_of_a_tenant_counts_the_size_of_its_staged_records(start):
    site = start("a")
    admin = Api(site.node, **tasks.ADMIN)
    assert admin.request("PUT", "tenants/acme")[0] == 200
    site.node.stop()
    site.node.more += to_toml({"security.port_tenants": [f"{site.node.ports['kafka']}=acme"]})
    site.restart()

    site.api.headers["Tenant"] = "acme"
    bucket_streams.create(site.api, "events")
    site.writer = site.new_writer()
    site.stage()
    stored = site.writer.sent * tier.RECORD_BYTES

    def is_rejected():
        with kafka.RawClient(site.node.address("kafka")) as wire:
            error = kafka.produce(wire, "events", kafka.batch([(None, b"x", [])])).error_code
        assert error in (0, confluent_kafka.KafkaError.KAFKA_STORAGE_ERROR)
        return error != 0

    def set_quota(size):
        assert admin.request("PUT", "quotas/tenant:acme", {"stored_bytes": int(size)})[0] < 300

    set_quota(0.95 * stored)
    wait_until(is_rejected, "the quota is exceeded", interval=0.1)
    set_quota(1.1 * stored)
    wait_until(lambda: not is_rejected(), "the quota has room", interval=0.1)
    site.assert_only_staged()
    site.check()


@pytest.mark.slow
def test_uploads_of_a_killed_leader_leave_no_orphan(start, proxy):
    # A new leader looks for orphans again after ten deletion delays.
    site = start("abc", ERASING | {"tier.delete_delay": "8s"}, proxy, election_timeout="1s")
    site.stage()

    def payloads():
        keys = site.s3.keys(site.prefix)
        return {key for key in keys if numbers_in(expand(site.s3.request("GET", key)[1]))}

    with proxy.injecting(Fault.LATE) as injection:

        def uploads():
            return [path.split("/", 2)[2] for path, size in injection.hits if size > tier.RECORD_BYTES]

        site.writer.send(COUNT)
        wait_until(uploads, "the leader is uploading")
        site.node.kill()
        proxy.stop_injecting()

        # The successor has looked for orphans when it stages records, so these uploads arrive too late for that.
        site.use_leader()
        site.writer.write(0)
        site.stage()
    orphans = set(uploads())
    wait_until(lambda: orphans <= payloads(), "the uploads have arrived")

    wait_until(lambda: orphans.isdisjoint(payloads()), "the orphans are deleted", 140, interval=1)
    site.check()
    assert site.api.request("DELETE", "streams/events")[0] == 204
    wait_until(lambda: not payloads(), "the bucket has no payload", 60, interval=1)


@pytest.mark.slow
def test_outage_fails_no_write_and_raises_the_alarm(start, proxy):
    site = start("abc", proxy=proxy)
    site.stage()
    # Without retries, a rejected write is an error.
    site.writer = site.new_writer(site.writer.sent, **{"enable.idempotence": False, "retries": 0})
    staged = site.routes()["staged"]

    with proxy.injecting(Fault.HANG, Fault.ERROR):
        site.writer.write(COUNT)
        wait_until(lambda: site.node.metric(ALARM), "the alarm is raised", 30, interval=0.2)
        site.writer.write(COUNT)
        routes = site.routes()
        assert routes["staged"] == staged and routes["slow_store"] >= BYTES
        # The leader has the staged objects in its cache.
        site.check()

    wait_until(lambda: not site.node.metric(ALARM), "the alarm is cleared", 60, interval=0.2)
    site.stage()
    site.check_in_zone_of(site.cluster.others(site.node)[0])


@pytest.mark.slow
def test_changes_of_the_mode_keep_idempotent_and_transactional_producers_exact(start):
    site = start("abc")
    zone = site.cluster.others(site.node)[0].settings["zone"]
    counts, routes = bucket_streams.change_modes(site.cluster.nodes, site.api, 20, zone)

    assert counts.pop("written") > COUNT and routes["staged"] >= BYTES
    assert not any(counts.values()), counts


@pytest.mark.slow
def test_share_group_and_pipeline_read_staged_records(start):
    site = start("a")
    site.stage()
    # A start empties the caches.
    site.node.kill()
    site.restart()
    expected = [tier.value(number) for number in range(site.writer.sent)]

    configs = {"share.auto.offset.reset": "earliest", "share.heartbeat.interval.ms": "100"}
    login = LOGIN | {"sasl.username": tasks.ADMIN["user"], "sasl.password": tasks.ADMIN["password"]}
    librdkafka.configure_group(site.node, "workers", configs, login)
    with confluent_kafka.ShareConsumer(librdkafka.settings(site.node, {"group.id": "workers"})) as worker:
        worker.subscribe(["events"])
        values = []

        def has_all():
            values.extend(message.value() for message in worker.poll(0.1))
            return len(values) >= len(expected)

        wait_until(has_all, "the share group has all records", 30)
    assert sorted(values) == expected

    bucket_streams.create(site.api, "copies")
    definition = tasks.table("pipeline", from_="events", to="copies")
    assert site.api.request("PUT", "pipelines/copy", {"definition": definition})[0] == 200
    tier.check_kafka(site.node, "copies", len(expected))
    site.assert_only_staged()
