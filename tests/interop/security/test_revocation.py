"""Certificate revocation and expiry on the TLS listeners. The Rust tests of the server cover QUIC."""

import contextlib
import datetime
import signal
import socket
import ssl
import subprocess

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from harness import mqtt
from harness.certificates import CertificateAuthority
from harness.server import Server, run_cli
from harness.waiting import TIMEOUT, wait_until

CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
# The bytes after which each listener sends something.
GREETINGS = {
    "mqtt": CONNECT,
    "kafka": b"\0\0\0\x0a\0\x12\0\0\0\0\0\x01\0\0",
    "nats": b"CONNECT {}\r\n",
    "amqp": b"AMQP\0\0\x09\x01",
    "http": b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n",
    "leafnode": b"",
}


@pytest.fixture
def authority(tmp_path):
    authority = CertificateAuthority(tmp_path / "ca")
    authority.stolen, authority.kept = (authority.sign(name, name) for name in ("stolen", "kept"))
    authority.revoke()
    return authority


def start(authority, ca_file, *lists):
    certificate, key = authority.sign("server", "localhost", "DNS:localhost")
    more = f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\nclient_certificates = "optional"\n'
    more += f'client_ca_file = "{ca_file}"\ncrl_files = {list(map(str, lists))}\n'
    more += '[leafnode]\ntls_listen = ["127.0.0.1:0"]\n'
    sections = {"mqtt": ['websocket_tls_listen = ["127.0.0.1:0"]']}
    return contextlib.closing(Server(authority.directory.parent, more=more, tls=True, sections=sections))


@pytest.fixture
def secure(authority):
    with start(authority, authority.ca, authority.crl) as server:
        yield server


def reload(server, expected="reloaded TLS"):
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: expected in server.log(), "the files are read")


def connect(server, context, listener="mqtt", plain=None, session=None):
    plain = plain or socket.create_connection(server.tls_address(listener), TIMEOUT)
    client = context.wrap_socket(plain, server_hostname="localhost", session=session)
    client.sendall(GREETINGS[listener])
    if not client.recv(4096):
        raise ConnectionAbortedError
    return client


def assert_refused(*arguments, **options):
    with pytest.raises((ssl.SSLError, ConnectionError)):
        connect(*arguments, **options)


def await_close(client):
    with client, contextlib.suppress(ConnectionError, ssl.SSLEOFError):
        while client.recv(4096):
            pass


def test_every_listener_disconnects_and_refuses_a_revoked_certificate(secure, authority):
    stolen, kept = authority.context(*authority.stolen), authority.context(*authority.kept)
    clients = [connect(secure, stolen, listener) for listener in GREETINGS]
    authority.revoke(authority.stolen[0])
    reload(secure)
    for listener, client in zip(GREETINGS, clients):
        await_close(client)
        assert_refused(secure, stolen, listener)
        connect(secure, kept, listener).close()
    assert f"\nrobust_connections_revoked_total {len(clients)}\n" in secure.http("/metrics")[1]
    assert secure.log().count('the client certificate "stolen" is revoked') == len(clients)


@pytest.mark.parametrize("transport, port", [("tcp", "mqtt tls"), ("websockets", "mqtt websocket and tls")])
def test_revocation_ends_only_the_connections_of_that_certificate(secure, authority, transport, port):
    def client(certificate):
        result = mqtt.Client(("localhost", secure.ports[port]), transport=transport)
        result.paho.tls_set_context(authority.context(*certificate))
        result.paho.ws_set_options("/mqtt")
        return result

    stolen = client(authority.stolen).connect()
    with client(authority.kept) as kept, client(()) as without:
        kept.subscribe("a")
        authority.revoke(authority.stolen[0])
        reload(secure)
        stolen.ended.get(timeout=TIMEOUT)
        without.publish("a", "hello", 1)
        assert kept.next().payload == b"hello"
    plain = socket.create_connection(stolen.address, TIMEOUT)
    with pytest.raises(ssl.SSLError, match="REVOKED"):
        authority.context(*authority.stolen).wrap_socket(plain, server_hostname="localhost").recv(1)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
def test_resumed_and_delayed_handshakes_do_not_avoid_revocation(secure, authority, version):
    context = authority.context(*authority.stolen)
    context.maximum_version = version
    delayed = {name: socket.create_connection(secure.tls_address(name), TIMEOUT) for name in ("mqtt", "http")}
    with connect(secure, context) as first:
        session = first.session
        resumed = connect(secure, context, session=session)
        assert resumed.session_reused
        authority.revoke(authority.stolen[0])
        reload(secure)
        assert_refused(secure, context, session=session)
    await_close(resumed)
    for listener, plain in delayed.items():
        assert_refused(secure, context, listener, plain)


@pytest.mark.parametrize("is_in_ca_file", [False, True])
def test_revoked_intermediate_revokes_its_clients(authority, tmp_path, is_in_ca_file):
    intermediate = CertificateAuthority(tmp_path / "factory", authority)
    intermediate.revoke()
    certificate, key = intermediate.sign("device", "device")
    ca_file = tmp_path / "authorities.pem"
    ca_file.write_text(authority.ca.read_text())
    with (ca_file if is_in_ca_file else certificate).open("a") as file:
        file.write(intermediate.ca.read_text())
    with start(authority, ca_file, authority.crl, intermediate.crl) as server:
        client = connect(server, authority.context(certificate, key))
        authority.revoke(intermediate.ca)
        reload(server)
        await_close(client)
        assert_refused(server, authority.context(certificate, key))
        connect(server, authority.context(*authority.kept)).close()


def test_newest_list_applies_in_either_format(authority, tmp_path):
    old = tmp_path / "old.der"
    subprocess.run(["openssl", "crl", "-in", authority.crl, "-outform", "DER", "-out", old], check=True)
    authority.revoke(authority.stolen[0])
    with start(authority, authority.ca, old, authority.crl) as server:
        assert_refused(server, authority.context(*authority.stolen))
        assert f'robust_revocation_list_expiry_seconds{{name="{old}"}}' in server.http("/metrics")[1]


@pytest.mark.parametrize("reason", ["no revocation list found", "is not signed by that CA"])
def test_invalid_list_keeps_the_previous_one_and_prevents_a_start(authority, tmp_path, reason):
    forger = CertificateAuthority(tmp_path / "forger")
    forger.revoke()
    authority.revoke(authority.stolen[0])
    with start(authority, authority.ca, authority.crl) as server:
        authority.crl.write_text(forger.crl.read_text() if "signed" in reason else "")
        reload(server, reason)
        assert_refused(server, authority.context(*authority.stolen))
        connect(server, authority.context(*authority.kept)).close()
    done = run_cli("start", "--config", server.config)
    assert done.returncode != 0 and "tls.crl_files" in done.stderr and reason in done.stderr


def test_connection_ends_when_its_certificate_expires(authority):
    path, key = authority.sign("brief", "brief")
    old = x509.load_pem_x509_certificate(path.read_bytes())
    signer = serialization.load_pem_private_key((authority.directory / "ca.key").read_bytes(), None)
    with start(authority, authority.ca) as server:
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, extensions=list(old.extensions))
        builder = builder.not_valid_before(now).not_valid_after(now + datetime.timedelta(seconds=3))
        path.write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        context = authority.context(path, key)
        for client in [connect(server, context, listener) for listener in ("mqtt", "kafka", "nats", "http")]:
            await_close(client)
        assert server.log().count('the client certificate "brief" has expired') == 4
