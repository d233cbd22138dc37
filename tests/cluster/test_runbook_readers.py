"""The remedies of the runbook for consumers and queues whose messages are at risk or lost."""

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, NewTopic

import operations
from harness import amqp, kafka
from harness.api import Api
from harness.runbook import remedy
from harness.tasks import ADMIN
from harness.waiting import wait_until
from test_health_matrix import PASSWORD, add_user
from test_runbook_clients import consume, publish
from test_spread_topics import produce, results, settings, shards_of

pytestmark = pytest.mark.slow


def commit(installation, offset):
    with kafka.RawClient(installation.front.address("kafka")) as wire:
        operations.commit_offset(wire, "billing", "orders", offset)


def start_with_stopped_group(installation, records):
    """Starts with the stream `orders`, which keeps 100 records, and the group `billing` at its start."""
    installation.start()
    installation.ctl.run("stream", "create", "orders", "--max-records", "100")
    commit(installation, 0)
    publish(installation.front, "orders", records, b"order")


@pytest.mark.parametrize("action", ["consume", "delete"])
def test_queue_with_an_old_message_is_emptied_or_deleted(installation, action):
    installation.control_clocks()
    installation.start()
    installation.ctl.run("queue", "create", "jobs")
    installation.ctl.run("publish", "--queue", "jobs", "job")
    installation.skip_minutes(26 * 60 + 5)
    installation.settle()

    with remedy(installation, "RobustReaderStalled", ADMIN) as entry:
        assert "jobs has a message that nobody has read" in entry.run("robust-ctl lag -o wide")
        if action == "consume":
            consume(installation.front, "jobs", 1)
        else:
            entry.run("robust-ctl queue delete", "jobs")


@pytest.mark.parametrize("action", ["consume", "raise the limit", "delete"])
def test_group_near_the_limit_of_its_stream_gets_room(installation, action):
    start_with_stopped_group(installation, 80)

    with remedy(installation, "RobustNearLimit", ADMIN) as entry:
        assert "a limit on their count" in entry.run("robust-ctl lag -o wide")
        if action == "consume":
            commit(installation, 80)
        elif action == "raise the limit":
            entry.run("robust-ctl stream alter", "orders", "--max-records", 1000)
        else:
            entry.run("robust-ctl group delete", "billing")


def test_loss_of_a_group_is_counted_through_restarts_and_acknowledged(installation):
    start_with_stopped_group(installation, 130)

    def lost():
        status, group = installation.api.request("GET", "groups/billing")
        return status == 200 and group["lost_records"]

    wait_until(lambda: lost() == 30, "the loss is counted")
    commit(installation, 130)
    installation.restart()
    assert lost() == 30

    def alarms():
        return [one for one in installation.api.all("alarms?raised=true") if one["kind"] == "records_lost"]

    # The alarm of a former leader ends with its first report after the restart.
    wait_until(lambda: len(alarms()) == 1, "only the leader reports the loss", 30)
    with remedy(installation, "RobustRecordsLost", ADMIN) as entry:
        assert "has lost 30 messages" in entry.run("robust-ctl lag -o wide")
        (alarm,) = alarms()
        entry.run("robust-ctl alarms acknowledge NUMBER", NUMBER=alarm["number"])
    assert lost() == 30


def assert_hidden_from_others(installation, queue):
    """Checks that the blocked dead letters of `jobs` do not reveal their queue to users who cannot describe it."""
    add_user(installation, "owner", "allow all queue jobs")
    add_user(installation, "denied", "allow describe admin alarms", f"deny all queue {queue}")
    owner, denied = (Api(installation.front, user, PASSWORD) for user in ("owner", "denied"))
    alarms = "alarms?raised=true&match=dead_letters_blocked"

    wait_until(lambda: f"the queue {queue}" in str(installation.api.all(alarms)), "the alarm names the queue")
    for (shown,) in owner.all(alarms), denied.all(alarms), [owner.get("queues/jobs")["health"]]:
        assert shown["cause"] == {"type": "dead_letters_blocked", "queue": ""}
        assert f"the queue {queue}" not in shown["message"]


@pytest.mark.parametrize("action", ["consume", "purge"])
def test_dead_letters_move_on_when_their_queue_has_room(installation, action):
    installation.start()
    quorum = {"x-queue-type": "quorum", "x-overflow": "reject-publish"}
    to_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"}
    with operations.amqp_channel(installation.front) as channel:
        channel.queue_declare("letters", durable=True, arguments={"x-max-length": 2, "x-overflow": "reject-publish"})
        keeps = {"x-dead-letter-strategy": "at-least-once"}
        channel.queue_declare("jobs", durable=True, arguments=quorum | to_letters | keeps)
        consumer = amqp.Consumer(channel, "jobs")
        for _ in range(3):
            channel.basic_publish("", "jobs", b"job", operations.PERSISTENT)
            channel.basic_reject(consumer.next()[0].delivery_tag, requeue=False)

    with remedy(installation, "RobustDeadLettersBlocked", ADMIN) as entry:
        assert "letters" in entry.run("robust-ctl queue show", "jobs")
        assert_hidden_from_others(installation, "letters")
        if action == "consume":
            consume(installation.front, "letters", 3)
        else:
            entry.run("robust-ctl queue purge", "letters")


def test_readers_count_their_losses_in_the_partitions_of_all_shards(sharded):
    node, api = sharded.nodes[0], Api(sharded.nodes[0])
    admin = AdminClient(settings(sharded))
    results(admin.create_topics([NewTopic("orders", 3)]))
    assert len(set(shards_of(node, "orders"))) == 3
    assert api.request("PATCH", "streams/orders", {"max_records": 4})[0] == 200
    group = confluent_kafka.Consumer(settings(sharded) | {"group.id": "billing"})
    group.commit(offsets=[confluent_kafka.TopicPartition("orders", at, 0) for at in range(3)], asynchronous=False)
    group.close()
    for at in range(3):
        body = f'{{"stream_name": "orders:{at}", "config": {{"durable_name": "c", "ack_policy": "explicit"}}}}'
        operations.nats_request(node, f"$JS.API.CONSUMER.DURABLE.CREATE.orders:{at}.c", body)

    producer = confluent_kafka.Producer(settings(sharded))
    for _ in range(6):
        produce(producer, "orders", 3, b"order")

    def losses():
        return sorted((row["consumer"]["name"], row["lost_records"]) for row in api.get("lag")["items"])

    wait_until(lambda: losses() == [("billing", 6), ("c", 2), ("c", 2), ("c", 2)], "all losses are counted", 40)
