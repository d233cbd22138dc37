"""Tests the size, resource use and protocols of the edge build that ROBUST_EDGE_BIN names.

A binary for another architecture runs under qemu-user.
"""

import asyncio
import os
import platform
import re
import socket
import ssl
import subprocess
import time
import tomllib
from pathlib import Path

import nats
import pytest

from documents import check_program
from edge_site import running_hub, running_site
from harness.examples import run_example
from harness.mqtt import Client
from harness.nats import RawClient
from harness.server import HOST, binary, plain_environment
from harness.waiting import TIMEOUT

BINARY = Path(os.environ.get("ROBUST_EDGE_BIN", "")).absolute()
MB = 1_000_000
MESSAGES = 1_000
SETTLED_S = 3
IDLE_S = 20


def command():
    """Returns the command that runs the binary. Byte 18 of the ELF header gives its architecture."""
    machine = {0x3E: "x86_64", 0xB7: "aarch64"}[BINARY.read_bytes()[18]]
    return [BINARY] if machine == platform.machine() else [f"qemu-{machine}-static", BINARY]


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with running_hub(command(), tmp_path_factory.mktemp("hub")) as ports:
        yield ports


@pytest.fixture(scope="module")
def edge_directory(tmp_path_factory):
    return tmp_path_factory.mktemp("edge")


@pytest.fixture(scope="module")
def edge(edge_directory, hub):
    with running_site(command(), edge_directory, hub) as server:
        yield server


def anonymous_memory(process):
    """Returns the resident bytes without the pages of files, which the kernel can drop at any time."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s+(\d+) kB", status)[1]) * 1024


def test_idle_memory_is_small(edge):
    process, _ = edge
    # The server releases its startup memory after a second, and its periodic tasks then allocate theirs.
    time.sleep(IDLE_S)
    memory = anonymous_memory(process)
    print(f"idle anonymous memory {memory / MB:.2f} MB")
    assert memory <= 6 * MB or len(command()) > 1


def test_binary_is_small():
    size = BINARY.stat().st_size
    print(f"binary {size / MB:.2f} MB")
    assert size <= 23 * MB


def test_documents_describe_the_binary():
    check_program(BINARY, BINARY.with_name("doc"))


def test_only_mqtt_nats_and_http_listen(edge):
    _, ports = edge
    assert set(ports) == {f"{name}{suffix}" for name in ("mqtt", "nats", "http") for suffix in ("", " tls")}


def test_mqtt_message_reaches_nats(edge):
    _, ports = edge
    reader = RawClient((HOST, ports["nats"]))
    reader.send("SUB edge.*.temp 1\r\n").ping()
    writer = Client((HOST, ports["mqtt"])).connect()
    writer.publish("edge/line1/temp", b"21.5", qos=1)
    assert reader.next_line().startswith(b"MSG edge.line1.temp 1 ") or reader.buffer.startswith(b"21.5")


def test_mqtt_works_over_tls(edge):
    _, ports = edge
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((HOST, ports["mqtt tls"]), 10) as plain, context.wrap_socket(plain) as wire:
        wire.sendall(b"\x10\x0c\x00\x04MQTT\x04\x02\0\0\0\0")
        assert wire.recv(4) == b"\x20\x02\0\0"


def test_jetstream_stores_and_delivers(edge):
    _, ports = edge

    async def publish_and_fetch():
        async with await nats.connect(f"nats://{HOST}:{ports['nats']}") as client:
            jetstream = client.jetstream(timeout=TIMEOUT)
            await jetstream.add_stream(name="jobs", subjects=["jobs.>"])
            await jetstream.publish("jobs.print", b"label")
            (message,) = await (await jetstream.pull_subscribe("jobs.>", "printer")).fetch(timeout=TIMEOUT)
            await message.ack_sync(TIMEOUT)
            return message.data

    assert asyncio.run(publish_and_fetch()) == b"label"


def test_pipeline_result_reaches_the_hub(edge, hub):
    _, ports = edge
    with Client((HOST, hub["mqtt"])) as reader, Client((HOST, ports["mqtt"])) as sensor:
        reader.subscribe("sites/#", 1)
        sensor.publish("factory/oven", b'{"temp": 70}', qos=1)
        sensor.publish("factory/oven", b'{"temp": 95}', qos=1)
        message = reader.next()
    assert (message.topic, message.payload) == ("sites/plant/alerts/factory/oven", b'{"temp": 95}')


@pytest.mark.parametrize("name", ["factory", "retail", "vehicle"])
def test_example_runs_within_the_budget(name):
    if len(command()) > 1:
        pytest.skip("the process of an emulator does not have the memory or the speed of the server")
    # The site of the example uses the edge profile, whose budget is 64 MiB. The hub is the standard build.
    output = run_example(name, binary(), site=BINARY)
    print(output)
    assert float(re.search(r"Peak memory of the site: ([\d.]+) MiB", output)[1]) <= 64


def written_bytes(process):
    """Returns the bytes passed to write(). The counter `write_bytes` would count whole pages, which can be large."""
    return int(re.search(r"^wchar: (\d+)", Path(f"/proc/{process.pid}/io").read_text(), re.MULTILINE)[1])


def modification_times(directory):
    return {path: path.stat().st_mtime_ns for path in directory.rglob("*")}


def test_disk_writes_are_small_and_stop_when_idle(edge, edge_directory):
    process, ports = edge
    writer = Client((HOST, ports["mqtt"])).connect()
    unused = modification_times(edge_directory)
    written = {}
    for qos in (0, 1):
        before = written_bytes(process)
        for _ in range(MESSAGES):
            writer.publish("edge/line1/temp", b"21.5", qos=qos)
        written[qos] = (written_bytes(process) - before) / MESSAGES
    print(f"written: {written[0]:.0f} bytes per message with QoS 0, {written[1]:.0f} with QoS 1")
    assert written[0] < 16
    assert written[1] <= 16 * 1024
    # Wait for the commit marker that follows the last message in the WAL.
    time.sleep(SETTLED_S)
    # The counters of the process cannot show that it is idle: `wchar` includes the wakeups of its threads, and
    # `write_bytes` can include the access times that the kernel records when the scrubber reads a file.
    settled = modification_times(edge_directory)
    assert settled != unused
    time.sleep(IDLE_S)
    assert modification_times(edge_directory) == settled


def test_configuration_overrides_profile(tmp_path):
    def show_config(*more):
        done = subprocess.run(
            [*command(), "config", "show", "--profile", "edge", *more],
            env=plain_environment(),
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stdout

    assert re.search(r"segment_bytes = 8388608 +# profile edge:\d+", show_config())
    values = tomllib.loads(show_config())
    assert (values["memory"]["budget"], values["sync"]["buffer_bytes"]) == ("64MiB", 256 << 20)
    assert tomllib.loads(show_config("--set=storage.segment_bytes=16MiB"))["storage"]["segment_bytes"] == 16 << 20


@pytest.mark.parametrize(
    ("section", "key"), [("amqp", 'listen = ["127.0.0.1:5672"]'), ("ldap", 'url = "ldaps://directory"')]
)
def test_section_of_omitted_feature_is_rejected(tmp_path, section, key):
    (tmp_path / "robust.toml").write_text(f"[{section}]\n{key}\n")
    done = subprocess.run(
        [*command(), "config", "check", "--config", tmp_path / "robust.toml"],
        env=plain_environment(),
        capture_output=True,
        text=True,
    )
    assert done.returncode != 0
    assert f"this build of the server does not include {section}" in done.stderr
