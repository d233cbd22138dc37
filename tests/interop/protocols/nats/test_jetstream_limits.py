"""The byte and message limits of a stream count the messages that it holds, however they were committed."""

import asyncio

import pytest
from nats.js.errors import APIError

from harness.nats import with_nats

pytestmark = pytest.mark.on_shards

PROTOCOL = "nats"


async def burst(js, subjects, size):
    """Publishes to all subjects at once, and returns the number of accepted messages."""

    async def publish(subject):
        try:
            await js.publish(subject, b"x" * size)
        except APIError as error:
            assert "exceeded" in error.description
            return 0
        return 1

    return sum(await asyncio.gather(*map(publish, subjects)))


async def consume(subscription, count):
    while count:
        messages = await subscription.fetch(count, timeout=10)
        await asyncio.gather(*(message.ack_sync(timeout=10) for message in messages))
        count -= len(messages)


async def first_and_count(js, stream):
    state = (await js.stream_info(stream)).state
    return state.first_seq, state.messages


def test_full_stream_that_discards_new_keeps_acknowledged_messages(server, token):
    async def scenario(client):
        js = client.jetstream()
        await js.add_stream(name=token, subjects=[token], discard="new", max_bytes=10_000)
        accepted = sum([await burst(js, [token] * 100, 5) for _ in range(6)])
        assert 200 < accepted < 600
        assert await first_and_count(js, token) == (1, accepted)

    with_nats(server.address("nats"), scenario)


def test_full_stream_discards_one_message_for_one(server, token):
    async def scenario(client):
        js = client.jetstream()
        await js.add_stream(name=token, subjects=[token], max_bytes=10_900)
        await burst(js, [token] * 10, 1000)
        await burst(js, [token], 1000)
        assert await first_and_count(js, token) == (2, 10)

    with_nats(server.address("nats"), scenario)


@pytest.mark.parametrize("initial_limit", [40_000, -1])
def test_consumed_jobs_do_not_count_toward_max_bytes(server, token, initial_limit):
    async def scenario(client):
        js, fast = client.jetstream(), f"{token}.fast"
        config = {"name": token, "subjects": [f"{token}.*"], "retention": "workqueue"}
        await js.add_stream(**config, max_bytes=initial_limit)
        worker = await js.pull_subscribe(fast, durable="fast")
        for _ in range(5):
            await burst(js, [fast] * 15 + [f"{token}.slow"] + [fast] * 15, 1000)
            await consume(worker, 30)
        await js.update_stream(**config, max_bytes=6_000)
        assert await first_and_count(js, token) == (16, 5)

    with_nats(server.address("nats"), scenario)


@pytest.mark.parametrize(
    "limits",
    [
        {"max_msgs": 3},
        {"max_msgs": 3, "discard": "new"},
        {"max_msgs_per_subject": 3, "discard": "new", "discard_new_per_subject": True},
    ],
)
def test_message_without_interest_takes_no_space(server, token, limits):
    async def scenario(client):
        js, wanted = client.jetstream(), f"{token}.wanted"
        await js.add_stream(name=token, subjects=[f"{token}.*"], retention="interest", **limits)
        worker = await js.pull_subscribe(wanted, durable="worker")
        assert await burst(js, [wanted] * 3 + [f"{token}.other"] * 20, 10) == 23
        assert await first_and_count(js, token) == (1, 3)
        await consume(worker, 3)
        assert await burst(js, [wanted] * 3, 10) == 3, "a confirmed acknowledgement has freed its space"

    with_nats(server.address("nats"), scenario)


@pytest.mark.parametrize("initial_limit", [1_030, 1_035, -1])
def test_subject_at_high_limit_does_not_displace_other_subjects(server, token, initial_limit):
    async def scenario(client):
        js, config = client.jetstream(), {"name": token, "subjects": [f"{token}.*"], "max_msgs": 1_040}
        await js.add_stream(**config, max_msgs_per_subject=initial_limit)
        await burst(js, [f"{token}.quiet"] + [f"{token}.busy"] * 1_035, 10)
        await js.update_stream(**config, max_msgs_per_subject=1_030)
        await burst(js, [f"{token}.busy"] * 100, 10)
        assert await first_and_count(js, token) == (1, 1_031)

    with_nats(server.address("nats"), scenario)


@pytest.mark.one_shard("the two streams are on different nodes, each with its own memory")
def test_long_history_needs_memory_for_subjects(configured):
    async def scenario(client):
        js = client.jetstream(timeout=10)
        for name, limit in ("short", 64), ("long", 65):
            await js.add_stream(name=name, subjects=[f"{name}.*"], max_msgs_per_subject=limit)
            await js.publish(f"{name}.a", b"")
        with pytest.raises(APIError, match="memory for the subjects"):
            for number in range(10_000):
                await js.publish(f"short.{number:03000}", b"")
        await js.publish("short.a", b"")
        with pytest.raises(APIError, match="memory for the subjects"):
            await js.publish("long.a", b"")

    with_nats(configured('[memory]\nbudget = "32MiB"\n').address("nats"), scenario)
