"""AMQP 1.0 clients lose no accepted message when the leader changes."""

import subprocess

import pytest
from proton import ConnectionException

from harness.amqp10 import connect, receiver, send, sender, take
from harness.amqp10_clients import JAVA
from harness.paths import CLIENTS
from test_failover import await_resumed


def test_handover_keeps_the_credit_of_links_and_a_temporary_queue(cluster):
    leader = cluster.settle()
    with connect(cluster.others(leader)[1].address("amqp")) as connection:
        publisher, consumer = sender(connection, "jobs"), receiver(connection, "jobs")
        replies = receiver(connection, None, dynamic=True)
        replier = sender(connection, replies.remote_source.address)
        assert send(replier, "before", durable=False) == "accepted"
        consumer.link.flow(2)
        # The answer to this attach shows that the server has read the credit.
        sender(connection, "jobs")
        cluster.hand_over()
        await_resumed(cluster.running())
        assert [send(publisher, body) for body in "abc"] == ["accepted"] * 3
        connection.wait(lambda: consumer.fetcher.has_message == 2)
        assert take(receiver(connection, "jobs"))[0].body == "c"
        assert [message.body for message in take(consumer, 2)] == ["a", "b"]
        assert send(replier, "after", durable=False) == "accepted"
        assert [message.body for message in take(replies, 2)] == ["before", "after"]


def test_failover_keeps_links_their_credit_and_their_unsettled_messages(cluster):
    address = cluster.others(cluster.settle())[0].address("amqp")
    with connect(address) as connection:
        publisher = sender(connection, "jobs")
        consumer = receiver(connection, "jobs")
        assert [send(publisher, body) for body in "ab"] == ["accepted"] * 2
        consumer.link.flow(3)
        connection.wait(lambda: consumer.fetcher.has_message == 2)

        cluster.fail_over()

        assert [send(publisher, body) for body in "cd"] == ["accepted"] * 2
        connection.wait(lambda: consumer.fetcher.has_message == 3)
        assert take(receiver(connection, "jobs"))[0].body == "d"
        assert take(consumer)[0].body == "a"
    with connect(address) as connection:
        assert [message.body for message in take(receiver(connection, "jobs"), 2)] == ["b", "c"]


@pytest.mark.slow
def test_failover_closes_the_connection_of_a_temporary_queue(cluster):
    with connect(cluster.others(cluster.settle())[0].address("amqp")) as connection:
        receiver(connection, None, dynamic=True)
        cluster.fail_over()
        with pytest.raises(ConnectionException, match="amqp:connection:forced"):
            connection.wait(lambda: False)


@pytest.mark.slow
def test_jms_application_continues_when_its_node_is_killed(cluster):
    leader = cluster.settle()
    urls = ",".join("amqp://{}:{}".format(*node.address("amqp")) for node in [leader, *cluster.others(leader)])
    command = ["timeout", "180", *JAVA, CLIENTS / "amqp10/Failover.java", f"failover:({urls})"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as application:
        assert application.stdout.readline() == "ready\n"
        cluster.fail_over()
        assert application.communicate("\n")[0].splitlines() == ["rolled back", "committed before", "committed after"]


@pytest.mark.slow
def test_message_group_stays_with_its_busy_consumer_through_a_handover(cluster):
    with connect(cluster.others(cluster.settle())[1].address("amqp")) as connection:
        publisher = sender(connection, "jobs")
        owner = receiver(connection, "jobs")
        other = receiver(connection, "jobs")
        for body in ("a1", "a2", "b1"):
            send(publisher, body, group_id=body[0])
        assert owner.receive().body == "a1"

        cluster.hand_over()
        await_resumed(cluster.running())

        assert [link.receive().body for link in (other, owner)] == ["b1", "a2"]
