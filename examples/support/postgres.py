"""Runs a private PostgreSQL server on the loopback address, for an example or a test.

As a command, `python postgres.py PORT` runs the server until it is stopped, and then deletes its data.
"""

import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

HOST, USER, PASSWORD, DATABASE = "127.0.0.1", "robust", "correct horse", "postgres"


def programs():
    """Returns the directory of PostgreSQL's programs, or None. Debian does not put them on the PATH."""
    on_path = shutil.which("initdb")
    found = [Path(on_path).resolve()] if on_path else sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return found[-1].parent if found else None


class Postgres:
    """A server with a temporary directory. `tls` has the paths of a certificate and its key."""

    def __init__(self, port, tls=None):
        self.port, self.url, self.programs = port, f"postgres://{HOST}:{port}/{DATABASE}", programs()
        self.directory = Path(tempfile.mkdtemp(prefix="robustmq-postgres-"))
        self.data, self.owner = self.directory / "data", {}
        # PostgreSQL refuses to run as root.
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            self.owner = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            shutil.chown(self.directory, nobody.pw_uid)
        password = self._write("password", PASSWORD)
        options = ["--auth=scram-sha-256", "--encoding=UTF8", "--locale=C", "--no-sync"]
        self._run("initdb", "-D", self.data, "-U", USER, f"--pwfile={password}", *options)
        settings = {"port": port, "listen_addresses": HOST, "unix_socket_directories": "", "timezone": "UTC"}
        if tls:
            files = [self._write(path.name, path.read_text()) for path in tls]
            settings |= {"ssl": "on", "ssl_cert_file": files[0], "ssl_key_file": files[1]}
        with (self.data / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in (settings | {"fsync": "off"}).items())
        self.start()

    def _write(self, name, text):
        path = self.directory / name
        path.write_text(text)
        path.chmod(0o600)
        if self.owner:
            shutil.chown(path, self.owner["user"])
        return path

    def _run(self, program, *arguments):
        command, environment = [self.programs / program, *arguments], os.environ | {"PGPASSWORD": PASSWORD}
        options = {"cwd": self.directory, "env": environment, "stdin": subprocess.DEVNULL, **self.owner}
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, **options)
        if done.returncode != 0:
            raise RuntimeError(f"{program} has failed: {done.stderr}")
        return done.stdout

    def start(self):
        self._run("pg_ctl", "start", "-D", self.data, "-l", self.directory / "log")

    def crash(self):
        """Ends the server without a checkpoint, and without waiting for transactions."""
        self._run("pg_ctl", "stop", "-D", self.data, "-m", "immediate")

    def execute(self, statements):
        return self._run("psql", "-XAtq", "-h", HOST, "-p", str(self.port), "-U", USER, DATABASE, "-c", statements)

    def rows(self, query):
        """Returns the rows of a query as dictionaries."""
        return json.loads(self.execute(f"SELECT coalesce(json_agg(found), '[]') FROM ({query}) found"))

    def count(self, source):
        return int(self.execute(f"SELECT count(*) FROM {source}"))

    def close(self):
        if (self.data / "postmaster.pid").exists():
            self.crash()
        shutil.rmtree(self.directory)


def main():
    if len(sys.argv) != 2 or not sys.argv[1].isdigit():
        sys.exit("usage: postgres.py PORT")
    if not programs():
        sys.exit("PostgreSQL is not installed; install the Debian package postgresql")
    stop = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}
    server = Postgres(int(sys.argv[1]))
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    signal.sigwait(stop)
    server.close()


if __name__ == "__main__":
    main()
