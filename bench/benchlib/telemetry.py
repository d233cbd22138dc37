"""The messages of a fleet of sensors, which are the same in every run."""

import itertools
import json
import random
import struct

from harness.mqtt_packets import packet, text

from .pipelined import receive

DEVICES = 100


def readings():
    rng = random.Random(1)
    for index in itertools.count():
        values = {
            "ts": 1798850000000 + index * 17,
            "temperature": round(rng.gauss(21, 2), 2),
            "humidity": round(rng.gauss(45, 5), 1),
            "battery": rng.randint(80, 99),
            "status": "ok",
        }
        yield json.dumps(values).encode()


def random_bytes(size):
    return map(random.Random(1).randbytes, itertools.repeat(size))


def publishes(payloads, devices=range(DEVICES)):
    for index, (payload, device) in enumerate(zip(payloads, itertools.cycle(devices))):
        topic = text(f"factory/line1/sensor-{device:05}/data")
        yield packet(0x32, topic + struct.pack(">H", index % 60_000 + 1) + payload)


def await_acks(client, count):
    assert receive(client, 4 * count)[::4] == b"\x40" * count, "a publish was not acknowledged"
