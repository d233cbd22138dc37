"""TLS with unmodified clients: each protocol, server and client certificates, and renewal without a restart."""

import asyncio
import contextlib
import os
import queue
import re
import signal
import socket
import ssl
import subprocess
import time
import urllib.request

import nats
import paho.mqtt.client as paho
import pika
import pytest

from harness.amqp import connect as amqp_connect
from harness.certificates import CertificateAuthority
from harness.kafka import cache, finish, java
from harness.mqtt import MosquittoSub, mosquitto_pub
from harness.server import Server
from harness.waiting import TIMEOUT, wait_until


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    authority = CertificateAuthority(tmp_path_factory.mktemp("certificates"))
    authority.sign("server", "localhost", "DNS:localhost", "IP:127.0.0.1")
    authority.sign("other", "other", "DNS:other.example")
    authority.sign("client", "device-7", "DNS:device-7.example")
    return authority


def section(authority, *names, **more):
    lines = ["[tls]"]
    lines.append(f"certificates = {[str(authority.directory / name) + '.pem' for name in names]}")
    lines.append(f"keys = {[str(authority.directory / name) + '.key' for name in names]}")
    lines += [f'{key} = "{value}"' for key, value in more.items()]
    return "\n".join(lines) + "\n"


@pytest.fixture(scope="module")
def secure(authority, tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("server"), more=section(authority, "server", "other"), tls=True)
    yield server
    server.close()


def s_client(address, *arguments, given="", seconds=20):
    """Returns the output of `openssl s_client`."""
    command = ["openssl", "s_client", "-connect", f"{address[0]}:{address[1]}", *map(str, arguments)]
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=seconds)
    return done.stdout + done.stderr


@pytest.mark.parametrize("version", ["3.1.1", "5"])
def test_mosquitto_clients_over_tls(secure, authority, token, version):
    address, more = secure.tls_address("mqtt"), ["--cafile", str(authority.ca)]
    subscriber = MosquittoSub(address, token, version, qos=1, more=more)
    try:
        mosquitto_pub(address, token, "hello", version, qos=1, more=more)
        assert subscriber.next() == (token, 1, False, "hello")
    finally:
        subscriber.close()


def test_paho_large_and_small_messages_over_tls(secure, authority, token):
    got, ready = queue.Queue(), queue.Queue()
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    client.tls_set_context(authority.context())
    client.on_connect = lambda *_: client.subscribe(token, 1)
    client.on_subscribe = lambda *_: ready.put(True)
    client.on_message = lambda _c, _u, message: got.put(message.payload)
    client.connect(*secure.tls_address("mqtt"))
    client.loop_start()
    ready.get(timeout=TIMEOUT)
    sent = [bytes([i % 251]) * (500_000 if i % 100 == 0 else i) for i in range(300)]
    for payload in sent:
        client.publish(token, payload, 1)
    assert [got.get(timeout=TIMEOUT) for _ in sent] == sent
    client.disconnect()
    client.loop_stop()


def test_kafka_tools_over_tls(secure, authority, token, tmp_path):
    host, port = secure.tls_address("kafka")
    options = tmp_path / "tls.properties"
    options.write_text(f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={authority.ca}\n")
    connection_options = ["--bootstrap-server", f"{host}:{port}", "--command-config", options]
    finish(java("org.apache.kafka.tools.TopicCommand", *connection_options, "--create", "--topic", token))
    assert token in finish(java("org.apache.kafka.tools.TopicCommand", *connection_options, "--list")).split()


def test_kcat_over_tls(secure, authority, token):
    host, port = secure.tls_address("kafka")
    options = [
        "-b",
        f"{host}:{port}",
        "-t",
        token,
        "-X",
        "security.protocol=ssl",
        "-X",
        f"ssl.ca.location={authority.ca}",
    ]
    lines = "".join(f"line {i}\n" for i in range(1000))
    run = {"capture_output": True, "text": True, "timeout": 30}
    done = subprocess.run(["kcat", "-P", *options], input=lines, **run)
    assert done.returncode == 0, done.stderr
    done = subprocess.run(["kcat", "-C", "-e", "-q", *options], stdin=subprocess.DEVNULL, **run)
    assert (done.returncode, done.stdout) == (0, lines), done.stderr


@pytest.mark.parametrize("first", [False, True], ids=["after-info", "first"])
def test_nats_py_request_over_tls(secure, authority, token, first):
    host, port = secure.tls_address("nats")

    async def run():
        client = await nats.connect(
            f"tls://{host}:{port}",
            tls=authority.context(),
            tls_handshake_first=first,
            connect_timeout=TIMEOUT,
            allow_reconnect=False,
        )

        async def reply(message):
            await message.respond(b"re: " + message.data)

        await client.subscribe(token, cb=reply)
        assert (await client.request(token, b"question", timeout=TIMEOUT)).data == b"re: question"
        await client.close()

    asyncio.run(asyncio.wait_for(run(), 30))


@pytest.mark.parametrize("first", ["", "1"], ids=["after-info", "first"])
def test_nats_go_request_over_tls(secure, authority, first):
    host, port = secure.tls_address("nats")
    environment = os.environ | {"NATS_CA": str(authority.ca), "NATS_TLS_FIRST": first}
    command = [cache() / "bin/nats-go-client", f"nats://{host}:{port}", "request"]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    assert finish(subprocess.Popen(command, env=environment, **pipes)).strip() == "re: ping"


def test_pika_over_tls(secure, authority, token):
    options = pika.SSLOptions(authority.context(), "localhost")
    connection = amqp_connect(secure.tls_address("amqp"), ssl_options=options)
    channel = connection.channel()
    channel.queue_declare(token)
    channel.basic_publish("", token, b"hello" * 50_000)
    assert wait_until(lambda: channel.basic_get(token, True)[2], "the message arrives") == b"hello" * 50_000
    connection.close()


def test_https_metrics_report_certificate_expiry(secure, authority):
    host, port = secure.tls_address("http")
    url = f"https://{host}:{port}/metrics"
    with urllib.request.urlopen(url, timeout=TIMEOUT, context=authority.context()) as response:
        page = response.read().decode()
    name = re.escape(str(authority.directory / "server.pem"))
    assert re.search(rf'^robust_certificate_expiry_seconds{{name="{name}"}} \d{{10}}$', page, re.M), page


def client_hello(authority):
    output = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        authority.context().wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost").do_handshake()
    return output.read()


def test_https_handshake_does_not_wait_for_unfinished_ones(secure, authority):
    address, hello = secure.tls_address("http"), client_hello(authority)
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(3)]
        for peer, length in zip(peers, (0, 20, len(hello))):
            peer.sendall(hello[:length])
        url = f"https://{address[0]}:{address[1]}/health/live"
        urllib.request.urlopen(url, timeout=TIMEOUT, context=authority.context()).close()
        peers[1].sendall(hello[20:])
        assert peers[1].recv(1) == b"\x16", "the interrupted handshake continues"


@pytest.mark.performance
def test_liveness_probe_does_not_wait_for_https_handshakes(authority, tmp_path):
    command = "openssl req -x509 -newkey rsa:3072 -nodes -subj /CN=localhost -keyout rsa.key -out rsa.pem"
    subprocess.run(command.split(), cwd=authority.directory, capture_output=True, check=True)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(contextlib.closing(Server(tmp_path, more=section(authority, "rsa"), tls=True)))
        address, hello = server.tls_address("http"), client_hello(authority)
        for peer in [stack.enter_context(socket.create_connection(address, TIMEOUT)) for _ in range(500)]:
            peer.sendall(hello)
        began = time.monotonic()
        assert server.http("/health/live")[0] == 200
        assert time.monotonic() - began < 0.1


@pytest.mark.parametrize(
    "name, subject", [("localhost", "localhost"), ("other.example", "other"), ("x.example", "localhost")]
)
def test_sni_selects_certificate(secure, name, subject):
    output = s_client(secure.tls_address("mqtt"), "-servername", name)
    assert re.search(rf"^subject=CN ?= ?{subject}$", output, re.M), output


@pytest.mark.performance
def test_idle_tls_connection_uses_little_memory(authority, tmp_path):
    server = Server(tmp_path, more=section(authority, "server"), tls=True)
    context, connections = authority.context(), []

    def connect(count):
        for _ in range(count):
            client = socket.create_connection(server.tls_address("mqtt"), TIMEOUT)
            client = context.wrap_socket(client, server_hostname="localhost")
            client.sendall(b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00")
            assert client.recv(4) == b"\x20\x02\x00\x00"
            connections.append(client)
        return server.rss_bytes()

    try:
        # The first connections pay for one-time allocations.
        before = connect(200)
        each = (connect(800) - before) / 800
        assert each < 12_000, f"{each:.0f} bytes"
    finally:
        for client in connections:
            client.close()
        server.close()


def test_renegotiation_is_rejected(secure, authority):
    """Client-initiated renegotiation in TLS 1.2 is a known denial-of-service vector."""
    address = secure.tls_address("mqtt")
    output = s_client(address, "-tls1_2", "-CAfile", authority.ca, given="R\n")
    assert "Verify return code: 0 (ok)" in output, output
    assert "RENEGOTIATING" in output and "no renegotiation" in output, output


@pytest.mark.parametrize("old", ["-tls1", "-tls1_1"])
def test_old_tls_versions_are_rejected(secure, old):
    output = s_client(secure.tls_address("mqtt"), old, "-cipher", "ALL:@SECLEVEL=0")
    assert "Cipher is (NONE)" in output and "alert" in output, output


def test_required_client_certificate_is_enforced(authority, tmp_path, token):
    more = section(authority, "server", client_ca_file=authority.ca, client_certificates="required")
    server = Server(tmp_path, more=more, tls=True)
    try:
        address, known = server.tls_address("mqtt"), ["--cafile", str(authority.ca)]
        with pytest.raises(subprocess.CalledProcessError):
            mosquitto_pub(address, token, "hello", qos=1, more=known)
        certificate = [
            "--cert",
            str(authority.directory / "client.pem"),
            "--key",
            str(authority.directory / "client.key"),
        ]
        mosquitto_pub(address, token, "hello", qos=1, more=known + certificate)
    finally:
        server.close()


def test_certificate_is_reloaded_without_restart(authority, tmp_path, token):
    """Existing connections are unaffected, and new connections get the new certificate."""
    authority.sign("renewed", "before", "DNS:localhost")
    server = Server(tmp_path, more=section(authority, "renewed"), tls=True)
    try:
        address, more = server.tls_address("mqtt"), ["--cafile", str(authority.ca)]
        subscriber = MosquittoSub(address, token, more=more)
        assert re.search(r"^subject=CN ?= ?before$", s_client(address), re.M)
        authority.sign("renewed", "after", "DNS:localhost")
        server.process.send_signal(signal.SIGHUP)
        wait_until(
            lambda: re.search(r"^subject=CN ?= ?after$", s_client(address), re.M),
            "the server presents the new certificate",
        )
        mosquitto_pub(address, token, "still there", more=more)
        assert subscriber.next()[3] == "still there"
        subscriber.close()
        assert server.stop() == 0
    finally:
        server.close()
