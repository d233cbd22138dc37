"""Edge sync and leaf node links with hostile peers, unusual records and the settings that restrict them."""

import json
import secrets
import shutil
import struct
import time
from pathlib import Path

import pytest
from test_jetstream_sources import Streams
from test_sync import await_error, await_site, numbers

from harness import kafka, mqtt
from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.links import Client, RawLink, settle
from harness.links import Network as LeafNetwork
from harness.probes import init_admin, set_password
from harness.server import run_cli
from harness.sync import Network
from harness.waiting import let_time_pass, wait_until

START_COMPRESSION = b'INFO {"compression":"s2_fast"}\r\n'
SITE_GRANT = "allow publish subject sites/${user}/**"


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path) as network:
        yield network


@pytest.fixture
def leaves(tmp_path):
    network = LeafNetwork(tmp_path)
    yield network
    network.close()


class SecureHub:
    """A hub with an administrator and the user `s1`."""

    def __init__(self, network, *grants):
        password = init_admin(network.home("hub"))
        self.server = network.hub()
        self.api = Api(self.server, "admin", password)
        self.login = {"user": "admin", "pass": password}
        self.js = Streams(self.server, **self.login)
        self.grant(*grants)
        set_password(self.server, password, "s1", "s1-secret")

    def grant(self, *grants):
        assert self.api.request("PUT", "users/s1", {"grants": grants})[0] < 300


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(data):
    return varint(len(data) + 1) + data


def record(subject, value, headers=()):
    """Encodes a record of a sync frame."""
    encoded = b"".join(varint(len(name)) + name + field(text) for name, text in headers)
    head = b"\1" + varint(len(subject)) + subject + varint(0)
    return head + b"\0" + field(value) + b"\0\0\0" + varint(len(headers)) + encoded


def upload(network, site, records=b"", login=None, **fields):
    """Sends one upload on a new link, and returns the response."""
    position = {"live": 1}
    batch = {"installation": secrets.token_hex(), "after": 0, "position": position, "from_backlog": 0, "report": {}}
    batch["lineage"] = {"from": position | {"live": 0}, "history": {"first": 0, "end": 1, "epochs": []}, "offsets": []}
    head = json.dumps({"site": site, "upload": batch | fields}).encode()
    frame, link = b"\1" + varint(len(head)) + head + records, RawLink(network.port)
    link.send(f"CONNECT {json.dumps({'name': site, 'headers': True} | (login or {}))}\r\n")
    link.send(b"LMSG $SYNC.REQUEST.1 %d\r\n%s\r\n" % (len(frame), frame))
    while not link.next_line().startswith(b"LMSG $SYNC.RESPONSE.1"):
        pass
    return link.next_line()


def s2_chunk(kind, plain, block):
    """Returns a chunk with the masked CRC-32C of its plain bytes."""
    table, crc = list(range(256)), 0xFFFFFFFF
    for _ in range(8):
        table = [entry >> 1 ^ (0x82F63B78 if entry & 1 else 0) for entry in table]
    for byte in plain:
        crc = table[(crc ^ byte) & 255] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    body = struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF) + block
    return bytes([kind]) + len(body).to_bytes(3, "little") + body


def repeating_chunk(unit, count):
    """Returns a compressed chunk that repeats `unit`: a literal, a copy of 4 bytes and one long repetition."""
    rest = len(unit) * (count - 1) - 4
    is_long = rest > 65540
    repeat = b"\x1d\0" + (rest - 65540).to_bytes(3, "little") if is_long else b"\x19\0" + struct.pack("<H", rest - 260)
    start = varint(len(unit) * count) + bytes([len(unit) - 1 << 2]) + unit + bytes([1, len(unit)])
    return s2_chunk(0, unit * count, start + repeat)


def peak_mib(server):
    return int(Path(f"/proc/{server.process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) >> 10


def test_repeated_info_before_the_login_closes_the_connection(network):
    network.hub()
    link = RawLink(network.port).send(START_COMPRESSION + repeating_chunk(b"INFO {}\r\n", 1800))
    assert b"Authorization Violation" in b"".join(iter(lambda: link.socket.recv(4096), b""))


def test_small_block_with_many_messages_takes_little_memory(network):
    hub, count = SecureHub(network), 100_000
    bomb = repeating_chunk(b"LMSG a 0\r\n\r\n", count)
    connect = b'CONNECT {"name":"a","headers":true,"user":"s1","pass":"s1-secret"}\r\n'
    link = RawLink(network.port).send(START_COMPRESSION + s2_chunk(1, connect, connect))
    wait_until(lambda: hub.api.get("links")["items"], "the link is open")
    before = peak_mib(hub.server)
    link.send(bomb)
    wait_until(lambda: hub.api.get("links")["items"][0]["messages_in"] == count, "all messages are read", 30)
    assert peak_mib(hub.server) - before < 25


def test_site_cannot_schedule_a_message_as_another_site(network):
    hub = SecureHub(network, SITE_GRANT)
    hub.js.add("sites", subjects=["sites.>"], allow_msg_schedules=True)
    headers = [(b"Nats-Schedule", b"@at 2020-01-01T00:00:00Z"), (b"Nats-Schedule-Target", b"sites.s2.forged")]
    upload(network, "s1", record(b"a", b"forged", headers=headers), {"user": "s1", "pass": "s1-secret"})
    let_time_pass(1.5, "a schedule would be due")
    assert [message["subject"] for message in hub.js.messages("sites")] == ["sites.s1.a"]


def test_extreme_reports_do_not_break_the_monitoring(network):
    hub = network.hub()
    report, dropped = {"pending": 2**64 - 1, "oldest_ms": -(2**63)}, {"records": 2**64 - 1, "ranges": []}
    for site in ("a", "b"):
        assert b"progress" in upload(network, site, report=report, dropped=dropped)
    assert hub.http("/metrics")[0] == 200
    assert len(Api(hub).all("sites")) == 2


def test_record_with_too_many_headers_does_not_stop_the_upload(network):
    hub, site = network.hub("[limits]\nmax_headers = 16\n"), network.site()
    with mqtt.Client(site.address("mqtt")) as till:
        till.publish("store/a", b"many", 1, UserProperty=[(f"h{number}", "v") for number in range(30)])
        till.publish("store/a", b"last", 1)
    Streams(hub).await_payloads("sites", ["last"])
    await_site(Api(hub), uploaded_records=1, dropped_records=1)


def test_kafka_record_in_the_buffer_is_uploaded(network):
    hub, site = network.hub(), network.site()
    (network.directory / "value").write_text("first")
    kafka.kcat(site.address("kafka"), "-P", "-t", "sync-up", str(network.directory / "value"))
    Streams(site).publish("store.a", "last")
    await_site(Api(hub), uploaded_records=2)


def test_denied_subject_stops_the_upload_with_an_error(network):
    hub = SecureHub(network, SITE_GRANT, "deny publish subject sites/*/store/secret")
    site = network.site(password="s1-secret")
    Streams(site).publish("store.secret", "denied")
    assert "cannot publish to sites/s1/store/secret" in await_error(Api(site))
    hub.grant(SITE_GRANT)
    hub.js.await_payloads("sites", ["denied"])


def test_restored_site_uploads_the_records_that_it_stored_offline(network):
    hub, site = network.hub(), network.site()
    Streams(site).publish("store.a", "0")
    site.stop()
    shutil.copytree(network.home("s1"), network.directory / "backup")
    site = network.site()
    Streams(site).publish("store.a", "1", "2")
    await_site(Api(hub), uploaded_records=3)
    site.stop()
    network.uplink.interrupt()
    Streams(network.site(home="backup")).publish("store.a", *numbers(3, 8))
    network.uplink.restore()
    Streams(hub).await_payloads("sites", numbers(8))


@pytest.mark.parametrize("deny", ["deny consume subject prices/secret", "deny consume stream prices", None])
def test_download_obeys_denies_and_revoked_grants(network, deny):
    grants = [SITE_GRANT, "allow consume subject prices/**"]
    hub = SecureHub(network, *grants)
    hub.js.stream("prices", messages=1)
    site = network.site(password="s1-secret", down=["prices.>"])
    Streams(site).await_payloads("sync-down", ["0"])
    hub.grant(*([*grants, deny] if deny else [SITE_GRANT]))
    hub.js.publish("prices.secret", "secret")
    let_time_pass(1, "the record would arrive")
    assert Streams(site).count("sync-down") == 1


@pytest.mark.parametrize("change", ["revoke", "deny", "delete"])
def test_running_mirror_stops_when_its_user_loses_the_grant(network, change):
    grants = ["allow all stream own", "allow consume stream s"]
    hub = SecureHub(network, *grants)
    hub.js.stream("s", messages=1)
    Streams(hub.server, **{"user": "s1", "pass": "s1-secret"}).add("own", mirror={"name": "s"})
    hub.js.await_payloads("own", ["0"])
    if change == "delete":
        assert hub.api.request("DELETE", "users/s1")[0] < 300
    else:
        hub.grant(*(grants[:1] if change == "revoke" else [*grants, "deny consume subject s/a"]))
    hub.js.publish("s.a", "secret")
    let_time_pass(0.5, "the record would be copied")
    assert hub.js.count("own") == 1


def test_deny_for_a_stream_protects_the_copies_of_its_copies(network):
    hub = SecureHub(network, "allow consume stream **", "deny consume stream s")
    hub.js.stream("s", messages=1)
    hub.js.add("first", mirror={"name": "s"})
    hub.js.add("second", sources=[{"name": "first"}])
    hub.js.await_payloads("second", ["0"])
    reader = Streams(hub.server, **{"user": "s1", "pass": "s1-secret"})
    assert reader.request("$JS.API.STREAM.MSG.GET.second", {"seq": 1}).get("error", {}).get("code") == 403


@pytest.mark.parametrize("shared", [[], ["$JS.>"]])
def test_hub_uses_the_streams_of_a_site_only_if_they_are_shared(network, shared):
    hub, site = network.hub(), network.site(shared=["sync.*", *shared], more='[jetstream]\ndomain = "s1"\n')
    client = Client(hub).send("SUB _INBOX.answer 1\r\n")
    settle(Client(site), client)
    answer = client.publish("$JS.s1.API.STREAM.DELETE.sync-up", reply="_INBOX.answer").message()
    assert (b"success" in answer[4]) == bool(shared)


@pytest.mark.parametrize("compression", [False, True])
def test_compression_shrinks_the_upload(network, compression):
    hub, site = network.hub(), network.site(compression=compression)
    Streams(site).publish("store.a", "x" * 100_000)
    await_site(Api(hub), uploaded_records=1)
    (link,) = Api(hub).get("links")["items"]
    assert (link["compressed"], link["bytes_in"] < 50_000) == (compression, compression)


def test_bandwidth_limits_the_upload(network):
    hub, site = network.hub(), network.site(bandwidth="64KiB", compression=False)
    started = time.monotonic()
    Streams(site).publish("store.a", *["x" * 16_384] * 8)
    await_site(Api(hub), uploaded_records=8)
    # A frame is sent at once and delays the next one, so only a further record waits for all 128 KiB.
    Streams(site).publish("store.a", "last")
    await_site(Api(hub), uploaded_records=9)
    assert time.monotonic() - started > 1.8


def test_only_shared_subjects_cross_live(network):
    hub, site = network.hub(), network.site(shared=["sync.*", "t/shared/#"])
    for ends in ((hub, site), (site, hub)):
        publisher, subscriber = map(Client, ends)
        settle(subscriber.send("SUB t.> 1\r\n"), publisher)
        publisher.publish("t.local").publish("t.shared.a")
        assert subscriber.until("t.shared.a") == []


def test_shared_filter_within_a_synchronized_one_is_rejected(tmp_path):
    settings = ["hub=nats-leaf://h", "site=a", "up=a/#", "shared=a/ask"]
    result = run_cli("start", *(f"--set=sync.{setting}" for setting in settings), cwd=tmp_path)
    assert result.returncode and "sync.shared" in result.stderr


def test_site_synchronizes_over_tls(leaves, network, tmp_path):
    authority = CertificateAuthority(tmp_path / "ca")
    certificate, key = authority.sign("server", "server", "DNS:localhost")
    own_certificate, own_key = authority.sign("client", "client")
    tls = f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\nclient_ca_file = "{authority.ca}"\n'
    hub = leaves.robustmq("hub", listener="tls_listen", more=tls + 'client_certificates = "required"\n')
    files = {"ca_file": str(authority.ca), "cert_file": str(own_certificate), "key_file": str(own_key)}
    site = network.site(hub=f"tls://localhost:{hub.leaf_port}", **files)
    Streams(site).publish("store.a", "0")
    Streams(hub).await_payloads("sites", ["0"])


def test_site_shows_why_its_link_is_down(network):
    SecureHub(network, SITE_GRANT)
    assert "Authorization Violation" in await_error(Api(network.site(password="wrong")))


def test_stream_can_be_added_for_subjects_that_already_go_up(network):
    network.uplink.interrupt()
    hub, site = network.hub(), network.site()
    Streams(site).publish("store.a", "0")
    site.stop()
    network.site(up=[]).stop()
    site = network.site(more='[[stream]]\nname = "all"\nfilters = ["store/#"]\n')
    Streams(site).publish("store.a", "1")
    network.uplink.restore()
    Streams(hub).await_payloads("sites", ["0", "1"])


def test_allow_lists_restrict_a_link(leaves):
    hub = leaves.robustmq("hub")
    leaf = leaves.robustmq("leaf", hub.leaf_port, allow_imports=["sync.*", "t.in"], allow_exports=["sync.*", "t/out"])
    for ends, allowed, other in (((hub, leaf), "t.in", "t.out"), ((leaf, hub), "t.out", "t.in")):
        publisher, subscriber = map(Client, ends)
        settle(subscriber.send("SUB t.> 1\r\n"), publisher)
        publisher.publish(other).publish(allowed)
        assert subscriber.until(allowed) == []


def test_leaf_node_logs_in_with_a_token(leaves):
    hub = leaves.robustmq("hub")
    assert Api(hub).request("POST", "setup", {"user": "root", "password": "root-password"})[0] < 300
    api = Api(hub, "root", "root-password")
    answer = api.request("POST", "tokens", {"name": "leaf"})
    leaves.robustmq("leaf", hub.leaf_port, token=answer[1]["token"])
    wait_until(lambda: [link["user"] for link in api.get("links")["items"]] == ["root"], "the link is up")


def test_local_user_restricts_the_hub(leaves):
    hub = leaves.robustmq("hub")
    leaf = leaves.robustmq("leaf", hub.leaf_port, local_user="uplink")
    assert Api(leaf).request("POST", "setup", {"user": "root", "password": "root-password"})[0] < 300
    grants = ["allow all subject sync/**", "allow all subject t/open"]
    assert Api(leaf, "root", "root-password").request("PUT", "users/uplink", {"grants": grants})[0] < 300
    center, local = Client(hub), Client(leaf, user="root", **{"pass": "root-password"})
    for publisher, subscriber in ((center, local), (local, center)):
        settle(subscriber.send("SUB t.secret 1\r\nSUB t.open 2\r\n"), publisher)
        publisher.publish("t.secret").publish("t.open")
        assert subscriber.until("t.open") == []
        subscriber.send("UNSUB 1\r\nUNSUB 2\r\n").ping()


def test_only_a_nats_rollup_removes_the_records_of_a_copy(network):
    hub = network.hub()
    js = Streams(hub)
    js.add("sites", subjects=["sites.>"], allow_rollup_hdrs=True)
    js.add("copy", sources=[{"name": "sites"}], allow_rollup_hdrs=True)
    js.publish("sites.s2.a", "other")
    upload(network, "s1", record(b"a", b"site", headers=[(b"Nats-Rollup", b"all")]))
    with mqtt.Client(hub.address("mqtt")) as client:
        client.publish("sites/s1/a", b"mqtt", 1, UserProperty=("Nats-Rollup", "all"))
    js.await_payloads("copy", ["other", "site", "mqtt"])
    block = b"NATS/1.0\r\nNats-Rollup: all\r\n\r\n"
    js.raw.send(b"HPUB sites.s2.a %d %d\r\n%snats\r\n" % (len(block), len(block) + 4, block))
    wait_until(lambda: [message["data"] for message in js.messages("copy")] == ["nats"], "the copy is rolled up")
