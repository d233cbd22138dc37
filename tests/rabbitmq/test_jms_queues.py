"""Selectors, browsers, message groups and delivery limits together with the disk, a cluster and other protocols."""

import contextlib
import json

import pytest
from confluent_kafka import Producer
from proton import Delivery, Message, symbol
from proton.reactor import Copy, DurableSubscription, LinkOption, Selector
from proton.utils import LinkDetached

from harness.amqp10 import connect, receiver, send, sender, take
from harness.cluster import BalancedCluster
from harness.management import Management
from harness.server import Server
from harness.waiting import TIMEOUT, let_time_pass, wait_until

DEPTH = 12_000


class JmsQueue(LinkOption):
    def apply(self, link):
        (link.source if link.is_receiver else link.target).capabilities.put_object(symbol("queue"))


@pytest.fixture(scope="module", params=[Server, BalancedCluster])
def server(request, tmp_path_factory):
    with contextlib.closing(request.param(tmp_path_factory.mktemp("server"))) as server:
        yield server
        assert "panicked at" not in server.log()


def queue(server, name):
    return json.loads(server.http(f"/api/v1/queues/{name}")[1])


def test_selectors_read_a_long_backlog_after_a_crash(server):
    with connect(server.address("amqp")) as connection:
        link = sender(connection, "replies", options=JmsQueue())
        for number in range(DEPTH):
            fields = {"correlation_id": f"c{number}", "properties": {"number": number}, "durable": True}
            if number % 1000 == 999:
                assert send(link, "x" * 1000, **fields) == "accepted"
            else:
                link.link.send(Message("x" * 1000, **fields))
    server.kill_and_restart()

    with connect(server.address("amqp")) as connection:
        for options, expected in [
            ([Selector("JMSCorrelationID = 'c11999'")], "c11999"),
            ([Selector("number >= 9999")], "c9999"),
            ([Selector("number > 11000"), Copy()], "c11001"),
            ([Selector("number = 11998")], "c11998"),
        ]:
            assert take(receiver(connection, "replies", options=options))[0].correlation_id == expected


def test_policy_raises_the_delivery_limit_and_replaces_the_dead_letter_queue(server):
    definition = {"delivery-limit": 14, "dead-letter-exchange": "", "dead-letter-routing-key": "failed"}
    definition["delayed-retry-max"] = 10
    policy = {"pattern": "^orders$", "definition": definition}
    assert Management.of(server).request("PUT", "policies/%2F/orders", policy)[0] == 201
    with connect(server.address("amqp")) as connection:
        failed = receiver(connection, "failed")
        send(sender(connection, "orders", options=JmsQueue()), "bad")
        orders = receiver(connection, "orders")
        for attempt in range(15):
            assert orders.receive().delivery_count == attempt
            orders.fetcher.unsettled[0].local.failed = True
            orders.settle(Delivery.MODIFIED)
        assert take(failed)[0].body == "bad"
    assert "dead-lettering a message of queue orders to queue failed" in server.log()


def test_policy_for_all_queues_gives_the_dead_letter_queue_no_delivery_limit(tmp_path):
    with contextlib.closing(Server(tmp_path)) as server, connect(server.address("amqp")) as connection:
        policy = {"pattern": ".*", "definition": {"delivery-limit": 2}}
        assert Management.of(server).request("PUT", "policies/%2F/all", policy)[0] == 201
        for name, limit in [("orders", 2), ("DLQ", None)]:
            receiver(connection, name, options=JmsQueue())
            assert queue(server, name)["delivery_limit"] == limit


def test_dead_letter_that_waits_for_a_full_queue_survives_a_crash_and_is_counted_at_a_deletion(server):
    policy = {"pattern": "^DLQ$", "definition": {"max-length": 1}}
    assert Management.of(server).request("PUT", "policies/%2F/dlq", policy)[0] == 201

    def reject(connection, expected):
        link = receiver(connection, "invoices")
        assert link.receive().body == expected
        link.reject()
        link.close()

    with connect(server.address("amqp")) as connection:
        for body in ("first", "second"):
            send(sender(connection, "invoices", options=JmsQueue()), body)
            reject(connection, body)
    wait_until(lambda: "queue invoices: the shared dead-letter queue is full" in server.log(), "the second one waits")
    wait_until(lambda: queue(server, "DLQ")["ready"] == 1, "the first one is stored")
    assert queue(server, "invoices")["awaiting_dead_letter"] == 1
    assert Management.of(server).request("DELETE", "queues/%2F/invoices?if-empty=true")[0] == 400

    let_time_pass(2, "a crash before the next flush would return the message to the queue")
    server.kill_and_restart()
    wait_until(lambda: queue(server, "invoices").get("awaiting_dead_letter") == 1, "the second one waits again")

    assert Management.of(server).request("DELETE", "queues/%2F/invoices")[0] == 204
    wait_until(lambda: "dropped a dead letter of queue invoices" in server.log(), "the loss is logged")
    with connect(server.address("amqp")) as connection:
        assert take(receiver(connection, "DLQ"))[0].body == "first"


@pytest.mark.parametrize("field", ["JMSCorrelationID", "kind"])
def test_consumer_is_blocked_while_the_owner_of_a_group_excludes_its_message(server, field):
    def blocked():
        return [member["selector"] for member in queue(server, field)["clients"] if member["blocked"]]

    with connect(server.address("amqp")) as connection:
        owner, other = (receiver(connection, field, options=Selector(f"{field} = '{it}'"), credit=9) for it in "ab")
        for body in "ab":
            send(sender(connection, field), body, group_id="g", correlation_id=body, properties={"kind": body})
        wait_until(lambda: blocked() == [f"{field} = 'b'"], "the other consumer is blocked")
        assert f"queue {field} is blocked: a message for it is in the group of another consumer" in server.log()

        assert take(owner)[0].body == "a"
        owner.close()
        assert take(other)[0].body == "b"
        assert blocked() == []


def test_selector_above_the_frame_size_of_proton_refuses_only_its_link(server):
    with connect(server.address("amqp")) as connection:
        with pytest.raises(LinkDetached, match="raise the max-frame-size"):
            receiver(connection, "long", options=Selector(f"kind = '{'x' * 40_000}'"))
        assert send(sender(connection, "long"), "a") == "accepted"


def test_subscription_selects_kafka_records_by_their_headers(server):
    with connect(server.address("amqp")) as connection:
        link = receiver(connection, "topic://readings", options=[DurableSubscription(), Selector("level > 97")])
        producer = Producer({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
        for level in range(100):
            producer.produce("readings", str(level), partition=0, headers={"level": str(level)})
        assert producer.flush(TIMEOUT) == 0
        assert [message.body for message in take(link, 2)] == [b"98", b"99"]


def test_consumers_keep_their_selectors_and_groups_through_a_handover(tmp_path):
    with contextlib.closing(BalancedCluster(tmp_path)) as server, connect(server.address("amqp")) as connection:
        publisher = sender(connection, "jobs", options=JmsQueue())
        first, second = (receiver(connection, "jobs", options=Selector("wanted"), credit=10) for _ in range(2))
        for group in "ab":
            send(publisher, group, group_id=group, properties={"wanted": True})
        assert [first.receive().body, second.receive().body] == ["a", "b"]

        server.cluster.hand_over()
        send(publisher, "unwanted")
        for group in "ba":
            send(publisher, group.upper(), group_id=group, properties={"wanted": True})
        assert [first.receive().body, second.receive().body] == ["A", "B"]


def test_waiting_messages_and_the_first_delivery_are_kept_through_a_handover(tmp_path):
    with contextlib.closing(BalancedCluster(tmp_path)) as server, connect(server.address("amqp")) as connection:
        policy = {"pattern": "^jobs$", "definition": {"delayed-retry-min": 600_000}}
        assert Management.of(server).request("PUT", "policies/%2F/jobs", policy)[0] == 201
        publisher = sender(connection, "jobs", options=JmsQueue())
        for body in "abc":
            send(publisher, body, durable=False)
        link = receiver(connection, "jobs", credit=3)
        assert link.receive().body == "a"
        link.fetcher.unsettled[0].local.failed = True
        link.settle(Delivery.MODIFIED)
        # The answer to this attach shows that the server has read the outcome.
        sender(connection, "other")
        wait_until(lambda: queue(server, "jobs")["awaiting_retry"] == 1, "a waits")

        # The handover ends the wait, so the link then has b, c and a in this order.
        server.cluster.hand_over()
        assert [link.receive().body for _ in range(3)] == ["b", "c", "a"]
        link.close()
        wait_until(lambda: queue(server, "jobs")["awaiting_retry"] == 1, "b waits")
        assert [message.body for message in take(receiver(connection, "jobs"), 2)] == ["a", "c"]
