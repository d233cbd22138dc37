"""Operates the Helm chart on a real control plane and kubelet, as docs/guides/deploy/kubernetes.md describes."""

import contextlib
import itertools
import json
import os
import time

import pika
import pytest
from confluent_kafka.admin import AdminClient

import operations
from harness import kafka, nats
from harness.ctl import Ctl
from harness.waiting import wait_until
from publishers import publishers
from release import PASSWORD, STEP_SECONDS, Release
from test_moves import remove
from workload import Workload, all_clients

# The clients are anonymous, and a busy machine must not cause a failover.
CONFIG = """
[security]
allow_remote_without_authentication = true
[backup]
url = "file:///backups"
[storage]
segment_bytes = "4MiB"
"""
CLUSTER_CONFIG = CONFIG + '[cluster]\nheartbeat_interval = "400ms"\nelection_timeout = "2s"\n'
BACKUP_CLAIM = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "backups"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}
# The pause between two operations of a client, in seconds.
PACE = 0.3
NAMESPACES = (f"test-{os.getpid()}-{number}" for number in itertools.count())


@pytest.fixture
def release(tmp_path, monkeypatch):
    assert os.uname().nodename == "kubernetes", "these tests need their own Kubernetes; run `make kubernetes`"
    monkeypatch.setenv("ROBUST_USER", "admin")
    monkeypatch.setenv("ROBUST_PASSWORD", PASSWORD)
    monkeypatch.setattr(pika.connection.Parameters, "DEFAULT_CREDENTIALS", pika.PlainCredentials("admin", PASSWORD))
    release = Release(tmp_path, next(NAMESPACES))
    release.kubectl("create", "--filename=-", given=json.dumps(BACKUP_CLAIM))
    release.values |= {
        "config": CLUSTER_CONFIG,
        "cluster": {"enabled": True, "existingSecret": "mq-secrets", "brokers": {"disconnectSeconds": 20}},
        "extraVolumes": [{"name": "backups", "persistentVolumeClaim": {"claimName": "backups"}}],
        "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}],
    }
    yield release
    (tmp_path / "resources.txt").write_text(release.kubectl("get", "all,pvc,events"))
    with contextlib.suppress(AssertionError):
        logs = release.kubectl("logs", "--selector=app.kubernetes.io/instance=mq", "--prefix", "--tail=-1")
        (tmp_path / "pods.log").write_text(logs)
    release.destroy()


@contextlib.contextmanager
def step(name, workload):
    began = time.monotonic()
    workload.history.add("note", text=name)
    yield
    workload.await_progress()
    print(f"{name}: {time.monotonic() - began:.0f} s", flush=True)


def loaded(release):
    """Returns a workload of all protocols, and its publishers."""
    workload = Workload(release, all_clients, PACE)
    writers = publishers(workload, PACE)
    workload.clients += writers
    return workload, writers


def test_cluster_grows_rolls_and_shrinks_under_load(release):
    release.apply()
    workload, writers = loaded(release)
    cluster = release.values["cluster"]
    with workload:
        with step("grow", workload):
            cluster["replicas"], cluster["brokers"]["replicas"] = 5, 3
            release.apply()
            wait_until(lambda: release.voters() == 5, "five nodes vote", STEP_SECONDS, interval=1)
        with step("roll", workload):
            release.values["image"]["tag"] = "new"
            release.apply()
            pods = [pod["spec"] for pod in release.pods()]
            assert [(pod["containers"][0]["image"], pod["serviceAccountName"]) for pod in pods] == [
                ("robustmq:new", "mq")
            ] * 8
        with step("shrink", workload):
            for number in (4, 3):
                remove(release, f"/nodes/mq-storage-{number}")
            cluster["replicas"], cluster["brokers"]["replicas"] = 3, 2
            release.apply()
            wait_until(lambda: release.voters() == 3, "three nodes vote", STEP_SECONDS, interval=1)
    print(workload.summary)
    for writer in writers:
        assert not writer.lost(), writer.name


@pytest.mark.parametrize("parts", [1, 2], ids=["node", "cluster"])
def test_backup_under_load_is_restored_onto_new_volumes(release, parts):
    if parts == 1:
        release.values |= {"cluster": {}, "config": CONFIG, "admin": {"existingSecret": "mq-secrets"}}
    else:
        release.values["cluster"]["dataShards"] = 2
    release.apply()
    workload, writers = loaded(release)
    with workload, step("back up", workload):
        counts = [len(writer.acknowledged) for writer in writers]
        backup = Ctl(release.directory, release).json("backup", "create")["backup"]
    release.destroy()

    release.values["restore"] = {"enabled": True, "arguments": [backup], "parts": parts}
    release.install()
    del release.values["restore"]
    release.install()
    release.settle()
    for writer, count in zip(writers, counts):
        assert not writer.lost(count), writer.name
    operations.prepare_probes(release)
    for write in operations.PROBES.values():
        write(release)


def test_broker_disconnects_gradually_and_returns_at_its_external_address(release):
    release.values["cluster"]["replicas"] = 1
    release.values["cluster"]["brokers"]["external"] = {"domain": "mq.example"}
    release.apply()
    names = ["mq-broker-0", "mq-broker-1"]

    def check_addresses():
        brokers = AdminClient({"bootstrap.servers": kafka.bootstrap(release)}).list_topics(timeout=30).brokers
        assert sorted(broker.host for broker in brokers.values()) == [f"{name}.mq.example" for name in names]
        for name in names:
            with nats.RawClient((f"{name}.mq.example", 4222)) as client:
                assert client.info["server_name"] == name

    check_addresses()
    clients, ends = [nats.RawClient(("mq-broker-0.mq.example", 4222)).ping() for _ in range(10)], []
    release.kubectl("delete", "pod", "mq-broker-0", "--wait=false")
    for client in clients:
        client.socket.settimeout(STEP_SECONDS)
        while client.line() is not None:
            pass
        ends.append(time.monotonic())
    assert ends[-1] - ends[0] > 3
    release.settle()
    check_addresses()
