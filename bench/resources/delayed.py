#!/usr/bin/env python3
"""Measures the memory of delayed messages with random due times, and checks that they survive SIGKILL.

    bench/resources/delayed.py BINARY [--count 10000000] [--workers 1]

The program publishes COUNT messages of 128 bytes that are due on the next day, and kills the server. It restarts the
server, and then does so again with a clock that is three days ahead (libfaketime), so that all messages are due. It fails
if the waiting messages add more than 100 MB of anonymous resident memory, or if the target stream does not get exactly
COUNT records.
"""

import argparse
import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))

from harness import mqtt, nats
from harness.server import shifted_clock
from state import SlowStartServer, batches, settled_memory

PAYLOAD = b"x" * 128
DAY = 86_400
MEMORY_BYTES_MAX = 100_000_000
# The time without progress after which the delivery has failed.
STALL_SECONDS = 60


def publish(server, count):
    delays = random.Random(1)
    with mqtt.RawClient(server.address("mqtt")).connect(version=5) as client:
        client.socket.settimeout(300)
        for batch in batches(range(count)):
            topics = [f"$delayed/{delays.randrange(DAY, 2 * DAY)}/due" for _ in batch]
            client.send(b"".join(mqtt.publish_packet(topic, PAYLOAD, 1, mid) for mid, topic in enumerate(topics, 1)))
            for _ in batch:
                first, body = client.packet()
                assert first == 0x40 and body[2:3] < b"\x80", f"a publish was rejected near {batch[0]}: {body}"


def stream_records(server, operation, body=""):
    """Sends a request for the target stream, and returns the number of its records."""
    with nats.RawClient(server.address("nats")) as client:
        client.send(f"SUB _INBOX.bench 1\r\nPUB $JS.API.STREAM.{operation}.due _INBOX.bench {len(body)}\r\n{body}\r\n")
        return json.loads(client.message()[-1])["state"]["messages"]


def waiting(server):
    return int(server.http("/metrics")[1].split("\nrobust_broker_delayed_messages ")[1].split()[0])


def wait_for_delivery(server):
    previous, changed = None, time.monotonic()
    while left := waiting(server):
        if left != previous:
            previous, changed = left, time.monotonic()
        assert time.monotonic() - changed < STALL_SECONDS, f"{left} messages are not published"
        time.sleep(0.2)


def measure(server, count):
    """Returns the highest memory of the waiting messages in bytes."""
    stream_records(server, "CREATE", '{"name": "due", "subjects": ["due"]}')
    empty = settled_memory(server)

    def step(label, action, expected):
        started = time.monotonic()
        action()
        seconds, added = time.monotonic() - started, settled_memory(server) - empty
        print(f"| {label} | {seconds:.1f} | {added / 1e6:.0f} | {server.rss_bytes(peak=True) / 1e6:.0f} |", flush=True)
        assert (waiting(server), stream_records(server, "INFO")) == (expected, count - expected)
        return added

    print("| Step | Seconds | Added MB | Peak MB of the process |\n|---|---|---|---|")
    stored = step(f"Publish {count:,} messages", lambda: publish(server, count), count)
    restarted = step("Kill and restart", server.kill_and_restart, count)
    server.kill()
    server.start(shifted_clock("+3d"))
    step("Deliver", lambda: wait_for_delivery(server), 0)
    return max(stored, restarted)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--count", type=int, default=10_000_000)
    parser.add_argument("--workers", type=int, default=1)
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.binary)
    with tempfile.TemporaryDirectory() as directory:
        server = SlowStartServer(directory, workers=options.workers)
        try:
            return 0 if measure(server, options.count) <= MEMORY_BYTES_MAX else 1
        finally:
            server.close()


if __name__ == "__main__":
    sys.exit(main())
