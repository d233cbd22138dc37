#!/usr/bin/env python3
"""Compares the CPU time of a request with a shared reply queue and selectors, and with temporary queues.

    make clients
    .venv/bin/python bench/protocols/jms_requestors.py BINARY [--requestors 1000] [--rounds 10] [--unclaimed 20000]

Each requestor has its own connection, and all have a request open at once. The responder answers in random order. A
requestor either keeps its consumer, or creates one for each request as Spring's JmsTemplate does. The shared queue starts
with replies that nobody claims. Messages are persistent, which is the default of JMS, so the shared queue also stores
its replies. BINARY is a release build. The script exits with 1 if the goal is missed.
"""

import argparse
import contextlib
import itertools
import os
import random
import resource
import socket
import sys
import tempfile
import time
from pathlib import Path

from proton import Described, Message, symbol, uint

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/interop"))
from harness.amqp10_frames import (
    ATTACH,
    DETACH,
    DISPOSITION,
    FLOW,
    SOURCE,
    TARGET,
    TRANSFER,
    WINDOW,
    RawClient,
    described,
)
from harness.server import Server

RATIO_MAX = 3
SENDER, RECEIVER = uint(0), uint(1)
ACCEPTED = described(0x24)


class Client:
    """Sends the frames that Qpid JMS sends. It has one sender for all addresses, and at most one receiver."""

    def __init__(self, server):
        self.frames = RawClient(server.address("amqp")).begin(product="QpidJMS")
        self.frames.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.frames.attach(SENDER, None)
        self.deliveries = itertools.count()

    def send(self, address, correlation_id):
        delivery = next(self.deliveries)
        message = Message("x" * 200, address=address, correlation_id=correlation_id, durable=True)
        self.frames.transfer(SENDER, delivery, bytes(message.encode()))
        return delivery

    def await_accepted(self, delivery):
        while True:
            _, _, last, _, outcome = self.frames.until(DISPOSITION).value[:5]
            assert outcome == ACCEPTED, outcome
            if last >= delivery:
                return

    def open_receiver(self, queue, correlation_id=None):
        """Consumes a queue, or a new temporary one if `queue` is None. Returns its address."""
        selector = Described(symbol("apache.org:selector-filter:string"), f"JMSCorrelationID = '{correlation_id}'")
        filters = {symbol("jms-selector"): selector} if queue and correlation_id else None
        source = described(SOURCE, queue, None, None, None, queue is None, None, None, filters)
        self.frames.put(ATTACH, "receiver", RECEIVER, True, None, None, source, described(TARGET))
        address = self.frames.until(ATTACH).value[5].value[0]
        self.frames.put(FLOW, None, WINDOW, uint(0), WINDOW, RECEIVER, None, WINDOW)
        return address

    def close_receiver(self):
        self.frames.put(DETACH, RECEIVER, True)
        assert self.frames.until(DETACH)

    def receive(self):
        delivery = self.frames.until(TRANSFER).value[1]
        self.frames.put(DISPOSITION, True, delivery, None, True, ACCEPTED)


def cpu_seconds(server):
    # This is the clock that clock_getcpuclockid(3) returns on Linux.
    return time.clock_gettime(~server.process.pid << 3 | 2)


def send_all(client, messages):
    """Sends pairs of an address and a correlation id, in batches that the credit of a publisher covers."""
    for start in range(0, len(messages), 500):
        deliveries = [client.send(*message) for message in messages[start : start + 500]]
        client.await_accepted(deliveries[-1])


def measure(server, reply_queue, keeps_consumer, options):
    """Returns the CPU time of the server per request in microseconds."""
    responder = Client(server)
    responder.open_receiver("requests")
    requestors = [Client(server) for _ in range(options.requestors)]
    if reply_queue:
        requestors[0].open_receiver(reply_queue)
        requestors[0].close_receiver()
        send_all(responder, [(reply_queue, f"unclaimed-{number}") for number in range(options.unclaimed)])

    starts = []
    replies = []
    # The first round is the warm-up.
    for round_number in range(1 + options.rounds):
        starts.append(cpu_seconds(server))
        if round_number == 0 or not keeps_consumer:
            ids = [f"ID:{round_number}:{number}" for number in range(len(requestors))]
            replies = [(one.open_receiver(reply_queue, own), own) for one, own in zip(requestors, ids, strict=True)]

        for requestor in requestors:
            requestor.send("requests", None)
        for _ in requestors:
            responder.receive()
        send_all(responder, random.sample(replies, len(replies)))
        for requestor in requestors:
            requestor.receive()
            if not keeps_consumer:
                requestor.close_receiver()
    return (cpu_seconds(server) - starts[1]) / (options.rounds * len(requestors)) * 1e6


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--requestors", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=10, help="the number of requests of each requestor")
    parser.add_argument("--unclaimed", type=int, default=20_000, help="the replies that stay in the shared queue")
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = str(Path(options.binary).resolve())
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    def run(reply_queue, keeps_consumer):
        with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(Path(directory), 2)) as server:
            return measure(server, reply_queue, keeps_consumer, options)

    print("| CPU time per request | Temporary queues | Shared queue | Ratio |\n|---|---|---|---|")
    ratios = []
    for name, keeps_consumer in [("A consumer for each request", False), ("A consumer for each requestor", True)]:
        temporary = run(None, keeps_consumer)
        shared = run("replies", keeps_consumer)
        ratios.append(shared / temporary)
        print(f"| {name} | {temporary:.0f} µs | {shared:.0f} µs | {ratios[-1]:.2f} |", flush=True)
    if max(ratios) > RATIO_MAX:
        sys.exit(f"The goal is a ratio of at most {RATIO_MAX}.")


if __name__ == "__main__":
    main()
