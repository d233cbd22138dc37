"""Runs the examples that start their own hub and site."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from .server import plain_environment

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"


def run_example(name, server, *options, site=None):
    """Runs an example, asserts that it succeeds, and returns its output. `site` is another binary for the site."""
    environment = plain_environment() | {"ROBUST_SERVER_BIN": str(server), "PYTHON": sys.executable}
    environment["ROBUST_SITE_BIN"] = str(site or server)
    command, pipes = [EXAMPLES / name / "run", *options], {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=environment, text=True, start_new_session=True, **pipes) as process:
        try:
            output, _ = process.communicate(timeout=180)
        finally:
            # After a timeout, this also ends the servers of the example.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0 and output.endswith("The result is correct.\n"), output
    return output
