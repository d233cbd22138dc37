"""Clients notice neither a short stall of the leader nor a planned handover."""

import contextlib
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest

from harness import amqp, links, mqtt, nats, rocketmq
from harness.api import Api
from harness.cluster import HOME, SETTLE_TIMEOUT, Cluster
from harness.waiting import let_time_pass, wait_until
from operations import PERSISTENT
from test_failover import PACE, await_resumed, traffic, watching_wills, with_will

QUORUM = {"x-queue-type": "quorum"}
HEARTBEAT, CONSUMER_LIST, LOCK, UNLOCK = 34, 38, 41, 42
DROPPED = "robust_cluster_failover_dropped_messages_total"


@pytest.fixture(params=[1, 3], ids=["plain", "sharded"])
def steady(request, tmp_path):
    """Three voters that start no election of their own on a busy machine."""
    settings = {"heartbeat_interval": "200ms", "election_timeout": "1500ms"}
    with contextlib.closing(Cluster(tmp_path, data_shards=request.param, settings=settings)) as cluster:
        try:
            yield cluster.found()
        finally:
            print(cluster.log())


one_shard = pytest.mark.parametrize("steady", [1], indirect=True)


def hand_over(cluster, to=None):
    cluster.hand_over(to)
    await_resumed(cluster.running())


@contextlib.contextmanager
def amqp_traffic(node, queue):
    """Runs a publisher and a consumer that cannot reconnect. Returns a function that waits for their progress."""
    stopping, received = threading.Event(), []

    def publish():
        with amqp.connect(node.address("amqp")) as connection:
            channel, count = connection.channel(), 0
            channel.confirm_delivery()
            while not stopping.wait(PACE):
                channel.basic_publish("", queue, b"%d" % count, PERSISTENT)
                count += 1
            channel.basic_publish("", queue, b"end", PERSISTENT)
            return count

    def consume():
        with amqp.connect(node.address("amqp")) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=3)
            for method, _, body in channel.consume(queue, inactivity_timeout=SETTLE_TIMEOUT):
                channel.basic_ack(method.delivery_tag)
                if body == b"end":
                    return
                received.append(int(body))

    def await_progress():
        target = len(received) + 10

        def has_progressed():
            [each.result() for each in (publisher, consumer) if each.done()]
            return len(received) >= target

        wait_until(has_progressed, f"{queue} makes progress", SETTLE_TIMEOUT)

    with amqp.connect(node.address("amqp")) as connection:
        connection.channel().queue_declare(queue, durable=True, arguments=QUORUM)
    with ThreadPoolExecutor(2) as pool:
        publisher, consumer = pool.submit(publish), pool.submit(consume)
        try:
            await_progress()
            yield await_progress
        finally:
            stopping.set()
        consumer.result()
        assert received == list(range(publisher.result()))


def test_paused_followers_disconnect_nobody_and_no_write_is_acknowledged(cluster):
    leader = cluster.settle()
    followers, epoch = cluster.others(leader), leader.status()["epoch"]
    channels = [amqp.connect(node.address("amqp")).channel() for node in cluster.nodes]
    queues = [channel.queue_declare("", exclusive=True).method.queue for channel in channels]
    writers = [amqp.connect(leader.address("amqp")).channel() for _ in range(2)]
    for writer in writers:
        writer.queue_declare("jobs", durable=True)
        writer.confirm_delivery()
    with ThreadPoolExecutor(2) as pool:
        [follower.pause() for follower in followers]
        # The first write is appended and waits for its commit. The second begins after the lease.
        writes = [pool.submit(writers[0].basic_publish, "", "jobs", b"early", PERSISTENT)]
        let_time_pass(1.3, "the leader's lease ends")
        writes.append(pool.submit(writers[1].basic_publish, "", "jobs", b"late", PERSISTENT))
        let_time_pass(0.7, "the followers are paused for two seconds")
        answered = [write.done() for write in writes]
        [follower.resume() for follower in followers]
    assert (answered, [write.result() for write in writes]) == ([False, False], [None, None])
    assert (cluster.settle(), leader.status()["epoch"]) == (leader, epoch)
    [channel.queue_declare(queue, passive=True) for channel, queue in zip(channels, queues)]
    assert writers[0].queue_declare("jobs", passive=True).method.message_count == 2


@pytest.mark.slow
def test_clients_of_running_nodes_notice_no_rolling_restart(steady):
    for leader in steady.nodes:
        hand_over(steady, leader)
        first, second = steady.others(leader)
        with amqp_traffic(first, f"first-{leader}") as one, amqp_traffic(second, f"second-{leader}") as other:
            assert leader.stop() == 0
            one(), other()
            leader.start()
            steady.settle()


@pytest.mark.slow
@pytest.mark.parametrize("clean", [False, True], ids=["durable", "clean"])
def test_clients_of_all_protocols_continue_after_transfers(steady, clean):
    first, second, _ = steady.nodes
    with traffic(first, second, clean) as others, amqp_traffic(first, "one") as one, amqp_traffic(second, "two") as two:
        for _ in range(3):
            hand_over(steady)
            others(), one(), two()
    assert [node.metric("robust_cluster_failover_closed_connections_total") for node in steady.nodes] == [0, 0, 0]


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_leader_stops_soon_after_its_followers(cluster, how):
    """It waits at most until its epoch ends, after 4 s. Docker would kill it after 10 s."""
    leader = cluster.settle()
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda follower: getattr(follower, how)(), cluster.others(leader)))
    began = time.monotonic()
    assert leader.stop() == 0
    assert time.monotonic() - began < 9


def test_stop_of_the_leader_keeps_transient_state_and_publishes_no_will(steady):
    leader = steady.settle()
    node = steady.others(leader)[1]
    channel = amqp.connect(node.address("amqp")).channel()
    channel.confirm_delivery()
    channel.exchange_declare("events", "fanout")
    queue = channel.queue_declare("", exclusive=True).method.queue
    channel.queue_bind(queue, "events")
    channel.basic_qos(prefetch_count=1)
    consumer = amqp.Consumer(channel, queue)
    [channel.basic_publish("events", "", body) for body in (b"held", b"waiting")]
    held = consumer.next()[0]

    with (
        watching_wills(node) as wills,
        with_will(leader, "device"),
        mqtt.Client(node.address("mqtt")) as subscriber,
        nats.RawClient(node.address("nats")) as core,
    ):
        subscriber.subscribe("plant", 2)
        subscriber.subscribe("$share/workers/jobs", 1)
        core.send("SUB plant 1\r\n").ping()
        assert leader.stop() == 0
        await_resumed(steady.running())

        with with_will(node, "device") as device:
            for topic in ("plant", "jobs"):
                device.publish(topic, "hello", 2)
                assert subscriber.next().topic == topic
        assert core.message()[-1] == b"hello"
        assert wills() == []

    channel.basic_publish("events", "", b"new")
    channel.basic_nack(held.delivery_tag)
    for expected in (b"held", b"waiting", b"new"):
        method, _, body = consumer.next()
        assert (body, method.redelivered) == (expected, expected == b"held")
        channel.basic_ack(method.delivery_tag)


@pytest.mark.slow
@one_shard
def test_handover_carries_64_mib_and_disconnects_the_owner_of_a_larger_backlog(steady):
    leader = steady.settle()
    kept, dropped = (amqp.connect(steady.others(leader)[1].address("amqp")).channel() for _ in range(2))
    for channel, queue, count in ((kept, "kept", 1024), (dropped, "dropped", 1100)):
        channel.confirm_delivery()
        channel.queue_declare(queue, exclusive=True)
        [channel.basic_publish("", queue, bytes(64 << 10)) for _ in range(count)]

    hand_over(steady)

    assert kept.queue_declare("kept", passive=True).method.message_count == 1024
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="320"):
        dropped.connection.sleep(SETTLE_TIMEOUT)
    assert leader.metric(DROPPED) == 1100
    assert "dropping the transient messages of queue dropped" in leader.log()


@pytest.mark.slow
def test_leaf_node_keeps_its_link_and_forgets_the_subscribers_of_a_stopped_node(tmp_path):
    with contextlib.closing(links.Network(tmp_path)) as network:
        hub = network.cluster("hub")
        leaf = network.nats("leaf", hub.leaf_port)
        leader = hub.cluster.shard_leader(HOME)
        node = hub.cluster.others(hub.leader)[0]
        with links.Client(leader) as stopped, links.Client(node) as near, links.Client(leaf) as far:
            stopped.send("SUB gone 1\r\n").ping()
            near.send("SUB up workers 1\r\n")
            far.send("SUB down 1\r\n")
            links.settle(near, far)
            links.settle(far, near)
            subscriptions = links.leafs(leaf)[0]["subscriptions"]

            assert leader.stop() == 0
            hand_over(hub.cluster)
            wait_until(
                lambda: links.leafs(leaf)[0]["subscriptions"] == subscriptions - 1,
                "the subscription is withdrawn",
                SETTLE_TIMEOUT,
                interval=0.2,
            )

            # This needs a new subscription to reach the leaf node.
            links.settle(near, far)
            far.publish("up")
            near.publish("down")
            assert [near.message()[0], far.message()[0]] == [b"up", b"down"]
        assert len(re.findall("link to .* is up", node.log())) == 1


def limited_queue(node, queue, limit):
    """Returns a channel on which the queue has two messages. Its dead letters go to `dead`."""
    channel = amqp.connect(node.address("amqp")).channel()
    channel.confirm_delivery()
    channel.queue_declare("dead", durable=True)
    to_dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    channel.queue_declare(queue, durable=True, arguments=limit | to_dead)
    [channel.basic_publish("", queue, queue.encode(), PERSISTENT) for _ in range(2)]
    return channel


@one_shard
def test_handovers_dead_letter_no_message_that_a_consumer_holds(steady):
    limits = {"ttl": {"x-message-ttl": 1000}, "tries": QUORUM | {"x-delivery-limit": 0}, "full": {"x-max-length": 2}}
    channels = {}
    for queue, limit in limits.items():
        channels[queue] = channel = limited_queue(steady.nodes[2], queue, limit)
        channel.basic_qos(prefetch_count=2)
        amqp.Consumer(channel, queue).take(2)
    [channel.basic_publish("", "full", b"waiting", PERSISTENT) for _ in range(2)]
    let_time_pass(1, "the TTL of the held messages ends")
    for _ in range(2):
        hand_over(steady)
    [each.basic_ack(2, multiple=True) for each in channels.values()]
    # The limits apply again, and this is the first dead letter.
    channels["tries"].basic_publish("", "tries", b"requeued", PERSISTENT)
    dead = amqp.Consumer(channels["tries"], "dead")
    channels["tries"].connection.sleep(0.5)
    channels["tries"].basic_nack(3)
    assert dead.next()[2] == b"requeued"


@pytest.mark.slow
def test_amqp_clients_stay_connected_when_a_handover_begins_while_the_kernel_opens(steady):
    channels = [amqp.connect(node.address("amqp")).channel() for node in steady.nodes]
    for channel in channels:
        channel.queue_declare("jobs", durable=True)
        amqp.Consumer(channel, "jobs")

    def hand_over_twice():
        leader = steady.settle()
        successor, last = steady.others(leader)
        with ThreadPoolExecutor(1) as pool:
            seen = successor.log().count("this node is the leader")
            pool.submit(leader.operate, "/transfer-leader", {"node": successor.name, "shard": HOME})
            wait_until(lambda: successor.log().count("this node is the leader") > seen, "it leads", interval=0.001)
            # The new leader refuses until its last follower has answered it.
            request = ("POST", "/transfer-leader", {"node": last.name, "shard": HOME})
            status = wait_until(lambda: (code := successor.request(*request)[0]) != 409 and code, "it is in sync")
            assert status == 204

    [hand_over_twice() for _ in range(5)]
    steady.settle()
    [channel.queue_declare("jobs", passive=True) for channel in channels]


def test_counters_of_the_overview_survive_a_handover(steady):
    node = steady.nodes[2]
    with mqtt.Client(node.address("mqtt")) as client:
        [client.publish("plant", "x" * 1000, 1, retain=True) for _ in range(20)]
    before = Api(node).get("overview")
    hand_over(steady)
    after = Api(node).get("overview")
    for name in ("messages_in", "bytes_in", "messages_stored"):
        assert 0 < before[name] <= after[name] < 2 * before[name], name


@one_shard
@pytest.mark.parametrize("is_on_leader", [False, True])
def test_last_requests_of_a_connection_that_closes_during_a_handover_take_effect(steady, is_on_leader):
    leader = steady.settle()
    successor, slow = steady.others(leader)
    connection = amqp.connect((leader if is_on_leader else successor).address("amqp"))
    channel = connection.channel()
    channel.queue_declare("jobs", durable=True)
    channel.basic_publish("", "jobs", b"done", PERSISTENT)
    tag = channel.basic_get("jobs")[0].delivery_tag
    slow.pause()
    with ThreadPoolExecutor(1) as pool:
        transfer = pool.submit(leader.operate, "/transfer-leader", {"node": successor.name, "shard": HOME})
        let_time_pass(0.7, "the handover waits for the paused node")
        channel.basic_ack(tag)
        channel.basic_publish("", "jobs", b"last")
        connection.close()
        transfer.result()
    slow.resume()
    assert steady.settle() is successor
    await_resumed(steady.running())
    channel = amqp.connect(successor.address("amqp")).channel()
    assert [channel.basic_get("jobs", auto_ack=True)[2] for _ in range(2)] == [b"last", None]


@pytest.mark.parametrize("is_on_leader", [False, True])
def test_unconfirmed_messages_that_are_published_during_a_handover_arrive(steady, is_on_leader):
    leader = steady.settle()
    successor, slow = steady.others(leader)
    node = leader if is_on_leader else successor
    channel = amqp.connect(node.address("amqp")).channel()
    channel.exchange_declare("transient", "fanout")
    channel.queue_declare("jobs", durable=True)
    channel.queue_bind("jobs", "transient")
    slow.pause()
    with ThreadPoolExecutor(1) as pool:
        transfer = pool.submit(leader.operate, "/transfer-leader", {"node": successor.name, "shard": HOME})
        let_time_pass(0.7, "the handover waits for the paused node")
        for exchange in ("transient", ""):
            for properties in (None, PERSISTENT):
                channel.basic_publish(exchange, "jobs", b"last", properties)
        transfer.result()
    slow.resume()
    assert steady.settle() is successor
    await_resumed(steady.running())

    def have_arrived():
        return channel.queue_declare("jobs", passive=True).method.message_count == 4

    wait_until(have_arrived, "all messages have arrived", SETTLE_TIMEOUT, interval=0.1)


@one_shard
def test_connect_that_a_handover_delays_does_not_erase_a_later_session(steady):
    leader = steady.settle()
    successor, other = steady.others(leader)

    def dial():
        client, text = mqtt.RawClient(other.address("mqtt")), mqtt.text
        client.socket.settimeout(SETTLE_TIMEOUT)
        # These flags ask for a clean start.
        return client.send(mqtt.packet(0x10, text("MQTT") + bytes([4, 2, 1, 0]) + text("device")))

    first = dial()
    first.packet()
    leader.operate("/transfer-leader", {"node": successor.name, "shard": HOME})
    await_resumed(steady.running())
    abandoned = dial()
    let_time_pass(0.2, "the new leader delays the attach")
    abandoned.close(), first.close()
    let_time_pass(0.1, "the node sees the connections end")
    session = {"client_id": "device", "clean": False, "expiry": 600}
    with mqtt.Client(other.address("mqtt"), **session) as device:
        device.subscribe("commands", 1)
    with mqtt.Client(successor.address("mqtt")) as publisher:
        publisher.publish("commands", b"stop", 1)
    let_time_pass(1.5, "the delay ends")
    with mqtt.Client(other.address("mqtt"), **session) as device:
        assert device.next().payload == b"stop"


@one_shard
def test_client_that_reconnects_during_a_handover_has_its_will_published_only_without_a_disconnect(steady):
    leader = steady.settle()
    successor, slow = steady.others(leader)

    def connect(name):
        client, text = mqtt.RawClient(successor.address("mqtt")), mqtt.text
        client.socket.settimeout(SETTLE_TIMEOUT)
        # These flags ask for a clean session and a will with QoS 1.
        header = text("MQTT") + bytes([4, 0x0E, 1, 0])
        client.send(mqtt.packet(0x10, header + text(name) + text("wills") + text(name)))
        assert client.packet()[1][1] == 0
        return client

    def reconnect(name):
        # A handshake that is in flight when the leader changes is closed.
        for _ in range(5):
            with contextlib.suppress(OSError, TypeError, AssertionError):
                return connect(name)
        return connect(name)

    with mqtt.Client(successor.address("mqtt"), client_id="observer", clean=False, expiry=600) as observer:
        observer.subscribe("wills", 1)
        polite, dead = connect("polite"), connect("dead")
        slow.pause()
        with ThreadPoolExecutor(3) as pool:
            transfer = pool.submit(leader.operate, "/transfer-leader", {"node": successor.name, "shard": HOME})
            let_time_pass(0.7, "the handover waits for the paused node")
            polite.send(b"\xe0\0")
            polite.close(), dead.close()
            let_time_pass(0.1, "the node sees the connections end")
            clients = list(pool.map(reconnect, ["polite", "dead"]))
            transfer.result()
        slow.resume()
        observer.publish("wills", "end", 1)
        assert [observer.next().payload for _ in range(2)] == [b"dead", b"end"]
        [client.close() for client in clients]


@one_shard
def test_held_message_can_be_rejected_after_a_handover(steady):
    channel = limited_queue(steady.nodes[2], "jobs", QUORUM)
    tag = channel.basic_get("jobs")[0].delivery_tag
    hand_over(steady)
    channel.basic_reject(tag, requeue=False)
    assert amqp.Consumer(channel, "dead").next()[2] == b"jobs"
    assert channel.queue_declare("jobs", passive=True).method.message_count == 1


@one_shard
def test_held_messages_do_not_fill_a_queue_that_rejects_publishes(steady):
    limits = {"x-max-length": 2, "x-max-length-bytes": 8, "x-overflow": "reject-publish"}
    channel = limited_queue(steady.nodes[2], "jobs", limits)
    [channel.basic_get("jobs") for _ in range(2)]
    hand_over(steady)
    [channel.basic_publish("", "jobs", b"next", PERSISTENT) for _ in range(2)]
    with pytest.raises(pika.exceptions.NackError):
        channel.basic_publish("", "jobs", b"over", PERSISTENT)


@one_shard
def test_transaction_commits_after_a_handover(steady):
    connection = amqp.connect(steady.nodes[2].address("amqp"))
    consuming, getting, other = (connection.channel() for _ in range(3))
    other.confirm_delivery()
    for queue in ("consumed", "got", "results"):
        other.queue_declare(queue, durable=True)
        other.basic_publish("", queue, b"job", PERSISTENT)
    tags = [amqp.Consumer(consuming, "consumed").next()[0].delivery_tag, getting.basic_get("got")[0].delivery_tag]
    for channel, tag in zip((consuming, getting), tags):
        channel.tx_select()
        channel.basic_ack(tag)
        channel.basic_publish("", "results", b"done", PERSISTENT)
    hand_over(steady)
    consuming.tx_commit()
    getting.tx_commit()
    consuming.close(), getting.close()
    counts = [other.queue_declare(name, passive=True).method.message_count for name in ("consumed", "got", "results")]
    assert counts == [0, 0, 3]


@pytest.mark.slow
def test_connection_stays_in_its_virtual_host(steady):
    node, password = steady.nodes[2], "a password for tests"
    assert Api(node).request("POST", "setup", {"user": "admin", "password": password})[0] == 201
    status, tenant = Api(node, "admin", password).request("PUT", "tenants/acme")
    assert status == 200
    channel = amqp.connect(node.address("amqp"), "admin", password, vhost="acme").channel()
    channel.queue_declare("jobs", durable=True)
    consumer = amqp.Consumer(channel, "jobs", auto_ack=True)
    hand_over(steady)
    node.operate("/transfer-leader", {"shard": tenant["home_shard"]})
    channel.basic_publish("", "jobs", b"job", PERSISTENT)
    assert consumer.next(SETTLE_TIMEOUT)[2] == b"job"


@one_shard
def test_offline_session_gets_its_unacknowledged_message_with_dup(steady):
    options = {"client_id": "device", "clean": False, "expiry": 600}
    node = steady.nodes[2]
    with mqtt.Client(node.address("mqtt")) as publisher:
        device = mqtt.Client(node.address("mqtt"), **options)
        device.paho.manual_ack_set(True)
        with device:
            device.subscribe("plant", 1)
            publisher.publish("plant", "delivered", 1)
            assert not device.next().dup
        publisher.publish("plant", "waiting", 1)
    hand_over(steady)
    with mqtt.Client(node.address("mqtt"), **options) as device:
        messages = [device.next(), device.next()]
    assert [(one.payload, bool(one.dup)) for one in messages] == [(b"delivered", True), (b"waiting", False)]


def test_rocketmq_connection_keeps_its_login_and_its_membership(steady):
    key, secret = rocketmq.create_access_key(steady.nodes[0])
    with contextlib.ExitStack() as stack:
        clients = [rocketmq.RemotingClient(node.address("rocketmq_remoting"), key, secret) for node in steady.nodes]
        for number, client in enumerate(map(stack.enter_context, clients)):
            client.call(HEARTBEAT, {"clientID": f"c{number}", "consumerDataSet": [{"groupName": "g"}]})
        assert clients[0].send("orders", b"before")["code"] == 0
        hand_over(steady)
        for client in clients:
            assert json.loads(client.request(CONSUMER_LIST, consumerGroup="g")[1])["consumerIdList"] == [
                "c0",
                "c1",
                "c2",
            ]
            assert client.send("orders", b"after")["code"] == 0
        assert len(clients[0].pull("orders", "g")[1]) == 4


def test_rocketmq_queue_stays_locked(steady):
    key, secret = rocketmq.create_access_key(steady.nodes[0])
    queues = [{"topic": "orders", "brokerName": "b", "queueId": 0}]
    with rocketmq.RemotingClient(steady.nodes[2].address("rocketmq_remoting"), key, secret) as client:

        def request(code, holder):
            return client.request(code, {"consumerGroup": "g", "clientId": holder, "mqSet": queues})[1]

        def lock(holder):
            return json.loads(request(LOCK, holder))["lockOKMQSet"]

        assert client.send("orders", b"first")["code"] == 0
        assert lock("a") == queues
        hand_over(steady)
        assert lock("b") == []
        request(UNLOCK, "a")
        hand_over(steady)
        assert lock("b") == queues


@pytest.mark.slow
def test_live_messages_on_the_link_to_a_lost_leader_are_counted(cluster):
    leader = cluster.settle()
    node = cluster.others(leader)[0]
    with nats.RawClient(node.address("nats")) as client:
        client.send("PUB arrives 0\r\n\r\n" * 3).ping()
        let_time_pass(0.2, "the leader confirms these messages")
        leader.pause()
        client.send("PUB lost 0\r\n\r\n" * 5)
        wait_until(lambda: node.metric(DROPPED), "the link ends", SETTLE_TIMEOUT, interval=0.1)
        leader.kill()
    assert node.metric(DROPPED) == 5
    assert "has dropped up to 5 live messages" in node.log()
