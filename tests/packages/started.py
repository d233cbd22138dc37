"""Starts a server with the command of a package and finds the ports that it listens on."""

import re
import signal
import subprocess
from contextlib import contextmanager

from harness.server import LISTENING
from harness.waiting import wait_until


@contextmanager
def started(command, environment, log):
    """Yields the process and its ports, keyed by protocol and transport (`mqtt`, `mqtt tls`)."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stderr=output)

    def text():
        return re.sub(r"\x1b\[[0-9;]*m", "", log.read_text())

    def is_ready():
        assert process.poll() is None, text()
        return " ready in " in text()

    try:
        wait_until(is_ready, "the server is ready", 30)
        found = filter(None, map(LISTENING.search, text().splitlines()))
        yield process, {f"{one[1]} {one[3] or ''}".strip().lower(): int(one[2]) for one in found}
        process.send_signal(signal.SIGTERM)
        assert process.wait(10) == 0, text()
    finally:
        process.kill()
        process.wait(10)
