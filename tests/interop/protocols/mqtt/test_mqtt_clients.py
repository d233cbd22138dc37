"""MQTT client libraries in other languages, each driven by a small echo program."""

import os
import queue
import subprocess
import threading

import pytest

from harness.kafka import JVM_OPTIONS, cache
from harness.mqtt import V5, Client
from harness.paths import CLIENTS
from harness.waiting import TIMEOUT

pytestmark = pytest.mark.with_login

PROTOCOL = "mqtt"
# Java compiles the program at startup.
START_SECONDS = 60
SIZES = (0, 10, 70_000)


def command(client):
    return {
        "mqtt.js": ["node", CLIENTS / "node/mqtt_echo.js"],
        "rumqttc": [cache() / "bin/mqtt-rust-client"],
        "hivemq": ["java", *JVM_OPTIONS, "-cp", f"{cache()}/maven/*", CLIENTS / "java/MqttEcho.java"],
    }[client]


class Echo:
    """A running echo program whose output lines are queued."""

    def __init__(self, client, version, server, name):
        arguments = [*command(client), *server.address("mqtt"), version, name]
        self.process = subprocess.Popen(
            [str(one) for one in arguments],
            env=os.environ | {"NODE_PATH": str(cache() / "examples/node_modules")},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.lines = queue.Queue()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            self.lines.put(line.strip())

    def expect_lines(self, *lines, seconds=TIMEOUT):
        assert [self.lines.get(timeout=seconds) for _ in lines] == list(lines)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait(10)


@pytest.mark.parametrize(
    "client, version", [("mqtt.js", 3), ("mqtt.js", 4), ("mqtt.js", 5), ("rumqttc", 4), ("rumqttc", 5), ("hivemq", 5)]
)
def test_client_library_echoes_each_qos_and_resumes_session(server, token, client, version):
    peer = Client(server.address("mqtt"), V5)
    with peer:
        peer.subscribe(f"{token}/out", 2)

        def exchange(messages):
            for qos, size in messages:
                peer.publish(f"{token}/in", bytes([qos + 65]) * size, qos)

        def expect_echoes(messages):
            got = [(message.qos, len(message.payload)) for message in peer.take(len(messages), START_SECONDS)]
            assert sorted(got) == sorted(messages)

        live = [(qos, size) for qos in range(3) for size in SIZES]
        with Echo(client, version, server, token) as echo:
            echo.expect_lines("session false", "subscribed", seconds=START_SECONDS)
            exchange(live)
            expect_echoes(live)
            echo.expect_lines(*["acknowledged"] * 6)
            peer.publish(f"{token}/in", "end")
            assert echo.process.wait(TIMEOUT) == 0
        missed = [each for each in live if each[0]]
        exchange(missed)
        with Echo(client, version, server, token) as echo:
            expect_echoes(missed)
            peer.publish(f"{token}/in", "end")
            assert echo.process.wait(TIMEOUT) == 0
            # MQTT 3.1 has no Session Present flag.
            assert echo.lines.get(timeout=TIMEOUT) == f"session {'false' if version == 3 else 'true'}"
