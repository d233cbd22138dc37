"""Support for the tests of pipelines and connectors."""

import contextlib
import json
import socket
import threading

from . import nats
from .api import Api
from .ctl import Ctl
from .server import HOST
from .waiting import wait_until

ADMIN = {"user": "admin", "password": "correct horse battery"}


def table(kind, **keys):
    """Returns one `[[kind]]` table as TOML."""

    def value(item):
        if isinstance(item, dict):
            return "{ " + ", ".join(f"{name} = {value(inner)}" for name, inner in item.items()) + " }"
        return json.dumps(item, default=str)

    return f"\n[[{kind}]]\n" + "".join(f"{name.rstrip('_')} = {value(item)}\n" for name, item in keys.items())


def stream(name, **keys):
    """Returns a stream that captures the subjects below its name."""
    return table("stream", name=name, filters=[f"{name}/#"], **keys)


def wait_for_status(server, path, seconds=20, login=None, **expected):
    """Waits until a pipeline or connector has these values, and returns its status."""
    seen = {}

    def matches():
        seen.update(Api(server, **(login or {})).get(path))
        return all(seen.get(name) == value for name, value in expected.items())

    try:
        wait_until(matches, f"{path} has {expected}", seconds)
    except AssertionError as error:
        raise AssertionError(f"{error}; its status is {seen}") from None
    return seen


def wait_for_alarms(server, *kinds):
    """Waits until exactly these alarms of rules are raised."""

    def raised():
        return {one["kind"] for one in Api(server).get("alarms?raised=true")["items"] if "rule" in one["kind"]}

    wait_until(lambda: raised() == set(kinds), f"the alarms are {kinds}")


def set_up(server):
    """Creates the first administrator, and returns an `Api` with that login."""
    assert Api(server).request("POST", "setup", ADMIN)[0] == 201
    return Api(server, **ADMIN)


def administrator(home, server):
    """Returns a `Ctl` that is logged in as the first administrator, and creates that user if necessary."""
    Api(server).request("POST", "setup", ADMIN)
    ctl, password = Ctl(home, server), home / "password"
    password.write_text(ADMIN["password"])
    ctl.run("login", ADMIN["user"], "--password-file", password)
    return ctl


def replay(api, path):
    """Replays the dead letters of a rule, and returns its status afterwards."""
    status, body = api.request("POST", f"{path}/replay")
    assert status == 200, body
    wait_until(lambda: not api.get(path)["replaying"], "the replay is complete")
    return api.get(path)


def send(server, messages):
    """Publishes (subject, payload) pairs over NATS to a stream, and waits until all are stored."""
    messages = list(messages)
    with nats.RawClient(server.address("nats")) as client:
        client.send(b"SUB _INBOX.stored 1\r\n")
        for start in range(0, len(messages), 500):
            part, lines = messages[start : start + 500], ""
            for subject, payload in part:
                text = payload if isinstance(payload, str) else json.dumps(payload)
                lines += f"PUB {subject.replace('/', '.')} _INBOX.stored {len(text)}\r\n{text}\r\n"
            client.send(lines.encode())
            for _ in part:
                assert b'"seq"' in client.message()[-1]


def records(server, name):
    """Returns all records of a stream with one partition. `server` can also be an `Api` with credentials."""
    api, found, offset = server if isinstance(server, Api) else Api(server), [], 0
    while page := api.get(f"streams/{name}/records?offset={offset}&limit=1000")["items"]:
        found += page
        offset = page[-1]["offset"] + 1
    return found


def payloads(server, name):
    return [record["value"]["text"] for record in records(server, name)]


def headers(record):
    return {header["name"]: header["value"]["text"] for header in record["headers"]}


class Proxy:
    """A TCP proxy that can lose the data of its current connections in one direction.

    `admit` gets the socket of each client, and returns whether the connection is forwarded.
    """

    def __init__(self, target=None):
        self.target, self.admit = target, lambda _: True
        self.listener = socket.create_server((HOST, 0))
        self.address = self.listener.getsockname()
        self.connections, self.muted = [], set()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client = self.listener.accept()[0]
                if not self.admit(client):
                    client.close()
                    continue
                try:
                    server = socket.create_connection(self.target)
                except OSError:
                    client.close()
                    continue
                self.connections.append((client, server))
                for pair in ((client, server), (server, client)):
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, destination):
        with contextlib.suppress(OSError), source:
            while data := source.recv(65536):
                if source not in self.muted:
                    destination.sendall(data)
        with contextlib.suppress(OSError):
            destination.shutdown(socket.SHUT_RDWR)

    def lose_responses(self):
        self.muted |= {server for _, server in self.connections}

    def lose_requests(self):
        self.muted |= {client for client, _ in self.connections}

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
