"""Outgoing connections trust the CA file of their setting."""

import contextlib
import queue
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.server import HOST
from harness.servers import start_with_admin
from harness.tasks import send, stream, table
from harness.waiting import TIMEOUT, wait_until

PASSWORD = "correct horse battery"


class Handler(BaseHTTPRequestHandler):
    """Records the path of each request, and refuses it."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.paths.put(self.path)
        self.send_error(400)

    do_PUT = do_POST

    def log_message(self, *_):
        pass


@pytest.fixture
def remote(tmp_path_factory):
    """An HTTPS server with a private CA."""
    authority = CertificateAuthority(tmp_path_factory.mktemp("authority"))
    with ThreadingHTTPServer((HOST, 0), Handler) as remote:
        authority.secure(remote)
        remote.url, remote.ca, remote.paths = f"https://{HOST}:{remote.server_port}", authority.ca, queue.Queue()
        threading.Thread(target=remote.serve_forever, args=[0.01], daemon=True).start()
        yield remote
        remote.shutdown()


def tier(remote, ca_file):
    store = f'endpoint = "{remote.url}"\nca_file = "{ca_file}"\naccess_key_id = "a"\nsecret_access_key = "b"\n'
    return f'[tier]\nurl = "s3://bucket"\n[object_store]\n{store}'


def test_object_store_trusts_its_ca_file(configured, remote):
    configured(tier(remote, remote.ca))
    assert remote.paths.get(timeout=TIMEOUT).startswith("/bucket/")


def test_ca_file_replaces_the_certificates_of_the_system(configured, remote, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(remote.ca))
    server = configured(tier(remote, CertificateAuthority(tmp_path).ca))
    wait_until(lambda: "invalid peer certificate" in server.log(), "the certificate is refused")
    assert remote.paths.empty()


def test_run_time_connector_trusts_its_ca_file(remote, tmp_path):
    more = f'[security]\nallowed_hosts = ["{HOST}"]\nconnector_ca_file = "{remote.ca}"\n' + stream("out")
    with contextlib.closing(start_with_admin(tmp_path, PASSWORD, more=more)) as server:
        definition = table("connector", type="sink", from_="out/#", url=f"{remote.url}/hook")
        assert Api(server, "admin", PASSWORD).request("PUT", "connectors/a", {"definition": definition})[0] == 200
        send(server, [("out/a", "hello")])
        assert remote.paths.get(timeout=TIMEOUT) == "/hook"
