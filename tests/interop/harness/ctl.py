"""Runs robust-ctl as a subprocess."""

import json
import os
import subprocess

from .server import binary, plain_environment


class Ctl:
    """Runs robust-ctl with its own home directory, against `server` or the server of its saved context."""

    def __init__(self, home, server=None):
        self.home = home
        self.server = server

    def command(self, arguments):
        given = os.environ.get("ROBUST_CTL_BIN")
        return [given or binary().with_name("robust-ctl"), *map(str, arguments)]

    def environment(self):
        environment = plain_environment() | {"HOME": str(self.home)}
        if self.server is not None:
            host = getattr(self.server, "host", "127.0.0.1")
            environment["ROBUST_URL"] = f"http://{host}:{self.server.ports['http']}"
        return environment

    def run(self, *arguments, code=0, text=None):
        """Runs a command and asserts its exit code. Returns stdout, plus stderr if `code` is not 0."""
        done = subprocess.run(
            self.command(arguments),
            env=self.environment(),
            input=text or "",
            capture_output=True,
            text=True,
            timeout=30,
        )
        assert done.returncode == code, (arguments, done.returncode, done.stdout, done.stderr)
        assert "panicked" not in done.stderr
        return done.stdout if code == 0 else done.stdout + done.stderr

    def json(self, *arguments):
        return json.loads(self.run(*arguments, "-o", "json"))

    def start(self, *arguments):
        """Starts a long-running command and returns its process."""
        return subprocess.Popen(
            self.command(arguments), env=self.environment(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )
