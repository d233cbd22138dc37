"""A shell that runs the commands of the documentation exactly as they are written.

The shell has its own network namespace, so the default ports are free, and its own process namespace, so nothing that
a page starts outlives it. Its directory resembles a clone of the repository after `make build`.
"""

import os
import queue
import shlex
import shutil
import subprocess
import threading
import time
import uuid
from pathlib import Path

from harness.server import binary, plain_environment
from pages import DOCS

TIMEOUT_S = 90
NAMESPACES = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
WITHOUT_ROOT = ["--map-current-user", "--keep-caps"]


class Terminal:
    """A shell with its own home directory. `directory` is its current directory."""

    def __init__(self, home, python):
        self.home = self.directory = home
        programs, venv = binary().resolve().parent, python.parents[1]
        links = {"bin": programs, ".venv": venv} | {name: DOCS.parent / name for name in ("examples", "scripts", "sdk")}
        for name, target in links.items():
            (home / name).symlink_to(target)
        # Debian installs mosquitto and ip in /usr/sbin, which is only on the PATH of root.
        path = [programs, venv / "bin", venv.parent / "bin", os.environ["PATH"], "/usr/sbin"]
        variables = {"HOME": str(home), "XDG_CONFIG_HOME": str(home / ".config"), "PATH": ":".join(map(str, path))}
        # docs/guides/clients/amqp.md tells the reader about this warning of pika.
        variables["PYTHONWARNINGS"] = "ignore:BlockingConnection is deprecated"
        self.shell = subprocess.Popen(
            [*NAMESPACES, *(WITHOUT_ROOT if os.geteuid() else []), "bash", "--norc"],
            cwd=home,
            env=plain_environment() | variables | {"PWD": str(home)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.lines = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()
        assert self.run("ip link set lo up") == ([], 0)

    def _read(self):
        for line in self.shell.stdout:
            self.lines.put(line.rstrip("\n"))
        self.lines.put(None)

    def run(self, command):
        """Runs a command and returns its output lines and its exit status."""
        marker = uuid.uuid4().hex
        if command.endswith("&"):
            # Redirect the server's log, which would mix with the output of later commands. Braces would add a subshell,
            # and `kill %1` would then miss the server.
            command = f"{command[:-1]} 2>>background.log </dev/null &"
        else:
            command = f"{{ {command}\n}} </dev/null"
        self.shell.stdin.write(f'{command}\nprintf "\\n%s %s %s\\n" {marker} $? "$PWD"\n')
        self.shell.stdin.flush()
        lines, end = [], time.monotonic() + TIMEOUT_S
        while True:
            try:
                line = self.lines.get(timeout=max(0.0, end - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"timed out after {TIMEOUT_S} s; output so far: {lines}") from None
            assert line is not None, f"the shell exited: {lines}"
            if line.startswith(marker):
                # The marker is preceded by a newline, because the output may not end with one.
                while lines and not lines[-1]:
                    lines.pop()
                _, status, directory = line.split(" ", 2)
                self.directory = Path(directory)
                return lines, int(status)
            lines.append(line)

    def capture(self, screenshot):
        """Saves a picture of the web console. The browser runs in this shell, because only it can reach the server."""
        original = self.home / "screenshot.png"
        browse = [shutil.which("node"), DOCS.parent / "console/e2e/capture.mjs", screenshot.url, original]
        reduce = ["pngquant", "--force", "--strip", "--output", screenshot.path, "128", original]
        for command in (browse, reduce):
            output, status = self.run(shlex.join(map(str, command)))
            assert status == 0, "\n".join(output)

    def close(self):
        """Kills the shell and all processes that it started."""
        self.shell.kill()
        self.shell.wait(10)
