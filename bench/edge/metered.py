#!/usr/bin/env python3
"""Measures what one site with the edge profile costs on a link with TLS, and on its flash.

    sudo unshare --net --mount bench/edge/metered.py --server SERVER [--seconds 600] [--only idle,refused]

idle, refused  The IP bytes per day of a link without messages, and of one whose login the hub refuses. The second is
               the bytes of one attempt times the attempts of the first day.
failing        The same as idle, while a pipeline rejects a reading each second and a webhook cannot connect.
requesting     The same as idle, after one request in each direction.
readings       The IP bytes and the bytes of written sectors per MQTT message of 98 bytes, at QoS 0 and one per second.
delayed        The same with sync.upload_delay = "10s".
flushed        The same with sync.flush_interval = "10s".
lazytime       The same as flushed, on a file system with the mount option lazytime.

Each site has an ext4 file system on a loop device, so the sectors include its journal. The measurements run at the same
time. The script needs the Python environment of the tests, and prints one JSON object per measurement.
"""

import argparse
import contextlib
import importlib
import json
import os
import random
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path[:1] = [str(Path(__file__).resolve().parents[2] / "tests/interop")]
api, certificates, mqtt, nats, probes, server, sync, tasks, waiting = (
    importlib.import_module(f"harness.{name}")
    for name in ("api", "certificates", "mqtt", "nats", "probes", "server", "sync", "tasks", "waiting")
)

# The limit that the test of the backoff in leaf_links/redial.rs checks.
ATTEMPTS_PER_DAY = 110
WARMUP_SECONDS = 15
ETHERTYPE_IP, SYN = 0x0800, 0x02
# The alarm rule_failing follows after a minute, and is reported once.
FAILING_WARMUP_SECONDS = 80
FAILING_RULES = tasks.table("pipeline", name="p", from_="raw/#", to="store/warm", filter="value.celsius > 8")
FAILING_RULES += tasks.table("connector", name="c", type="sink", from_="raw/#", url=f"http://{server.HOST}:1/hook")
IDLE_LINKS = ("idle", "failing", "requesting")
SETTINGS = {
    "idle": {},
    "failing": {"more": FAILING_RULES},
    "requesting": {},
    "refused": {"password": "wrong"},
    "readings": {},
    "delayed": {"upload_delay": "10s"},
    "flushed": {"flush_interval": "10s"},
    "lazytime": {"flush_interval": "10s"},
}


class Meter:
    """Counts the IP bytes and the connections of a port on the loopback interface."""

    def __init__(self, port):
        self.port, self.bytes, self.connections = port, 0, 0
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        self.socket.bind(("lo", ETHERTYPE_IP))
        threading.Thread(target=self.count, daemon=True).start()

    def count(self):
        while packet := self.socket.recv(128):
            if packet[9] == socket.IPPROTO_TCP and self.port in struct.unpack_from("!HH", packet, 20):
                self.bytes += int.from_bytes(packet[2:4])
                self.connections += packet[33] == SYN


@contextlib.contextmanager
def flash(directory, is_lazy):
    """Mounts a new file system, and yields a function that returns the bytes of its written sectors."""
    image = directory.with_suffix(".img")
    directory.mkdir()
    options = "lazy_itable_init=0,lazy_journal_init=0"
    subprocess.run(["mkfs.ext4", "-b", "4096", "-E", options, image, "4G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop,noatime" + ",lazytime" * is_lazy, image, directory], check=True)
    device = directory.stat().st_dev

    def written():
        subprocess.run(["sync", "--file-system", directory], check=True)
        return 512 * int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6])

    try:
        yield written
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def reading():
    values = f'"temperature":{random.uniform(20, 25):.2f},"humidity":{random.uniform(40, 50):.1f}'
    return f'{{"device":"freezer-00042","time":{time.time_ns() // 10**6},{values},"status":"ok"}}'.ljust(98).encode()


def measure(name, seconds):
    with (
        tempfile.TemporaryDirectory() as directory,
        flash(Path(directory, "s1"), name == "lazytime") as written,
        sync.Network(directory) as network,
    ):
        authority = certificates.CertificateAuthority(Path(directory, "ca"))
        certificate, key = authority.sign("server", "server", f"IP:{server.HOST}")
        address, password = f"{server.HOST}:{network.port}", probes.init_admin(network.home("hub"))
        text = f'[leafnode]\ntls_listen = ["{address}"]\n[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n'
        hub = server.Server(network.home("hub"), more=text + '[[stream]]\nname = "prices"\nfilters = ["prices/#"]\n')
        network.callback(hub.close)
        link = {"hub": f"tls://{address}", "ca_file": str(authority.ca), "user": "admin", "password": password}
        site = network.site(down=["prices/#"], **link | SETTINGS[name])
        site.stop()
        site.arguments, site.workers, meter = ("--profile", "edge"), 1, Meter(network.port)
        site.start()
        has_readings = name not in (*IDLE_LINKS, "refused")
        admin = api.Api(hub, "admin", password)
        with mqtt.Client(site.address("mqtt")) as device:

            def run(duration):
                for _ in range(duration):
                    if has_readings:
                        device.publish("store/freezer/42", reading(), 0)
                    if name == "failing":
                        device.publish("raw/freezer/42", reading(), 0)
                    time.sleep(1)
                return meter.bytes, written()

            if name == "requesting":
                device.publish("store/ask", b"", 1, ResponseTopic="replies/site")
                with nats.RawClient(hub.address("nats"), **{"user": "admin", "pass": password}) as application:
                    application.send("PUB prices.ask replies.hub 0\r\n\r\n")
                    application.ping()
            before = run(FAILING_WARMUP_SECONDS if name == "failing" else WARMUP_SECONDS)
            after = run(seconds)
        if name == "refused":
            attempt = meter.bytes // meter.connections
            return {
                "attempts": meter.connections,
                "bytes_each": attempt,
                "mb_per_day": attempt * ATTEMPTS_PER_DAY / 1e6,
            }
        total = has_readings * (WARMUP_SECONDS + seconds) + (name == "requesting")
        waiting.wait_until(lambda: admin.get("sites/s1")["uploaded_records"] == total, "the hub has all readings", 30)
        sent, stored = ((end - start) / seconds for start, end in zip(before, after, strict=True))
        if name == "failing":
            assert sum(rule["error"] is not None for rule in admin.get("sites/s1")["rules"]) == 2
        if name in IDLE_LINKS:
            return {"mb_per_day": round(sent * 86_400 / 1e6, 2)}
        return {"ip_bytes_per_reading": round(sent), "flash_bytes_per_reading": round(stored)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", required=True, help="the robust-server binary")
    parser.add_argument("--only", default=",".join(SETTINGS))
    parser.add_argument("--seconds", type=int, default=600)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.server)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    names = options.only.split(",")
    with ThreadPoolExecutor(len(names)) as pool:
        for name, figures in zip(names, pool.map(lambda name: measure(name, options.seconds), names), strict=True):
            print(json.dumps({"measurement": name} | figures), flush=True)


if __name__ == "__main__":
    main()
