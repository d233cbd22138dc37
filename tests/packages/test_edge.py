"""The edge build, named by ROBUST_EDGE_BIN: small, frugal, and a message from MQTT reaches NATS.

One for another machine is run by qemu-user."""

import os
import platform
import re
import socket
import ssl
import subprocess
import time
import tomllib
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.mqtt import Client
from harness.nats import RawClient
from harness.server import HOST, plain_environment
from started import started

BINARY = Path(os.environ.get("ROBUST_EDGE_BIN", "")).absolute()
MB = 1_000_000
MESSAGES = 1_000
SETTLED_S = 3
IDLE_S = 20


def command():
    """How to run it: the machine it is for stands in byte 18 of the file."""
    machine = {0x3E: "x86_64", 0xB7: "aarch64"}[BINARY.read_bytes()[18]]
    return [BINARY] if machine == platform.machine() else [f"qemu-{machine}-static", BINARY]


ANY_PORT = [f"--set={name}.{way}={HOST}:0" for name in ("mqtt", "nats", "http") for way in ("listen", "tls_listen")]


@pytest.fixture(scope="module")
def edge(tmp_path_factory):
    """The running server and its ports."""
    folder = tmp_path_factory.mktemp("edge")
    certificate, key = CertificateAuthority(folder).sign("server", "localhost", "DNS:localhost")
    options = ["--data", folder / "data", *ANY_PORT, f"--set=tls.certificates={certificate}", f"--set=tls.keys={key}"]
    with started([*command(), "start", "--profile", "edge", *options], plain_environment(), folder / "log") as server:
        yield server


def resident(process):
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) * 1024


def test_it_takes_little_room(edge):
    process, _ = edge
    # What the start alone needed is given back after a second.
    time.sleep(SETTLED_S)
    size, memory = BINARY.stat().st_size, resident(process)
    print(f"binary {size / MB:.2f} MB, idle memory {memory / MB:.2f} MB")
    assert size <= 8 * MB
    assert memory <= 10 * MB or len(command()) > 1, "the emulator takes most of it"


def test_it_speaks_mqtt_and_nats_only(edge):
    _, ports = edge
    assert set(ports) == {f"{name}{way}" for name in ("mqtt", "nats", "http") for way in ("", " tls")}


def test_a_message_from_mqtt_reaches_nats(edge):
    _, ports = edge
    reader = RawClient((HOST, ports["nats"]))
    reader.send("SUB edge.*.temp 1\r\n").ping()
    writer = Client((HOST, ports["mqtt"])).connect()
    writer.publish("edge/line1/temp", b"21.5", qos=1)
    assert reader.answer().startswith(b"MSG edge.line1.temp 1 ") or reader.buffer.startswith(b"21.5")


def test_it_speaks_tls(edge):
    _, ports = edge
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((HOST, ports["mqtt tls"]), 10) as plain, context.wrap_socket(plain) as wire:
        wire.sendall(b"\x10\x0c\x00\x04MQTT\x04\x02\0\0\0\0")
        assert wire.recv(4) == b"\x20\x02\0\0"


def count(process, name):
    return int(re.search(rf"^{name}: (\d+)", Path(f"/proc/{process.pid}/io").read_text(), re.MULTILINE)[1])


def test_it_is_gentle_on_flash(edge):
    process, ports = edge
    writer = Client((HOST, ports["mqtt"])).connect()
    written = {}
    for qos in (0, 1):
        # What the process hands over. The kernel's count for the disk has the whole of large pages in it.
        before = count(process, "wchar")
        for _ in range(MESSAGES):
            writer.publish("edge/line1/temp", b"21.5", qos=qos)
        written[qos] = (count(process, "wchar") - before) / MESSAGES
    # The log is closed behind the last message.
    time.sleep(SETTLED_S)
    before = count(process, "write_bytes")
    time.sleep(IDLE_S)
    idle = count(process, "write_bytes") - before
    print(f"written: {written[0]:.0f} bytes for a message with QoS 0, {written[1]:.0f} with QoS 1, {idle} in {IDLE_S} s without any")
    assert written[0] < 16
    assert written[1] <= 16 * 1024
    assert idle == 0


def test_the_profile_is_a_default_that_the_configuration_overrides(tmp_path):
    def shown(*more):
        done = subprocess.run(
            [*command(), "config", "show", "--profile", "edge", *more],
            env=plain_environment(),
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stdout

    assert re.search(r"segment_bytes = 8388608 +# profile edge:\d+", shown())
    assert tomllib.loads(shown("--set=storage.segment_bytes=16MiB"))["storage"]["segment_bytes"] == 16 << 20


@pytest.mark.parametrize(
    ("left_out", "key"), [("amqp", 'listen = ["127.0.0.1:5672"]'), ("ldap", 'url = "ldaps://directory"')]
)
def test_what_was_left_out_is_named(tmp_path, left_out, key):
    (tmp_path / "robust.toml").write_text(f"[{left_out}]\n{key}\n")
    done = subprocess.run(
        [*command(), "config", "check", "--config", tmp_path / "robust.toml"],
        env=plain_environment(),
        capture_output=True,
        text=True,
    )
    assert done.returncode != 0
    assert f"this build of the server does without {left_out}" in done.stderr
