"""Leaf node links between RobustMQ servers, and with nats-server on either side."""

import asyncio
import base64
import collections
import contextlib
import json
import random
import re
import socket
import subprocess
import time

import nats
import pytest

from harness.api import Api
from harness.certificates import CertificateAuthority
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.links import Client, Network, RawLink, leafs, settle
from harness.server import HOST, reserve_port
from harness.servers import IS_CLUSTER
from harness.waiting import TIMEOUT, let_time_pass, wait_until

pytestmark = pytest.mark.on_shards

KINDS = [("robustmq", "robustmq"), ("robustmq", "nats"), ("nats", "robustmq")]
IDS = [f"{hub}_hub-{leaf}_leaf" for hub, leaf in KINDS]
LOOP = re.compile("Loop detected|form a loop")
# A key pair that is used only by these tests.
SEED = "SUAOHQVXSANTSWCPSDZFK44MVDBKYAVVF5N224XKYFBK4MIZ3YMRBG22ZI"
PUBLIC_KEY = "UANY7Y535T6PWJ2YN7QAMIXSZPHFXNU7IPKAGPGD3WZG6ES2E4SNEPS3"


@pytest.fixture
def network(request, tmp_path):
    network = Network(tmp_path)
    yield network
    network.close()
    if request.node.call_report.failed:
        print(network.logs())


@pytest.fixture(scope="module", params=KINDS, ids=IDS)
def linked(request, tmp_path_factory):
    """A hub and its leaf node. The link is compressed, which is the default of nats-server.

    With INTEROP_CLUSTER=1, a cluster takes the place of the first RobustMQ server.
    """
    network = Network(tmp_path_factory.mktemp("links"))
    try:
        kinds = list(request.param)
        if IS_CLUSTER:
            kinds[kinds.index("robustmq")] = "cluster"
        hub = getattr(network, kinds[0])("hub")
        options = {"compression": True} if kinds[1] == "robustmq" else {}
        leaf = getattr(network, kinds[1])("leaf", hub.leaf_port, **options)
        settle(Client(hub), Client(leaf))
        yield hub, leaf
    finally:
        network.close()


@pytest.fixture(params=["from_hub", "from_leaf"])
def ends(request, linked):
    """The server of the publisher and that of the subscriber."""
    yield linked if request.param == "from_hub" else linked[::-1]
    if request.node.call_report.failed:
        print("\n".join(server.log()[-2000:] for server in linked))


def links(server):
    return Api(server).get("links")["items"]


def wait_for_links(server, count):
    wait_until(lambda: [link["state"] for link in links(server)] == ["up"] * count, f"{count} links are up")


def run(scenario, *servers):
    """Runs an async function with a nats-py connection to each server."""

    async def main():
        clients = [await nats.connect("nats://{}:{}".format(*server.address("nats"))) for server in servers]
        try:
            await scenario(*clients)
        finally:
            for client in clients:
                await client.close()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_messages_arrive_once_and_in_order(ends, token):
    publisher, subscriber = map(Client, ends)
    subscriber.send(f"SUB {token}.> 1\r\nSUB {token}.*.x 2\r\n")
    settle(subscriber, publisher)
    headers, large = b"NATS/1.0\r\nA: 1\r\n\r\n", bytes(range(256)) * 4000
    publisher.send(b"HPUB %s.h r %d %d\r\n%shi\r\n" % (token.encode(), len(headers), len(headers) + 2, headers))
    publisher.publish(f"{token}.large", large)
    for number in range(3000):
        publisher.publish(f"{token}.n", b"%d" % number)
    publisher.publish(f"{token}.n.x").publish(f"{token}.end")
    messages = subscriber.until(f"{token}.end")
    assert messages[0][2:] == (b"r", headers, b"hi")
    assert messages[1][4] == large
    assert [int(message[4]) for message in messages[2:-2]] == list(range(3000))
    assert sorted(message[1] for message in messages[-2:]) == [b"1", b"2"]


def test_request_gets_a_reply_until_the_responder_unsubscribes(ends, token):
    requester, responder = map(Client, ends)
    responder.send(f"SUB {token} 1\r\n")
    settle(responder, requester)
    for number in range(50):
        inbox = f"_INBOX.{token}{number:012}"
        requester.send(f"SUB {inbox} {number}\r\nUNSUB {number} 1\r\nPUB {token} {inbox} 0\r\n\r\n")
        responder.publish(responder.message()[2].decode(), b"done")
        assert requester.message()[4] == b"done"
    responder.send("UNSUB 1\r\n")
    settle(responder, requester)
    requester.send(f"SUB _INBOX.{token} 99\r\n").publish(token, reply=f"_INBOX.{token}")
    assert requester.message()[3].startswith(b"NATS/1.0 503")


def test_queue_member_and_plain_subscriber_each_get_one_copy(ends, token):
    publisher, subscriber = map(Client, ends)
    subscriber.send(f"SUB {token} q 1\r\nSUB {token} q 2\r\nSUB {token} 3\r\nSUB {token}.end 4\r\n")
    settle(subscriber, publisher)
    publisher.send(f"PUB {token} 0\r\n\r\n" * 1000).publish(f"{token}.end")
    counts = collections.Counter(message[1] for message in subscriber.until(f"{token}.end"))
    assert (counts[b"1"] + counts[b"2"], counts[b"3"]) == (1000, 1000)


def test_message_for_a_local_queue_member_does_not_reach_a_remote_one(ends, token):
    local, remote = map(Client, ends)
    remote.send(f"SUB {token} q 1\r\nSUB {token} 2\r\nSUB {token}.end 3\r\n")
    settle(remote, local)
    local.send(f"SUB {token} q 1\r\nSUB {token}.end 3\r\n" + f"PUB {token} 0\r\n\r\n" * 100).publish(f"{token}.end")
    here, there = (collections.Counter(m[1] for m in client.until(f"{token}.end")) for client in (local, remote))
    assert (here[b"1"] + there[b"1"], there[b"2"]) == (100, 100)
    assert here[b"1"] == 100 or not ends[0].is_robustmq


def test_client_uses_the_streams_of_the_other_domain(ends, token):
    domain = ends[1].domain

    async def scenario(client):
        js = client.jetstream(domain=domain, timeout=TIMEOUT)
        await js.add_stream(name=token, subjects=[f"{token}.>"])
        for number in range(1, 21):
            assert (await js.publish(f"{token}.{number}", b"x", headers={"Nats-Msg-Id": str(number)})).seq == number
        assert (await js.publish(f"{token}.1", headers={"Nats-Msg-Id": "1"})).duplicate
        consumer = await js.pull_subscribe(f"{token}.>", "worker", stream=token)
        messages = []
        while len(messages) < 20:
            messages += await consumer.fetch(20 - len(messages), TIMEOUT)
        assert [message.subject for message in messages] == [f"{token}.{number}" for number in range(1, 21)]
        for message in messages:
            await message.ack_sync(TIMEOUT)
        assert (await js.consumer_info(token, "worker")).ack_floor.stream_seq == 20
        assert token not in [stream.config.name for stream in await client.jetstream().streams_info()]

    run(scenario, ends[0])


def test_stored_message_does_not_return_over_its_link(ends, token):
    async def create(client):
        await client.jetstream(timeout=TIMEOUT).add_stream(name=token, subjects=[f"{token}.>"])

    run(create, ends[1])
    near, far = map(Client, ends)
    far.send(f"SUB {token}.> 1\r\n")
    settle(far, near)
    near.send(f"SUB {token}.> 1\r\n")
    settle(near, far)
    near.publish(f"{token}.plain").publish(f"{token}.acknowledged", reply=f"_INBOX.{token}")
    subjects = [f"{token}.plain".encode(), f"{token}.acknowledged".encode()]
    assert [far.message()[0] for _ in subjects] == subjects
    far.publish(f"{token}.end")
    assert [message[0] for message in near.until(f"{token}.end")] == subjects


def test_counters_and_atomic_batches_are_stored_across_a_link(ends, token):
    async def scenario(client):
        async def call(subject, body=b"", **headers):
            headers = {f"Nats-{name.replace('_', '-')}": value for name, value in headers.items()}
            return json.loads((await client.request(subject, body, TIMEOUT, headers=headers or None)).data or "{}")

        for name, feature in ((f"{token}c", "allow_msg_counter"), (f"{token}b", "allow_atomic")):
            config = json.dumps({"name": name, "subjects": [name], feature: True}).encode()
            assert "error" not in await call(f"$JS.{ends[1].domain}.API.STREAM.CREATE.{name}", config)
        assert [(await call(f"{token}c", Incr="+2"))["val"] for _ in range(2)] == ["2", "4"]
        assert await call(f"{token}b", Batch_Id="b", Batch_Sequence="1") == {}
        assert (await call(f"{token}b", Batch_Id="b", Batch_Sequence="2", Batch_Commit="1"))["count"] == 2

    run(scenario, ends[0])


@pytest.mark.parametrize("kind", ["mirror", "sources"])
def test_nats_server_copies_a_stream_of_robustmq(network, kind):
    hub = network.nats("hub")
    leaf = network.robustmq("leaf", hub.leaf_port)
    settle(Client(hub), Client(leaf))

    async def scenario(at_hub, at_leaf):
        origin, js = at_leaf.jetstream(timeout=TIMEOUT), at_hub.jetstream(timeout=TIMEOUT)
        await origin.add_stream(name="EDGE", subjects=["edge.>"])
        # The size is above the first flow control window.
        for number in range(40):
            await origin.publish(f"edge.{number}", bytes(200_000))
        source = {"name": "EDGE", "external": {"api": "$JS.leaf.API"}}
        config = {"name": "COPY", kind: source if kind == "mirror" else [source]}
        assert b"error" not in (await at_hub.request("$JS.API.STREAM.CREATE.COPY", json.dumps(config).encode(), 9)).data
        await origin.publish("edge.last", b"live")
        async with asyncio.timeout(20):
            while (await js.stream_info("COPY")).state.messages < 41:
                await asyncio.sleep(0.05)
        last = await js.get_msg("COPY", 41)
        assert (last.subject, last.data) == ("edge.last", b"live")

    run(scenario, hub, leaf)


def test_mqtt_clients_subscribe_and_request_across_a_link(network):
    hub = network.nats("hub")
    leaf = network.robustmq("leaf", hub.leaf_port)
    client, port = Client(hub), str(leaf.ports["mqtt"])
    client.send("SUB price 1\r\n")
    settle(client, Client(leaf))
    options = ["-h", HOST, "-p", port, "-W", "10"]
    request = ["mosquitto_rr", *options, "-t", "price", "-e", "answers", "-m", "?", "-F", "%p %D"]
    with subprocess.Popen([*request, "-D", "publish", "correlation-data", "c7"], stdout=subprocess.PIPE) as process:
        client.publish(client.message()[2].decode(), b"42")
        assert process.stdout.read() == b"42 c7\n"
    command = ["mosquitto_sub", *options, "-t", "shelf/#", "-C", "2", "-v"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        wait_until(lambda: "shelf/#" in json.dumps(Api(leaf).get("subscriptions")), "the client has subscribed")
        settle(Client(leaf), client)
        client.publish("shelf", b"1").publish("shelf.a.b", b"2")
        assert process.stdout.read() == b"shelf 1\nshelf/a/b 2\n"


def test_hub_weights_the_queue_members_of_its_leaf_nodes(network):
    hub = network.robustmq("hub")
    one, three = Client(network.robustmq("one", hub.leaf_port)), Client(network.nats("three", hub.leaf_port))
    publisher = Client(hub)
    for client, members in ((one, 1), (three, 3)):
        client.send("".join(f"SUB jobs q {sid}\r\n" for sid in range(members)) + "SUB end 9\r\n")
        settle(client, publisher)
    publisher.send("PUB jobs 0\r\n\r\n" * 2000).publish("end")
    counts = [len(client.until("end")) for client in (one, three)]
    assert sum(counts) == 2000
    assert 400 < counts[0] < 600


@pytest.mark.parametrize("isolate", [False, True])
def test_leaf_nodes_reach_each_other_unless_the_hub_isolates_them(network, isolate):
    hub = network.robustmq("hub", isolate=isolate)
    first, second = (Client(network.robustmq(name, hub.leaf_port)) for name in ("first", "second"))
    center = Client(hub)
    center.send("SUB news 1\r\n")
    second.send("SUB news 1\r\nSUB end 2\r\n")
    settle(second, center)
    settle(center, first)
    first.publish("news")
    center.message()
    center.publish("end")
    assert len(second.until("end")) == (0 if isolate else 1)


@pytest.mark.parametrize("kinds", KINDS, ids=IDS)
def test_new_link_replaces_one_whose_cut_only_the_leaf_node_noticed(network, kinds):
    hub = getattr(network, kinds[0])("hub")
    proxy = network.proxy(hub.leaf_port)
    leaf = getattr(network, kinds[1])("leaf", proxy.port)
    publisher, subscriber = Client(hub), Client(leaf)
    subscriber.send("SUB jobs q 1\r\nSUB news 2\r\nSUB end 3\r\n")
    settle(subscriber, publisher)
    proxy.cut()
    settle(subscriber, publisher)
    publisher.send("PUB jobs 0\r\n\r\nPUB news 0\r\n\r\n" * 100).publish("end")
    assert collections.Counter(message[1] for message in subscriber.until("end")) == {b"1": 100, b"2": 100}
    wait_until(lambda: len(leafs(hub)) == 1, "the old link is gone")
    assert not LOOP.search(hub.log() + leaf.log())


@pytest.mark.parametrize("middle", ["robustmq", "nats"])
def test_loop_of_three_servers_is_refused(network, middle):
    port = reserve_port()
    first = network.robustmq("first", port)
    second = getattr(network, middle)("second", first.leaf_port)
    clients = [Client(first), Client(second)]
    settle(*clients)
    third = network.robustmq("third", second.leaf_port, port=port)
    wait_until(lambda: LOOP.search(first.log() + second.log() + third.log()), "the loop is reported")
    clients.append(Client(third))
    for client in clients:
        client.send("SUB news 1\r\nSUB end 2\r\n").ping()
    let_time_pass(0.3, "the interest spreads over the remaining links")
    clients[0].publish("news")
    let_time_pass(0.3, "a circulating message would return")
    counts = [len(client.publish("end").until("end")) for client in reversed(clients)]
    assert counts[2] == 1
    assert max(counts) == 1


@pytest.mark.parametrize("kinds", KINDS, ids=IDS)
def test_leaf_node_cannot_close_other_links_with_their_markers(network, kinds):
    hub = getattr(network, kinds[0])("hub")
    proxy = network.proxy(hub.leaf_port)
    leaf = getattr(network, kinds[1])("leaf", proxy.port)
    clients = Client(leaf), Client(hub)
    settle(*clients)

    def connect(name):
        raw = RawLink(hub.leaf_port).send(f'CONNECT {{"name":"{name}","headers":true}}\r\nPING\r\n')
        return raw, [line for line in iter(raw.next_line, b"PONG") if line.startswith(b"LS+ $LDS.")]

    # The hub's own marker can close the link that repeats it, so each marker gets a link.
    spy, markers = connect("spy")
    assert markers
    attackers = [connect(number)[0].send(marker + b"\r\nPING\r\n") for number, marker in enumerate(markers)]
    for attacker in attackers:
        while attacker.next_line() not in (b"PONG", None):
            pass
    settle(*reversed(clients))
    proxy.cut()
    settle(*reversed(clients))
    assert not LOOP.search(leaf.log())
    spy.socket.close()


def test_client_cannot_announce_a_marker(network):
    hub = network.robustmq("hub")
    raw = RawLink(hub.leaf_port).send('CONNECT {"name":"raw","headers":true}\r\nLS+ $LDS.raw\r\nPING\r\n')
    list(iter(raw.next_line, b"PONG"))
    client = Client(hub).send("SUB $LDS.raw 1\r\nSUB $LDS.raw q 2\r\nSUB $LDS.link-1 3\r\n").ping()
    client.send("SUB end 4\r\n")
    assert [line for line in iter(raw.next_line, b"LS+ end") if b"$LDS" in line] == []


def test_nats_server_with_two_linked_hubs_detects_the_loop(network):
    top = network.robustmq("top")
    middle = network.robustmq("middle", top.leaf_port)
    settle(Client(top), Client(middle))
    leaf = network.nats("leaf", top.leaf_port, remote=f'url: "nats-leaf://{HOST}:{middle.leaf_port}"}}, {{')
    wait_until(lambda: LOOP.search(leaf.log()), "the loop is reported")


@pytest.mark.parametrize("mode", ["s2_fast", "s2_better", "s2_best"])
def test_every_compression_level_of_nats_server_is_decoded(network, mode):
    hub = network.robustmq("hub")
    clients = Client(hub), Client(network.nats("leaf", hub.leaf_port, remote=f"compression: {mode}"))
    source = random.Random(0)
    words = [source.randbytes(source.randrange(1, 40)) for _ in range(500)]
    payloads = [source.randbytes(size) * count for size in (1, 7, 300) for count in (20, 200, 2000)]
    payloads += [source.randbytes(70_000) * 3, b"".join(source.choices(words, k=20_000))]
    for subject, (subscriber, publisher) in {"up": clients, "down": clients[::-1]}.items():
        settle(subscriber.send(f"SUB {subject} 1\r\n"), publisher)
        for payload in payloads:
            publisher.publish(subject, payload)
            assert subscriber.message()[-1] == payload
    (link,) = links(hub)
    assert max(link["bytes_in"], link["bytes_out"]) < sum(map(len, payloads)) / 2


def test_slow_link_keeps_pings_and_queue_members_exact_across_cuts(network):
    hub = network.robustmq("hub", ping_interval="700ms")
    proxy = network.proxy(hub.leaf_port, rate=32_000, delay=0.05)
    leaf = network.robustmq("leaf", proxy.port, ping_interval="700ms")
    at_hub, at_leaf, sink = Client(hub), Client(leaf), Client(hub)
    sink.send("SUB bulk 1\r\n")
    at_hub.send("SUB up q 1\r\nSUB up q 2\r\nSUB up.end 9\r\n")
    at_leaf.send("SUB down q 1\r\nSUB down.end 9\r\n")
    settle(sink, at_leaf)
    for _ in range(1000):
        at_leaf.publish("bulk", bytes(1000))
    at_leaf.ping()
    connected = links(leaf)[0]["connected_ms"]
    let_time_pass(3, "the link carries a tenth of the backlog, for longer than it could be silent")
    (link,) = links(leaf)
    assert link["connected_ms"] == connected
    assert link["queued_bytes"] > 500_000
    for round_number in (3, 4):
        proxy.cut()
        at_hub.send(f"UNSUB {round_number - 2}\r\nSUB up q {round_number}\r\n")
        at_leaf.send(f"UNSUB {round_number - 2}\r\nUNSUB {round_number - 1}\r\nSUB down q {round_number}\r\n")
        for subject, subscriber, publisher in (("up", at_hub, at_leaf), ("down", at_leaf, at_hub)):
            settle(subscriber, publisher)
            publisher.send(f"PUB {subject} 0\r\n\r\n" * 50).publish(f"{subject}.end")
            assert len(subscriber.until(f"{subject}.end")) == 50
    at_leaf.send("UNSUB 4\r\n")
    settle(at_leaf, at_hub)
    at_hub.send("SUB _INBOX.x 8\r\n").publish("down", reply="_INBOX.x")
    assert at_hub.message()[3].startswith(b"NATS/1.0 503")


def test_silent_link_is_closed_and_returns_after_the_outage(network):
    hub = network.robustmq("hub", ping_interval="300ms")
    proxy = network.proxy(hub.leaf_port)
    leaf = network.robustmq("leaf", proxy.port, ping_interval="300ms")
    wait_for_links(leaf, 1)
    proxy.is_open = False
    proxy.cut(notify=())
    wait_until(lambda: links(leaf)[0]["state"] == "down" and not links(hub), "both sides notice the silence")
    assert "did not answer" in links(leaf)[0]["error"]
    proxy.is_open = True
    wait_for_links(leaf, 1)


def test_bandwidth_limit_slows_the_upload_down(network):
    hub = network.robustmq("hub")
    publisher = Client(network.robustmq("leaf", hub.leaf_port, more='[sync]\nbandwidth = "100KiB"\n'))
    subscriber = Client(hub).send("SUB bulk 1\r\nSUB end 2\r\n")
    settle(subscriber, publisher)
    start = time.monotonic()
    for _ in range(100):
        publisher.publish("bulk", bytes(1024))
    publisher.publish("end")
    assert len(subscriber.until("end")) == 100
    assert time.monotonic() - start > 0.8


@pytest.mark.parametrize("kind", ["robustmq", "nats"])
def test_denied_imports_and_exports_do_not_cross(network, kind):
    hub = getattr(network, kind)("hub")
    leaf = network.robustmq("leaf", hub.leaf_port, deny_imports=["t.in.>"], deny_exports=["t/out/#"])
    for ends, denied in (((hub, leaf), "t.in.a"), ((leaf, hub), "t.out.a")):
        publisher, subscriber = map(Client, ends)
        subscriber.send("SUB t.> 1\r\n")
        settle(subscriber, publisher)
        publisher.publish(denied).publish("t.end")
        assert subscriber.until("t.end") == []


def test_link_is_closed_when_its_password_changes(network):
    hub = network.robustmq("hub")
    assert Api(hub).request("POST", "setup", {"user": "root", "password": "old-password"})[0] < 300
    site = network.robustmq("site", hub.leaf_port, user="root", password="old-password")
    center = Client(hub, user="root", **{"pass": "old-password"})
    settle(center, Client(site))
    assert Api(hub, "root", "old-password").request("PUT", "users/root/password", {"password": "new-password"})[0] < 300
    wait_until(lambda: "Authorization Violation" in (links(site)[0]["error"] or ""), "the next login fails")
    center.ping()


def test_neither_a_client_nor_a_leaf_node_can_forge_the_request_info(network):
    hub = network.robustmq("hub")
    service, link = Client(hub).send("SUB service 1\r\n").ping(), RawLink(hub.leaf_port)
    link.send('CONNECT {"name":"raw","headers":true}\r\n')
    block = 'NATS/1.0\r\nNats-Request-Info: {"acc":"bank"}\r\nKey: 1\r\n\r\n'
    for sender, operation in ((link, "HMSG"), (Client(hub), "HPUB")):
        sender.send(f"{operation} service {len(block)} {len(block)}\r\n{block}\r\n")
        assert service.message()[3] == b"NATS/1.0\r\nKey: 1\r\n\r\n"


def test_permissions_of_the_hub_confine_a_leaf_node(network):
    hub = network.robustmq("hub")
    grants = ["allow publish subject sites/${user}/**", "allow consume subject prices/**", "allow all subject sync/**"]
    assert Api(hub).request("POST", "setup", {"user": "root", "password": "root-password"})[0] < 300
    api = Api(hub, "root", "root-password")
    assert api.request("PUT", "roles/site", {"grants": grants})[0] < 300
    assert api.request("PUT", "users/shop", {"roles": ["site"]})[0] < 300
    assert api.request("PUT", "users/shop/password", {"password": "shop-password"})[0] < 300
    center = Client(hub, user="root", **{"pass": "root-password"}).send("SUB sites.> 1\r\nSUB secret 2\r\n").ping()

    raw = RawLink(hub.leaf_port)
    raw.send('CONNECT {"name":"raw","headers":true,"user":"shop","pass":"shop-password"}\r\nLS+ >\r\nPING\r\n')
    announced = list(iter(raw.next_line, b"PONG"))
    assert b"LS+ sites.>" in announced
    assert b"LS+ secret" not in announced
    raw.send("LMSG sites.other.a 0\r\n\r\nLMSG secret 0\r\n\r\nLMSG sites.shop.a 0\r\n\r\n")
    assert center.until("sites.shop.a") == []
    center.publish("wages").publish("prices.tea")
    assert raw.next_line() == b"LMSG prices.tea 0"
    assert [(link["user"], link["rejected"]) for link in api.get("links")["items"]] == [("shop", 2)]

    wrong = network.robustmq("wrong", hub.leaf_port, user="shop", password="guess")
    wait_until(lambda: "Authorization Violation" in (links(wrong)[0]["error"] or ""), "the login fails")
    site = Client(network.nats("site", remote=f'url: "nats-leaf://shop:shop-password@{HOST}:{hub.leaf_port}"'))
    settle(center, site)
    site.publish("sites.other.a").publish("sites.shop.b")
    assert center.until("sites.shop.b") == []


def test_leaf_node_obeys_the_permissions_of_nats_server(network):
    permissions = 'permissions: {publish: ["sync.>", "up.>"], subscribe: {deny: ["private.>"]}}'
    accounts = (
        f"accounts {{ A {{ users: [{{user: root, password: x}}, {{user: shop, password: y, {permissions}}}] }} }}"
    )
    hub = network.nats("hub", more=accounts)
    leaf = network.robustmq("leaf", hub.leaf_port, user="shop", password="y")
    center, site = Client(hub, user="root", **{"pass": "x"}), Client(leaf)
    site.send("SUB private.a 1\r\n")
    center.send("SUB *.a 1\r\n")
    settle(center, site)
    site.publish("other.a").publish("up.a")
    assert center.until("up.a") == []
    assert "Violation" not in hub.log()


def test_leaf_node_logs_in_with_an_nkey(network, tmp_path):
    hub = network.nats("hub", listener=f"authorization {{ nkey: {PUBLIC_KEY} }}")
    (tmp_path / "user.nk").write_text(SEED)
    wait_for_links(network.robustmq("leaf", hub.leaf_port, credentials_file=str(tmp_path / "user.nk")), 1)


def test_leaf_node_sends_the_jwt_of_a_credentials_file(network, tmp_path):
    jwt = "eyJ0eXAiOiJKV1QifQ.e30.c2ln"
    (tmp_path / "user.creds").write_text(
        f"-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{SEED}\n------END USER NKEY SEED------\n"
    )
    with socket.create_server((HOST, 0)) as listener:
        network.robustmq("leaf", listener.getsockname()[1], credentials_file=str(tmp_path / "user.creds"))
        listener.settimeout(TIMEOUT)
        with listener.accept()[0] as connection:
            connection.sendall(b'INFO {"client_id":1,"leafnode_urls":[],"nonce":"abc","info_on_connect":true}\r\n')
            connect = json.loads(connection.makefile().readline().removeprefix("CONNECT "))
    assert (connect["jwt"], connect.get("nkey")) == (jwt, None)
    assert len(base64.urlsafe_b64decode(connect["sig"] + "==")) == 64


@pytest.mark.parametrize("kinds", KINDS, ids=IDS)
@pytest.mark.parametrize("scheme", ["tls", "tls_first", "ws", "wss"])
def test_link_runs_over_tls_and_websocket(network, tmp_path, kinds, scheme):
    authority = CertificateAuthority(tmp_path / "ca")
    certificate, key = authority.sign("server", "server", "DNS:localhost")
    own_certificate, own_key = authority.sign("client", "client")
    is_first, is_encrypted = scheme == "tls_first", scheme != "ws"
    first = f"handshake_first: {json.dumps(is_first)}"
    if kinds[0] == "robustmq":
        listener = {"ws": "websocket_listen", "wss": "websocket_tls_listen"}.get(scheme, "tls_listen")
        tls = f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\nclient_ca_file = "{authority.ca}"\n'
        hub = network.robustmq("hub", listener=listener, more=tls + 'client_certificates = "required"\n')
        port = hub.leaf_port
    else:
        tls = (
            f'tls {{ cert_file: "{certificate}", key_file: "{key}", ca_file: "{authority.ca}", verify: true, {first} }}'
        )
        if scheme.startswith("ws"):
            port = reserve_port()
            hub = network.nats("hub", more=f"websocket {{ port: {port}\n{tls if is_encrypted else 'no_tls: true'} }}")
        else:
            hub = network.nats("hub", listener=tls)
            port = hub.leaf_port
    url = f"{scheme.removesuffix('_first')}://localhost:{port}"
    files = {"ca_file": authority.ca, "cert_file": own_certificate, "key_file": own_key} if is_encrypted else {}
    if kinds[1] == "robustmq":
        paths = {name: str(path) for name, path in files.items()}
        leaf = network.robustmq("leaf", urls=[url], tls_first=is_first, compression=True, **paths)
    else:
        tls = "".join(f'{name}: "{path}", ' for name, path in files.items())
        leaf = network.nats("leaf", remote=f'url: "{url}"\n' + (f"tls {{ {tls}{first} }}" if tls else ""))
    for ends in ((hub, leaf), (leaf, hub)):
        publisher, subscriber = map(Client, ends)
        settle(subscriber.send("SUB large 1\r\n"), publisher)
        publisher.publish("large", bytes(range(256)) * 2000)
        assert subscriber.message()[4] == bytes(range(256)) * 2000
        subscriber.close()


def test_leaf_node_refuses_a_hub_with_an_unknown_certificate(network, tmp_path):
    certificate, key = CertificateAuthority(tmp_path / "ca").sign("server", "server", "DNS:localhost")
    hub = network.nats("hub", listener=f'tls {{ cert_file: "{certificate}", key_file: "{key}" }}')
    other = CertificateAuthority(tmp_path / "other")
    leaf = network.robustmq("leaf", urls=[f"tls://localhost:{hub.leaf_port}"], ca_file=str(other.ca))
    wait_until(lambda: "invalid peer certificate" in (links(leaf)[0]["error"] or ""), "the handshake fails")


def test_cluster_announces_its_own_name_instead_of_the_name_of_its_leader(network, tmp_path):
    hub = network.robustmq("hub")
    remote = f'[leafnode]\nurls = ["nats-leaf://{HOST}:{hub.leaf_port}"]\n'
    with contextlib.closing(Cluster(tmp_path, settings={"name": "east"}, more=remote)) as cluster:
        cluster.found(1)
        wait_for_links(hub, 1)
        assert links(hub)[0]["name"] == "east"


def test_links_are_listed_and_counted(network, tmp_path):
    hub = network.robustmq("hub")
    leaf = network.robustmq("store-1", hub.leaf_port, compression=True)
    wait_for_links(hub, 1)
    wait_for_links(leaf, 1)
    (link,) = links(hub)
    assert (link["name"], link["role"], link["domain"], link["compressed"]) == ("store-1", "leaf", "store-1", True)
    assert [(link["name"], link["is_spoke"]) for link in leafs(leaf)] == [("hub", True)]
    assert "link_leaf_nodes 1" in hub.http("/metrics")[1]
    assert 'link_hub_up{name="leafnode"} 1' in leaf.http("/metrics")[1]
    assert "store-1" in Ctl(tmp_path, hub).run("link", "list")


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"LS+ a\r\n", "Authorization Violation"),
        (b"LMSG a 100\r\n", "Maximum Payload Violation"),
        (b'CONNECT {"lang":"go"}\r\n', "attempted to connect to leaf node port"),
        (b'CONNECT {"name":"a","headers":true}\r\nLMSG a b c 1\r\n', "Unknown Protocol Operation"),
    ],
)
def test_protocol_violation_closes_the_connection(network, sent, error):
    raw = RawLink(network.robustmq("hub").leaf_port).send(sent)
    assert list(iter(raw.next_line, None))[-1] == f"-ERR '{error}'".encode()
