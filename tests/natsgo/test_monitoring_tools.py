"""Unchanged monitoring tools of nats-server read the endpoints of robust-server."""

import contextlib
import re
import subprocess
import urllib.request

import pytest

from harness.kafka import cache
from harness.nats import RawClient
from harness.server import Server, reserve_port
from harness.waiting import wait_until


@pytest.fixture
def server(tmp_path):
    """A server with one client, which has published three messages."""
    server = Server(tmp_path, sections={"node": ['name = "edge-7"']}, more='[[stream]]\nname = "a"\n')
    with contextlib.closing(server), RawClient(server.address("nats"), name="meter") as client:
        client.send("SUB b 1\r\n" + "PUB a 0\r\n\r\n" * 3).ping()
        wait_until(lambda: '"messages":3' in server.http("/jsz")[1], "the messages are stored")
        yield server


def test_nats_top_shows_server_and_clients(server):
    command = [cache() / "bin/nats-top", "-m", str(server.ports["http"]), "-o", "-"]
    text = subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=30)
    assert "edge-7" in text and re.search(r"In:\s+Msgs: 3 ", text) and re.search(r" meter +1 ", text), text


def test_prometheus_exporter_exports_metrics(server):
    port = reserve_port()

    def scrape():
        with (
            contextlib.suppress(OSError),
            urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as page,
        ):
            return page.read().decode()

    command = [cache() / "bin/prometheus-nats-exporter", "-addr", "127.0.0.1", "-port", str(port)]
    command += ["-varz", "-connz_detailed", "-healthz", "-jsz", "all", f"http://127.0.0.1:{server.ports['http']}"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as exporter:
        try:
            wait_until(scrape, "the exporter listens")
            text = scrape()
        finally:
            exporter.kill()
    for sample in (
        r"gnatsd_varz_in_msgs{.*} 3",
        r"gnatsd_varz_connections{.*} 1",
        r'gnatsd_connz_subscriptions{.*name="meter".*} 1',
        r'jetstream_stream_total_messages{.*stream_name="a".*} 3',
        r'gnatsd_healthz_status_value{.*value="ok"} 1',
    ):
        assert re.search(f"^{sample}$", text, re.MULTILINE), text
