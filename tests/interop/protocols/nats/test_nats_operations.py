"""The operations that users of nats-server expect: monitoring endpoints, lame duck mode and the fields of INFO."""

import contextlib
import json
import signal
import socket
import subprocess
import time

import pytest

from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.kafka import cache
from harness.nats import RawClient
from harness.probes import MqttProbe, init_admin
from harness.server import Server, run_cli
from harness.waiting import TIMEOUT, wait_until


@pytest.fixture
def start(tmp_path):
    """Starts a server with two workers and the given lines in `[node]`."""
    with contextlib.ExitStack() as stack:

        def start(*node, **more):
            server = Server(tmp_path, workers=2, sections={"node": node}, **more)
            stack.callback(server.close)
            return server

        yield start


def get(server, path, headers=None):
    status, body = server.http(path, headers)
    assert status == 200, body
    return json.loads(body)


def is_refused(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) != 0


def test_varz_counts_only_nats_traffic(start):
    server = start('name = "edge-7"')
    MqttProbe(server.address("mqtt"), None, None).publish("a")
    with RawClient(server.address("nats")) as client:
        client.send("SUB a 1\r\nPUB a 2\r\nhi\r\nPUB b 0\r\n\r\n")
        client.message()
        client.ping()
        varz = get(server, "/varz")
    for field in ("server_id", "server_name", "version", "max_payload", "port"):
        assert varz[field] == client.info[field]
    assert varz["server_name"] == "edge-7"
    assert [varz[field] for field in ("connections", "total_connections", "in_msgs", "out_msgs")] == [1, 1, 2, 1]
    assert varz["mem"] > 1_000_000 and varz["start"] <= varz["now"]
    assert get(server, "/healthz?js-enabled-only=true") == {"status": "ok"}


def test_connz_lists_sorts_and_pages_nats_clients(start):
    server = start()
    other_protocol = MqttProbe(server.address("mqtt"), None, None)
    clients = [RawClient(server.address("nats"), name=f"c{count}", lang="sh", version="1") for count in range(5)]
    for count, client in enumerate(clients):
        client.send(
            "".join(f"SUB s{sid} {sid}\r\n" for sid in range(count)) + "PUB none 0\r\n\r\n" * (5 - count)
        ).ping()

    def names(query):
        return [one["name"] for one in get(server, f"/connz?{query}")["connections"]]

    assert names("sort=subs") == ["c4", "c3", "c2", "c1", "c0"]
    assert names("sort=subs&limit=1") == ["c4"]
    assert names("sort=msgs_from&offset=1&limit=2") == ["c1", "c2"]
    connz = get(server, "/connz?sort=")
    assert [one["cid"] for one in connz["connections"]] == sorted(client.info["client_id"] for client in clients)
    assert (connz["total"], connz["num_connections"], connz["limit"]) == (5, 5, 1024)
    [one] = get(server, f"/connz?cid={clients[3].info['client_id']}")["connections"]
    assert (one["ip"], one["port"]) == clients[3].socket.getsockname()
    assert [one[field] for field in ("name", "lang", "version", "subscriptions", "in_msgs")] == ["c3", "sh", "1", 3, 2]
    for query in ("sort=rtt", "subs=detail", "state=closed", "limit=10001", f"offset={2**64 - 1}"):
        assert server.http(f"/connz?{query}")[0] == 400, query
    other_protocol.wire.close()


def test_jsz_counts_stored_messages(start):
    server = start(more='[[stream]]\nname = "orders.eu"\nfilters = ["orders/#"]\n')
    with RawClient(server.address("nats")) as client:
        client.send("PUB orders.1 2\r\nhi\r\n" * 3).ping()
    wait_until(lambda: get(server, "/jsz")["messages"] == 3, "the messages are stored")
    assert "account_details" not in get(server, "/jsz")
    jsz = get(server, "/jsz?streams=true")
    [account] = jsz["account_details"]
    state = next(one["state"] for one in account["stream_detail"] if one["name"] == "orders~eu")
    assert (state["messages"], state["first_seq"], state["last_seq"]) == (3, 1, 3)
    assert jsz["streams"] == len(account["stream_detail"]) and jsz["storage"] == state["bytes"] > 0
    assert server.http("/jsz?leader-only=true")[0] == 400


def test_connz_lists_each_subscription_once(start):
    server = start()
    subjects = ["a.b", "a.*.c", "a.>", ">", "$KV.b.>"]
    with RawClient(server.address("nats")) as client:
        client.send(
            "".join(f"SUB {subject} {sid}\r\n" for sid, subject in enumerate(subjects)) + "SUB q g 9\r\n"
        ).ping()
        assert get(server, "/connz?subs=1")["connections"][0]["subscriptions_list"] == [*subjects, "q"]
        assert "subscriptions_list" not in get(server, "/connz")["connections"][0]


def test_monitoring_requires_permissions(start, tmp_path):
    password = init_admin(tmp_path)
    server = start(more='[security]\nanonymous = "never"\n')
    admin, headers = Api(server, "admin", password), {}
    for area in ("metrics", "connections"):
        assert admin.request("PUT", f"users/{area}", {"grants": [f"allow describe admin {area}"]})[0] < 300
        assert admin.request("PUT", f"users/{area}/password", {"password": "passphrase"})[0] < 300
        headers[area] = Api(server, area, "passphrase").headers

    def statuses(headers):
        return [server.http(path, headers)[0] for path in ("/healthz", "/varz", "/connz", "/jsz")]

    assert statuses(None) == [200, 401, 401, 401]
    assert statuses(headers["metrics"]) == [200, 200, 403, 200]
    assert statuses(headers["connections"]) == [200, 403, 200, 403]
    with RawClient(server.address("nats"), user="admin", **{"pass": password}).ping():
        [plain], [with_user] = (
            get(server, path, admin.headers)["connections"] for path in ("/connz", "/connz?auth=true")
        )
    assert "authorized_user" not in plain and with_user["authorized_user"] == "admin"


@pytest.mark.parametrize(("stop", "setting"), [(signal.SIGUSR2, ""), (signal.SIGTERM, "lame_duck_on_sigterm = true")])
def test_lame_duck_notifies_and_serves_clients_during_grace_period(start, stop, setting):
    server = start('lame_duck_grace_period = "1h"', 'lame_duck_duration = "2h"', setting)
    clients = [RawClient(server.address("nats")).send("SUB a 1\r\n").ping() for _ in range(2)]
    for client in clients:
        # The INFO that follows the first PONG is read before this second PONG.
        client.ping()
    device = MqttProbe(server.address("mqtt"), None, None)
    server.process.send_signal(stop)
    for client in clients:
        assert json.loads(client.line().removeprefix(b"INFO"))["ldm"]
    wait_until(lambda: all(is_refused(server.address(name)) for name in ("nats", "mqtt")), "the listeners are closed")
    assert [server.http(path)[0] for path in ("/healthz", "/health/ready", "/health/live")] == [503, 503, 200]
    device.publish("a")
    assert [client.message()[0] for client in clients] == [b"a", b"a"]
    # SIGTERM ends the mode at once, and the clients get no second INFO.
    assert server.stop() == 0
    assert [client.line() for client in clients] == [None, None]


def test_lame_duck_disconnects_clients_gradually_and_exits(start):
    server = start('lame_duck_grace_period = "100ms"', 'lame_duck_duration = "2s"')
    clients = [RawClient(server.address("nats")).ping() for _ in range(10)]
    began = time.monotonic()
    server.process.send_signal(signal.SIGUSR2)
    assert clients[0].next_line() is None
    # Each worker disconnects its clients in the order of their connects.
    clients[-1].ping()
    assert [client.next_line() for client in clients[1:]] == [None] * 9
    assert time.monotonic() - began > 1.5
    assert server.process.wait(TIMEOUT) == 0


def test_lame_duck_ends_when_last_client_leaves(start):
    server = start('lame_duck_grace_period = "1h"', 'lame_duck_duration = "2h"')
    with RawClient(server.address("nats")).ping():
        server.process.send_signal(signal.SIGUSR2)
        wait_until(lambda: is_refused(server.address("nats")), "the listener is closed")
    assert server.process.wait(TIMEOUT) == 0


@pytest.mark.parametrize("setting", ["node.name=two words", "node.name=", "node.lame_duck_duration=1s"])
def test_invalid_node_setting_is_rejected(setting):
    done = run_cli("config", "check", "--set", setting)
    assert done.returncode != 0 and setting.partition("=")[0] in done.stderr


def test_name_changes_only_at_restart(start):
    server = start('name = "before"')
    server.config.write_text(server.config.read_text().replace('"before"', '"after"') + "[limits]\nmax_headers = 99\n")
    server.process.send_signal(signal.SIGHUP)
    wait_until(lambda: "node.name" in server.log(), "the reload is logged")
    assert get(server, "/varz")["server_name"] == "before"


@pytest.mark.parametrize("mode", ["optional", "required"])
def test_info_announces_tls_verify_if_certificate_is_required(start, tmp_path, mode):
    authority = CertificateAuthority(tmp_path / "certificates")
    certificate, key = authority.sign("server", "localhost", "DNS:localhost")
    tls = f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n'
    server = start(more=f'{tls}client_ca_file = "{authority.ca}"\nclient_certificates = "{mode}"\n', tls=True)
    with RawClient(server.address("nats tls")) as encrypted, RawClient(server.address("nats")) as plain:
        assert encrypted.info.get("tls_verify", False) == (mode == "required")
        assert "tls_verify" not in plain.info


def test_nats_cli_publishes(start):
    server = start()
    with RawClient(server.address("nats")).send("SUB a 1\r\n").ping() as client:
        command = [cache() / "bin/nats", "--no-context", "--server", "{}:{}".format(*server.address("nats"))]
        subprocess.run([*command, "pub", "a", "hello"], check=True, stdin=subprocess.DEVNULL, timeout=30)
        assert client.message()[-1] == b"hello"
