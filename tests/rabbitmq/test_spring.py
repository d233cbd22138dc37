"""Runs a Spring AMQP application with transacted channels, retries and request/reply."""

import subprocess
from pathlib import Path

from benchlib.environment import CACHE


def test_order_application(address):
    source = Path(__file__).with_name("spring") / "Orders.java"
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", CACHE / "peers/spring-amqp/*", source, *map(str, address)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=180)
    assert done.stdout.splitlines() == [
        "invoices: [invoice for book, invoice for lamp]",
        "attempts: {book=1, lamp=2}",
        "unrouted: misaddressed",
        "dead letter: bounced after 3 attempts, rejected",
        "reply: price of lamp",
        "left in the queues: 0",
    ], done.stderr[-6000:]
    assert done.returncode == 0, done.stderr[-6000:]
