"""A Spark Structured Streaming job with default settings reads MQTT topics by a pattern."""

import contextlib
import json
import os
import subprocess
from pathlib import Path
from urllib.parse import unquote, urlparse

import pytest

from harness.api import Api
from harness.cluster import BalancedCluster
from harness.kafka import JVM_OPTIONS, bootstrap, cache
from harness.mqtt import Client
from harness.paths import CLIENTS, ROOT
from harness.server import HOST, Server
from harness.waiting import wait_until

pytestmark = pytest.mark.jvm
# The launcher of Spark opens these packages too.
OPENED = [f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in ("java.lang.invoke", "java.nio", "sun.nio.ch")]


class Job:
    """The Spark job. It continues from its checkpoints when it is started again."""

    def __init__(self, servers, directory):
        subprocess.run([ROOT / "scripts/install-peers.sh", "spark"], check=True)
        self.servers = servers
        self.directory = directory
        self.log = directory / "spark.log"
        self.start()

    def start(self):
        jars = ":".join(map(str, sorted(cache().glob("peers/spark/*.jar"))))
        command = ["java", *JVM_OPTIONS, "-Xmx768m", *OPENED, "-cp", jars, CLIENTS / "spark/CopyReadings.java"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*command, self.servers, self.directory],
                cwd=self.directory,
                env=os.environ | {"SPARK_LOCAL_IP": HOST, "SPARK_LOCAL_DIRS": str(self.directory)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def files(self, pattern):
        assert self.process.poll() is None, self.log.read_text()[-8000:]
        return list(self.directory.glob(pattern))

    def output(self):
        """Returns the lines of the files that the sink lists as committed."""
        batches = self.files("output/_spark_metadata/[0-9]*")
        # The first line of each list is its version.
        urls = {json.loads(line)["path"] for batch in batches for line in batch.read_text().splitlines()[1:]}
        return [line for url in urls for line in Path(unquote(urlparse(url).path)).read_text().splitlines()]

    def close(self):
        self.process.kill()
        self.process.wait(30)


def expire_all(server):
    """Lowers the retention time until the default stream is empty, so that no other step depends on timing."""

    def is_empty():
        return Api(server).get("streams/_default")["records"] == 0

    assert Api(server).request("PATCH", "streams/_default", {"max_age_ms": 3_000})[0] < 300
    wait_until(is_empty, "all records expire", 60, interval=0.2)
    assert Api(server).request("PATCH", "streams/_default", {"max_age_ms": 3_600_000})[0] < 300


@pytest.mark.parametrize("kind", [Server, BalancedCluster], ids=["restart", "failover"])
def test_spark_reads_each_record_once_and_reports_only_a_real_loss(kind, tmp_path):
    sent = []

    def publish(*devices):
        with Client(server.address("mqtt")) as client:
            for device in devices:
                sent.append(f"{device} {len(sent)}")
                client.publish(f"site/{device}", sent[-1].encode(), qos=1)
                client.publish("unrelated", b"", qos=1)

    def check_output():
        wait_until(lambda: len(job.output()) >= len(sent), "the job has copied all records", 300, interval=0.2)
        assert sorted(job.output()) == sorted(sent)

    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(kind(tmp_path, workers=2)))
        servers = bootstrap(*server.cluster.nodes) if kind is BalancedCluster else bootstrap(server)
        job = stack.enter_context(contextlib.closing(Job(servers, tmp_path)))
        wait_until(lambda: job.files("checkpoints/sources/0/0"), "the job has its first offsets", 300, interval=0.2)

        publish("busy", "door", "window", *["busy"] * 20)
        check_output()

        # The door has been silent for longer than the retention, and the meter is new.
        expire_all(server)
        publish("busy", "door", "meter")
        check_output()

        # The window stays silent until after the crash.
        publish(*["busy"] * 20)
        server.kill_and_restart()
        publish("busy", "window", "pump", "door")
        check_output()

        job.close()
        publish("door")
        expire_all(server)
        publish("door")
        job.start()
        assert job.process.wait(300) != 0
        assert "Some data may have been lost" in job.log.read_text()
