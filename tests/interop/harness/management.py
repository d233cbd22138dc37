"""A client of RabbitMQ's management API, and a real RabbitMQ with that API."""

import base64
import http.client
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

from .server import HOST, reserve_port
from .waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
CONDA = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq") / "peers/conda"


class Management:
    """Sends requests to one address. A path is a tuple of segments, or a text that is already encoded."""

    def __init__(self, address, user="guest", password="guest"):
        self.address, self.user, self.password = address, user, password

    @classmethod
    def of(cls, server, *login):
        return cls((server.host, server.ports["http"]), *login)

    def request(self, method, path, body=None):
        """Returns the status and the JSON body, which is None if the response is empty."""
        if not isinstance(path, str):
            path = "/".join(quote(segment, safe="") for segment in path)
        pair = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {pair}", "Content-Type": "application/json"}
        connection = http.client.HTTPConnection(*self.address, timeout=30)
        try:
            connection.request(method, f"/api/{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        return response.status, json.loads(text) if text else None

    def call(self, method, path, body=None):
        status, answer = self.request(method, path, body)
        assert status < 300, (method, path, status, answer)
        return answer

    def get(self, *path):
        return self.call("GET", path)

    def put(self, *path, **body):
        return self.call("PUT", path, body)

    def post(self, *path, **body):
        return self.call("POST", path, body)

    def delete(self, *path):
        return self.call("DELETE", path)

    def rabbitmqadmin(self, *arguments):
        """Runs the program that comes with RabbitMQ, and returns its output."""
        [program] = CONDA.glob("lib/rabbitmq/plugins/rabbitmq_management-*/priv/www/cli/rabbitmqadmin")
        login = ["-H", self.address[0], "-P", str(self.address[1]), "-u", self.user, "-p", self.password]
        done = subprocess.run([sys.executable, program, *login, *arguments], capture_output=True, text=True, timeout=30)
        assert done.returncode == 0, (arguments, done.stdout, done.stderr)
        return done.stdout


class RabbitMQ:
    """A RabbitMQ node with the management plugin."""

    def __init__(self, directory):
        subprocess.run([ROOT / "scripts/install-peers.sh", "rabbitmq"], check=True)
        self.amqp, self.api = (HOST, reserve_port()), Management((HOST, reserve_port()))
        self.epmd_port = str(reserve_port())
        (directory / "plugins").write_text("[rabbitmq_management].")
        (directory / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = {HOST}:{self.amqp[1]}\n"
            f"management.tcp.ip = {HOST}\nmanagement.tcp.port = {self.api.address[1]}\n"
        )
        environment = os.environ | {
            "PATH": f"{CONDA / 'bin'}:{os.environ['PATH']}",
            "HOME": str(directory),
            "ERL_EPMD_PORT": self.epmd_port,
            "RABBITMQ_NODENAME": "management@localhost",
            "RABBITMQ_DIST_PORT": str(reserve_port()),
            "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq"),
            "RABBITMQ_MNESIA_BASE": str(directory),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        }
        self.log, self.environment = directory / "output.log", environment
        self._launch()

    def _launch(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [CONDA / "lib/rabbitmq/sbin/rabbitmq-server"],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def restart(self):
        """Stops the node cleanly, and waits until it has started again."""
        self.process.terminate()
        self.process.wait(120)
        self._launch()
        wait_until(self.is_ready, "RabbitMQ has restarted", 180, 0.5)

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()
        try:
            return self.api.request("GET", "health/checks/protocol-listener/amqp")[0] == 200
        except OSError:
            return False

    def __enter__(self):
        try:
            wait_until(self.is_ready, "RabbitMQ has started", 180, 0.5)
        except AssertionError:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        # RabbitMQ leaves the port mapper of Erlang running, which stops once the node is gone.
        stop = [CONDA / "bin/epmd", "-port", self.epmd_port, "-kill"]
        wait_until(lambda: b"living" not in subprocess.run(stop, capture_output=True).stdout, "epmd has stopped")
