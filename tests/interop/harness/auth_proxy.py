"""Stands before a server that serves nobody who has not logged in, and does that for clients which do not.

So all that is tested without users is tested with them, by clients that know nothing of it.
"""

import contextlib
import json
import socket
import threading

from .api import Api
from .probes import KafkaProbe, init_admin
from .server import HOST, Server
from .mqtt_packets import packet, split, text

# Clients of AMQP say that they are `guest` with this password's length.
USER, PASSWORD = "guest", "login"
# It may do everything but this, so that each publish is asked for.
RIGHTS = {"roles": ["admin"], "grants": ["deny publish subject nobody/**"]}
# What a first packet or line may take before it is passed on as it is.
MOST = 1 << 16


def mqtt(data):
    """A CONNECT with a name and password: they are the last of it."""
    rest = bytearray(data)
    found = split(rest)
    if data[0] != 0x10 or found is None:
        return None if data[0] == 0x10 and len(data) < MOST else data
    first, body = found[0], bytearray(found[1])
    flags = 3 + body[1] if len(body) > 1 else len(body)
    if flags >= len(body) or body[flags] & 0xC0:
        return data
    body[flags] |= 0xC0
    return packet(first, bytes(body) + text(USER) + text(PASSWORD)) + rest


def nats(data):
    """A CONNECT with a user, in place of the client's or before what it says first."""
    line, end, rest = data.partition(b"\r\n")
    if not end:
        return None if len(data) < MOST else data
    said = {"verbose": False}
    if line[:8].upper() == b"CONNECT ":
        try:
            said = json.loads(line[8:])
        except ValueError:
            return data
    else:
        rest = data
    said |= {"user": USER, "pass": PASSWORD}
    return b"CONNECT " + json.dumps(said).encode() + end + rest


def amqp(data):
    """PLAIN with the user's own password: `guest` with `guest` is for whoever has none."""
    return data.replace(b"\0guest\0guest", f"\0{USER}\0{PASSWORD}".encode())


def kafka(address):
    """A new connection that is logged in."""
    connection = KafkaProbe(address, USER, PASSWORD).wire.socket
    connection.settimeout(None)
    return connection


def pump(source, sink, change):
    """Passes on what comes, and an end too. `change` has the beginning; while it wants more it says None."""
    begun = b""
    try:
        while data := source.recv(1 << 16):
            if change:
                begun += data
                data = change(begun)
                if data is None:
                    continue
                # AMQP's login follows a greeting.
                begun, change = b"", change if change is amqp else None
            sink.sendall(data)
        sink.sendall(begun)
        sink.shutdown(socket.SHUT_WR)
    except OSError:
        # One side is gone without a goodbye, so the other one goes too.
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Gateway:
    """Passes on one protocol."""

    def __init__(self, change=None, reach=socket.create_connection):
        self.change, self.reach, self.target = change, reach, None
        self.listener = socket.create_server((HOST, 0), backlog=1000)
        self.address = self.listener.getsockname()
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self.connect, args=(client,), daemon=True).start()

    def connect(self, client):
        try:
            server = self.reach(self.target)
        except OSError:
            return client.close()
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=pump, args=(server, client, None), daemon=True).start()
        pump(client, server, self.change)

    def close(self):
        # Its thread would go on with the number of the closed file: the next gateway's listener.
        self.listener.shutdown(socket.SHUT_RDWR)
        self.thread.join()
        self.listener.close()


class Guarded(Server):
    """A server for users only, who are logged in on their way to it."""

    def __init__(self, directory, workers=1):
        self.gateways = {name: Gateway(change) for name, change in (("mqtt", mqtt), ("nats", nats), ("amqp", amqp))}
        self.gateways["kafka"] = Gateway(reach=kafka)
        password = init_admin(directory)
        advertise = 'advertise = "%s:%d"' % self.gateways["kafka"].address
        super().__init__(directory, workers, '[security]\nanonymous = "never"\n', sections={"kafka": [advertise]})
        api = Api(self, "admin", password)
        for path, wanted in ((f"users/{USER}", RIGHTS), (f"users/{USER}/password", {"password": PASSWORD})):
            status, answer = api.ask("PUT", path, wanted)
            assert status < 300, answer
        for name, gateway in self.gateways.items():
            gateway.target = super().address(name)

    def http(self, path, headers=None):
        return super().http(path, headers or Api(self, USER, PASSWORD).headers)

    def address(self, protocol):
        return self.gateways[protocol].address if protocol in self.gateways else super().address(protocol)

    def close(self):
        for gateway in self.gateways.values():
            gateway.close()
        super().close()
