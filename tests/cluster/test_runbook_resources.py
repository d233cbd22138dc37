"""The remedies of the runbook for the process, the disk, the memory and the clock of a server."""

import contextlib
import os
import re
import resource
import shutil
import socket

import pika
import pytest

import operations
from harness import mqtt
from harness.certificates import CertificateAuthority
from harness.runbook import remedy
from harness.tasks import ADMIN
from harness.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.slow

MIB = 1 << 20
DAY = 86_400
# A body that shrinks would not fill the disk.
BODY = os.urandom(500_000)
ONE_PARTITION = {"default_stream.partitions": 1, "default_stream.max_bytes": "none"}


def is_stored(node, topic="probe", body=b"x"):
    with mqtt.Client(node.address("mqtt")) as client:
        return not client.publish(topic, body, 1).is_failure


def fill_disk(node):
    with mqtt.Client(node.address("mqtt")) as client:
        while not client.publish("filler", BODY, 1).is_failure:
            pass


def test_failed_start_names_its_cause(installation):
    installation.start()
    node = installation.front
    node.kill()
    settings = node.more
    node.more += '[memory]\nbudget = "much"\n'
    node.start()
    assert node.process.wait(TIMEOUT) != 0

    with remedy(node, "RobustDown", ADMIN):
        assert "memory.budget" in node.log().splitlines()[-1]
        node.more = settings
        node.start()
        installation.settle()


@pytest.mark.parametrize("action", ["limit", "purge", "enlarge"])
def test_full_disk_accepts_messages_again(installation, action):
    installation.start(ONE_PARTITION, disk="256m" if action == "limit" else "96m")
    publisher = installation.enter_context(mqtt.Client(installation.front.address("mqtt")))
    fill_disk(installation.front)

    def publish():
        # This takes the space that the server frees by itself.
        publisher.publish("filler", BODY, 1)

    with (
        remedy(installation, "RobustDiskSpace", ADMIN, load=publish) as entry,
        remedy(installation, "RobustNotReady", ADMIN, load=publish),
        remedy(installation, "RobustPublishingRefused", ADMIN, load=publish) as refused,
    ):

        def has_reason():
            publish()
            body = refused.node.http("/health/ready")[1]
            return "publishing blocked" in body and "disk" in body

        wait_until(has_reason, "the health check gives the reason", interval=0.1)
        assert re.search(r"stream bytes +[\d.]+ MiB", entry.run("robust-ctl disk"))
        if action == "limit":
            entry.run("robust-ctl stream alter _default --max-bytes 100MiB")
        elif action == "purge":
            entry.run("robust-ctl stream purge _default")
        else:
            installation.leave_free(100 * MIB)
    assert is_stored(installation.front, body=BODY)


def offline_session(node):
    with mqtt.Client(node.address("mqtt"), mqtt.V311, "abandoned", clean=False) as client:
        client.subscribe("filler", 1)


def test_disk_that_a_session_has_filled_is_freed(installation):
    settings = {"default_stream.max_bytes": "1MiB", "limits.drop_offline_backlogs": False}
    installation.start(settings, disk="96m")
    offline_session(installation.front)
    fill_disk(installation.front)

    with (
        remedy(installation, "RobustDiskSpace", ADMIN, seconds=90) as disk,
        remedy(installation, "RobustBacklog", ADMIN) as backlog,
    ):
        # The server ranks its backlogs only now and then, so the alarm can get their names later.
        wait_until(
            lambda: "session abandoned" in backlog.run("robust-ctl alarms"), "the session is named", 60, interval=1
        )
        session = disk.run("robust-ctl session list --slowest", "-o", "name").strip()
        backlog.run("robust-ctl session delete", session)
    assert is_stored(installation.front, body=BODY)


@pytest.mark.parametrize("action", ["reconnect", "delete"])
def test_offline_session_stops_losing_messages(installation, action):
    installation.start({"default_stream.max_bytes": "1MiB"}, disk="96m")
    offline_session(installation.front)
    for _ in range(80):
        assert is_stored(installation.front, "filler", BODY)
    assert is_stored(installation.front, "filler", b"last")

    def is_nearly_full():
        # A cluster node frees some space by itself.
        installation.leave_free(5 * MIB)
        return any("that session abandoned had not" in node.log() for node in installation.nodes)

    wait_until(is_nearly_full, "the disk stays nearly full", 40, interval=1)
    with remedy(installation, "RobustRecordsLost", ADMIN) as entry:
        assert "session abandoned has lost" in entry.run("robust-ctl lag -o wide")
        installation.let_first_election_age()
        if action == "delete":
            (session,) = installation.api.all("sessions")
            entry.run("robust-ctl session delete", session["id"])
        else:
            with mqtt.Client(installation.front.address("mqtt"), mqtt.V311, "abandoned", clean=False) as client:
                while client.next().payload != b"last":
                    pass

        def is_unpinned():
            return installation.metric(entry.node, "robust_pinned_bytes") < MIB

        wait_until(is_unpinned, "the session pins no records", 60, interval=0.2)
        if action == "reconnect":
            entry.acknowledge()


def test_queue_is_purged_while_the_memory_is_exhausted(installation):
    leader = installation.start({"memory.budget": "4MiB"})
    with operations.amqp_channel(leader) as channel, pytest.raises(pika.exceptions.NackError):
        channel.queue_declare("unread")
        while True:
            channel.basic_publish("", "unread", BODY[:20_000])

    # The queues cannot take the whole budget, so idle connections take the rest.
    with contextlib.ExitStack() as clients:
        with contextlib.suppress(OSError):
            while True:
                clients.enter_context(operations.nats_client(leader).socket)

        with remedy(installation, "RobustMemory", ADMIN) as entry:
            assert not leader.is_ready()
            entry.run("robust-ctl queue purge", "unread")
        operations.write_mqtt(leader)


def test_slow_syncs_end_with_their_cause(installation, tmp_path):
    flag = tmp_path / "slow"
    installation.preload("slow_syncs", SLOW_SYNCS_DIR="/", SLOW_SYNCS_FLAG=flag)
    installation.start({"alarms.max_fsync_latency": "500ms"})
    flag.touch()

    with remedy(installation, "RobustSlowSyncs", ADMIN, load=lambda: is_stored(installation.front)):
        flag.unlink()


@pytest.mark.parametrize("installation", [1], indirect=True)
def test_async_stream_does_not_wait_for_slow_syncs(installation, tmp_path):
    flag = tmp_path / "slow"
    installation.preload("slow_syncs", SLOW_SYNCS_DIR="/", SLOW_SYNCS_FLAG=flag)
    node = installation.start({"alarms.max_fsync_latency": "500ms"})
    flag.touch()

    def syncs():
        return installation.metric(node, "robust_storage_sync_seconds_count")

    with remedy(node, "RobustSlowSyncs", ADMIN, load=lambda: is_stored(node)):
        installation.ctl.run("stream", "create", "readings", "--durability", "async")
        before = syncs()
        assert all(is_stored(node, "readings") for _ in range(40))
        assert syncs() - before < 20
        flag.unlink()


def test_storage_continues_when_its_disk_responds_again(installation, tmp_path):
    flag = tmp_path / "hung"
    installation.start()
    node = installation.front
    installation.preload("hung_syncs", HUNG_SYNCS_DIR="/", HUNG_SYNCS_FLAG=flag)
    installation.restart(node)
    flag.touch()

    with mqtt.Client(installation.settle().address("mqtt")) as client:
        client.paho.publish("state", b"on", 1, retain=True)
        with remedy(node, "RobustStorageStalled", ADMIN, seconds=60):
            flag.unlink()
    assert_retained(installation, node, b"on")


def assert_retained(installation, node, payload):
    """Asserts that the storage of a node has the retained message of the topic `state`."""
    if installation.is_cluster:
        installation.cluster.hand_over(node)
    with mqtt.Client(node.address("mqtt")) as client:
        client.subscribe("state", 1)
        assert client.next().payload == payload


def test_restart_after_a_failed_fsync_keeps_the_acknowledged_messages(installation, tmp_path):
    flag = tmp_path / "failing"
    installation.start()
    node = installation.front
    installation.preload("failing_syncs", FAILING_SYNCS_FLAG=flag)
    leader = installation.restart(node)
    with mqtt.Client(leader.address("mqtt")) as client:
        assert not client.publish("state", b"on", 1, retain=True).is_failure
        flag.touch()
        client.paho.publish("other", b"unknown", 1, retain=True)

        with remedy(node, "RobustStoragePoisoned", ADMIN, restarts=True):
            flag.unlink()
            installation.restart(node)
    assert_retained(installation, node, b"on")
    assert is_stored(node)


@pytest.mark.skipif(not shutil.which("gdb"), reason="needs gdb")
def test_hung_worker_fails_the_liveness_check_and_a_restart_ends_it(installation):
    installation.preload("hung_receives")
    installation.start()
    node = installation.front
    with socket.create_connection(node.address("mqtt")) as client:
        client.sendall(b"HANG")

        with remedy(node, "RobustWorkerHangs", ADMIN) as entry:
            assert "pause" in entry.run("gdb -p PID -batch -ex 'thread apply all bt'", PID=node.process.pid)
            wait_until(lambda: node.http("/health/live")[0] == 503, "the supervisor notices it", 40, interval=0.5)
            node.kill()
            node.start()
            installation.settle()
    assert is_stored(node)


@pytest.mark.parametrize("action", ["raise the limit", "close the connections"])
def test_open_files_fall_below_their_limit(installation, action):
    installation.start()
    node = installation.front
    pid = node.process.pid
    usual = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as leaked:
        for _ in range(200):
            leaked.enter_context(operations.nats_client(node).socket)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 30, usual[1]))

        with remedy(node, "RobustOpenFiles", ADMIN):
            if action == "raise the limit":
                resource.prlimit(pid, resource.RLIMIT_NOFILE, usual)
            else:
                leaked.close()


def test_renewed_certificate_is_loaded_without_a_restart(installation, tmp_path):
    authority = CertificateAuthority(tmp_path / "authority")
    certificate, key = authority.sign("server", "localhost", "DNS:localhost", days=2)
    installation.start({"tls.certificates": [str(certificate)], "tls.keys": [str(key)]}, tls=True)

    with remedy(installation, "RobustCertificate", ADMIN, seconds=90):
        authority.sign("server", "localhost", "DNS:localhost")


@pytest.mark.parametrize("action", ["correct", "accept"])
def test_implausible_clock_is_corrected_or_accepted(installation, action):
    installation.control_clocks()
    installation.start()
    assert is_stored(installation.front)
    for node in installation.nodes:
        node.stop()
    installation.move_clocks(system=60 * DAY)
    for node in installation.nodes:
        node.start(installation.environment)
    installation.settle()

    with remedy(installation, "RobustClock", ADMIN) as entry:
        if action == "correct":
            installation.move_clocks(system=-60 * DAY)
        else:
            entry.run("robust-ctl clock accept", node=installation.front)
    assert is_stored(installation.front)
