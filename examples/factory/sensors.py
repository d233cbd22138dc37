"""The sensors of the factory. Each has its own MQTT connection."""

import collections
import dataclasses
import random
import resource
import select
import time

import paho.mqtt.client as mqtt
from edge import HOST, TIMEOUT_S, Failure

SENSORS_PER_LINE = 100
# One reading in this many is too hot.
ANOMALY_INTERVAL = 499


@dataclasses.dataclass
class Sent:
    """What the sensors have sent, from which the expected results follow."""

    # The temperatures, by production line and by the start of the second in Unix milliseconds.
    windows: dict = dataclasses.field(default_factory=lambda: collections.defaultdict(list))
    anomalies: list = dataclasses.field(default_factory=list)
    # The size of the topics and the payloads.
    bytes: int = 0
    seconds: float = 0


def connect(port, name):
    """Returns a client without a network thread, so `publish` writes to its socket directly."""
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name)
    client.connect(HOST, port, keepalive=3600)
    poller = select.poll()
    poller.register(client.socket(), select.POLLIN)
    poller.poll(TIMEOUT_S * 1000)
    client.loop_read()
    if not client.is_connected():
        raise Failure(f"The site has not accepted the connection of {name}.")
    client.socket().setblocking(True)
    return client


def measure(port, count, rate, seconds):
    """Lets `count` sensors send `rate` readings per second in total, and returns what they have sent."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, count + 100), most_files))
    names = [(f"line-{number // SENSORS_PER_LINE}", f"sensor-{number}") for number in range(count)]
    sensors = [(line, name, connect(port, name)) for line, name in names]

    sent, started = Sent(), time.monotonic()
    for number in range(rate * seconds):
        if (early := started + number / rate - time.monotonic()) > 0.001:
            time.sleep(early)
        line, name, client = sensors[number % count]
        is_anomaly = number % ANOMALY_INTERVAL == 0
        temp = round(random.uniform(91, 99) if is_anomaly else random.uniform(60, 80), 2)
        now_ms = time.time_ns() // 1000 / 1000
        topic, payload = f"factory/{line}/{name}/temp", f'{{"temp": {temp}, "unit": "celsius", "time": {now_ms}}}'
        client.publish(topic, payload)

        sent.bytes += len(topic) + len(payload)
        sent.windows[line, int(now_ms // 1000) * 1000].append(temp)
        if is_anomaly:
            sent.anomalies.append({"sensor": name, "temp": temp, "time": now_ms})
    sent.seconds = time.monotonic() - started
    for _, _, client in sensors:
        client.disconnect()
    return sent
