"""Devices that make the common mistakes, and a fleet around them. The browser tests run this module as a program."""

import argparse
import contextlib
import socket
from types import SimpleNamespace

from .api import Api
from .mqtt_packets import number, packet, text
from .waiting import wait_until

USER = "plant"
PASSWORD = "the password of the plant"
DISCONNECT = packet(0xE0, b"")
# The reason that the history of each device must show.
REASONS = {
    "old-password": "wrong_password",
    "wrong/topic": "no_permission",
    "ESP32Client": "takenover",
    "sleepy": "keepalive_timeout",
    "camera": "message_too_large",
}


def create_user(api, **fields):
    assert api.request("PUT", f"users/{USER}", {"grants": ["allow all subject plant/**"], **fields})[0] < 300
    assert api.request("PUT", f"users/{USER}/password", {"password": PASSWORD})[0] < 300


def connect(address, name, password=PASSWORD, keep_alive=600):
    """Connects with MQTT 3.1.1, a persistent session and a will."""
    sock = socket.create_connection(address, 60)
    fields = b"".join(map(text, (name, "plant/lost", "gone", USER, password)))
    sock.sendall(packet(0x10, text("MQTT") + b"\4\xc4" + keep_alive.to_bytes(2, "big") + fields))
    assert sock.recv(4)[3] == (0 if password == PASSWORD else 4)
    return sock


def publish(topic, payload=b"21.5"):
    return packet(0x30, text(topic) + payload)


def finish(sock, data=b""):
    """Sends the last packets, and waits until the server has closed the connection."""
    with sock, contextlib.suppress(ConnectionResetError):
        sock.sendall(data)
        while sock.recv(4096):
            pass


def make_mistakes(address):
    sleepy = connect(address, "sleepy", keep_alive=1)
    finish(connect(address, "old-password", "an outdated password"))
    finish(connect(address, "wrong/topic"), publish("office/temp") * 3 + DISCONNECT)
    finish(connect(address, "camera"), b"\x30" + number(200_000_000) + text("plant/image"))

    *replaced, last = [connect(address, "ESP32Client") for _ in range(5)]
    finish(last, DISCONNECT)
    for sock in (*replaced, sleepy):
        finish(sock)


def page(api, name):
    """Returns the page of a client, or an error body."""
    return api.request("GET", "clients/" + name.replace("/", "%2F"))[1]


def reasons(api, name):
    return [event["reason"] for event in page(api, name).get("events", [])]


def wait_for_reasons(api):
    wait_until(lambda: all(why in reasons(api, name) for name, why in REASONS.items()), "every mistake is recorded")


def visit(address, count, wave=500):
    """Lets anonymous devices connect, publish and disconnect."""
    for start in range(0, count, wave):
        sockets = []
        for index in range(start, min(count, start + wave)):
            sock = socket.create_connection(address, 60)
            hello = packet(0x10, text("MQTT") + b"\4\2\0\0" + text(f"sensor-{index}"))
            sock.sendall(hello + publish(f"sensors/{index}/temp") + DISCONNECT)
            sockets.append(sock)
        for sock in sockets:
            finish(sock)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("mqtt", "http", "fleet"):
        parser.add_argument(name, type=int)
    parser.add_argument("password", help="that of the user admin")
    options = parser.parse_args()
    address = ("127.0.0.1", options.mqtt)

    create_user(Api(SimpleNamespace(ports={"http": options.http}), "admin", options.password))
    make_mistakes(address)
    # The fleet comes last, so that it could displace the events that the tests look for.
    visit(address, options.fleet)
    print("The devices have finished")


if __name__ == "__main__":
    main()
