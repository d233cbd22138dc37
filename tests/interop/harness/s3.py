"""A real S3 server for the object tier and backups: SeaweedFS, on ports that are reserved for it."""

import http.client
import json
import os
import signal
import subprocess
import urllib.parse
import urllib.request
import uuid
import xml.etree.ElementTree as ElementTree
from pathlib import Path

from .server import HOST, reserve_port
from .waiting import wait_until

ACCESS_KEY, SECRET_KEY = "robust", "correct-secret"
BUCKET = "robust"
ROOT = Path(__file__).resolve().parents[3]


def weed():
    """Returns the path of the program, which is installed on first use."""
    cache = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq")
    path = cache / "peers/seaweedfs/bin/weed"
    if not path.exists():
        subprocess.run([ROOT / "scripts/install-peers.sh", "seaweedfs"], check=True)
    return path


class S3:
    """One process with a master, a volume server, a filer and the S3 gateway.

    A signed request needs the right key. The tests themselves send anonymous requests, which are allowed too.
    """

    def __init__(self, directory, volume_mib=64, host=HOST, port=None):
        self.directory, self.host = Path(directory), host
        actions = ["Admin", "Read", "Write", "List"]
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identities = [
            {"name": "robust", "credentials": credentials, "actions": actions},
            {"name": "anonymous", "actions": actions},
        ]
        (self.directory / "s3.json").write_text(json.dumps({"identities": identities}))
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        ports = {name: reserve_port() for name in names}
        ports["s3.port"] = port or ports["s3.port"]
        self.port, self.ports = ports["s3.port"], list(ports.values())
        self.master_port = ports["master.port"]
        options = ports | {
            "dir": self.directory,
            "ip": host,
            "ip.bind": host,
            "master.volumeSizeLimitMB": volume_mib,
            "master.electionTimeout": "1s",
            "volume.max": 1000,
            "volume.minFreeSpace": "100MiB",
            "s3.config": self.directory / "s3.json",
            "s3.port.iceberg": 0,
        }
        command = [weed(), "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
        self.log = self.directory / "weed.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            wait_until(self._is_writable, "SeaweedFS stores an object", 90)
        except BaseException:
            self.close()
            raise

    def _is_writable(self):
        assert self.process.poll() is None, self.log.read_text()[-3000:]
        try:
            self.request("PUT", "")
            # A new master can store one object, and then block all writes for 15 s while it adds volumes.
            return all(self.request("PUT", "ready", b"x" * 100_000)[0] == 200 for _ in range(2))
        except OSError:
            return False

    def request(self, method, key, body=None):
        connection = http.client.HTTPConnection(self.host, self.port, timeout=30)
        try:
            connection.request(method, f"/{BUCKET}/{key}", body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def sizes(self, prefix):
        """Returns the size of each object below a prefix, by its key."""
        sizes, query = {}, {"list-type": 2, "prefix": f"{prefix}/"}
        while True:
            status, body = self.request("GET", f"?{urllib.parse.urlencode(query)}")
            assert status == 200, body
            page = ElementTree.fromstring(body)
            sizes |= {one.findtext("{*}Key"): int(one.findtext("{*}Size")) for one in page.findall("{*}Contents")}

            if page.findtext("{*}IsTruncated") != "true":
                return sizes
            query["continuation-token"] = page.findtext("{*}NextContinuationToken")

    def keys(self, prefix):
        """Returns the sorted keys of the objects below a prefix."""
        return sorted(self.sizes(prefix))

    def packs(self, prefix):
        """Returns the keys of the objects that have records."""
        return [key for key in self.keys(prefix) if key.endswith(".pack")]

    def get(self, key):
        status, body = self.request("GET", key)
        assert status == 200, body
        return body

    def put(self, key, body):
        assert self.request("PUT", key, body)[0] == 200

    def delete(self, key):
        assert self.request("DELETE", key)[0] == 204

    def vacuum(self, garbage_share):
        """Frees the space of deleted objects, in the volumes in which they have at least this share."""
        url = f"http://{self.host}:{self.master_port}/vol/vacuum?garbageThreshold={garbage_share}"
        with urllib.request.urlopen(url, timeout=900) as response:
            response.read()

    def pause(self):
        """Begins an outage in which requests get no answer."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)

    def close(self):
        self.process.kill()
        self.process.wait(10)
        for port in self.ports:
            for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                socket.unlink()

    def settings(self):
        """Returns the settings for a server that uses a new prefix."""
        prefix = uuid.uuid4().hex[:10]
        return prefix, {
            "tier.url": f"s3://{BUCKET}/{prefix}/tier",
            "backup.url": f"s3://{BUCKET}/{prefix}/safe",
            "object_store.endpoint": f"http://{self.host}:{self.port}",
            "object_store.access_key_id": ACCESS_KEY,
            "object_store.secret_access_key": SECRET_KEY,
        }


def to_toml(settings):
    """Renders settings with names such as `tier.url` as sections."""
    sections = {}
    for key, value in settings.items():
        section, name = key.split(".")
        sections.setdefault(section, []).append(f"{name} = {json.dumps(value)}\n")
    return "".join(f"[{section}]\n{''.join(lines)}" for section, lines in sections.items())
