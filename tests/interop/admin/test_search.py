"""Tests the search of a stream, the properties of a message, and the consumers of one record (ADR 136)."""

import contextlib
import json
import multiprocessing
import os
import time

import confluent_kafka
import pika
import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from nats.js.api import ConsumerConfig, DeliverPolicy

from harness import amqp, kafka, librdkafka, mqtt, nats, rocketmq
from harness.api import Api
from harness.ctl import Ctl
from harness.search import await_consumers, consumers, find, steps
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until

NOON = 1_700_000_000_000


@pytest.fixture
def api(robustmq):
    return Api(robustmq)


def produce(server, topic, records, partition=0, **options):
    with kafka.RawClient(server.address("kafka")) as wire:
        assert kafka.produce(wire, topic, kafka.batch(records, **options), partition=partition).error_code == 0


def create(api, name, **settings):
    assert api.request("PUT", f"streams/{name}", settings)[0] == 201


def publish(api, subject, text):
    assert api.request("POST", "messages", {"subject": subject, "value": {"text": text}})[0] == 200


def settings(server, **more):
    return {"bootstrap.servers": kafka.bootstrap(server), "log_level": 0} | more


@pytest.fixture
def orders(robustmq, api, token):
    """A topic with the orders 0 to 9, 10 to 19 and 20 to 29 in three partitions, each one second newer."""
    create(api, token, partitions=3)
    for partition, codec in enumerate(("none", "gzip", "none")):
        numbers = range(10 * partition, 10 * partition + 10)
        records = [
            (b"order-%d" % n, json.dumps({"total": n}).encode(), [("region", b"eu" if n % 10 == 3 else b"us")])
            for n in numbers
        ]
        produce(robustmq, token, records, partition, codec=codec, timestamp=NOON + 1000 * partition)
    return token


def test_search_applies_all_conditions_in_all_partitions(api, orders):
    europe = [{"name": "region", "value": {"text": "eu"}}]
    assert find(api, orders, key={"text": "order-1"}) == [(0, 1)]
    assert find(api, orders, text='"total": 17') == find(api, orders, text="der-17") == [(1, 7)]
    assert find(api, orders, headers=europe) == [(0, 3), (1, 3), (2, 3)]
    assert len(find(api, orders, headers=[{"name": "region", "value": None}])) == 30
    assert find(api, orders, headers=europe, partition=2) == [(2, 3)]
    assert find(api, orders, headers=europe, from_ms=NOON + 1, to_ms=NOON + 1000) == [(1, 3)]
    assert find(api, orders, headers=europe, expression='value.total > 5 && key != "order-23"') == [(1, 3)]
    assert find(api, orders, key={"text": "order"}) == []


@pytest.mark.parametrize("conditions", [{}, {"expression": "value.total >= 0"}])
def test_steps_return_each_match_once(api, orders, conditions):
    all_steps = list(steps(api, orders, limit=7, **conditions))
    found = sorted((item["partition"], item["offset"]) for step in all_steps for item in step["items"])
    assert found == [(partition, offset) for partition in range(3) for offset in range(10)]
    assert [(step["scanned"], step["remaining"]) for step in all_steps] == [(7, 23), (7, 16), (7, 9), (7, 2), (2, 0)]


def test_time_range_finds_a_late_record(robustmq, api, token):
    create(api, token)
    for timestamp in (NOON - 5, NOON + 5, NOON):
        produce(robustmq, token, [(None, b"x", [])], timestamp=timestamp)
    assert find(api, token, from_ms=NOON, to_ms=NOON) == [(0, 2)]


def test_search_selects_subjects_in_streams_and_views(api, token):
    create(api, token, filters=[f"{token}/#"])
    for subject in ("eu/paid", "us/paid", "eu/new"):
        publish(api, f"{token}/{subject}", subject)
    assert find(api, token, subject=f"{token}/+/paid") == [(0, 0), (0, 1)]
    assert find(api, token, subject=f"{token}.eu.new") == [(0, 2)]
    assert api.request("PUT", f"views/{token}-eu", {"filter": f"{token}/eu/#"})[0] in (200, 201)
    assert [offset for _, offset in find(api, f"{token}-eu", text="paid")] == [0]


def test_search_finds_only_committed_records(robustmq, api, token):
    create(api, token)
    producer = confluent_kafka.Producer(settings(robustmq) | {"transactional.id": token})
    producer.init_transactions(10)
    for value, end in (
        (b"committed", producer.commit_transaction),
        (b"aborted", producer.abort_transaction),
        (b"open", None),
    ):
        producer.begin_transaction()
        producer.produce(token, value)
        assert producer.flush(10) == 0
        if end:
            end(10)
    (step,) = steps(api, token)
    assert ([item["value"]["text"] for item in step["items"]], step["withheld"]) == (["committed"], 1)
    producer.abort_transaction(10)


def test_expression_reads_payloads_by_their_schema(robustmq, api, token):
    schema = {"type": "record", "name": "Order", "fields": [{"name": "total", "type": "int"}]}
    assert api.request("POST", f"schemas/{token}", {"format": "AVRO", "schema": json.dumps(schema)})[0] < 300
    create(api, token, settings={"schema": token})
    produce(robustmq, token, [(None, bytes([2 * total]), []) for total in (1, 50)])
    (step,) = steps(api, token, expression="value.total > 10")
    assert [json.loads(item["decoded"]) for item in step["items"]] == [{"total": 50}]
    assert [item["decoded"] for item in api.get(f"subject/records?subject={token}")["items"]][1] == '{"total":50}'


def test_expression_that_fails_for_a_record_is_reported(api, token):
    create(api, token)
    assert api.request("POST", f"streams/{token}/search", {"expression": "total >"})[0] == 400
    for text in ("not JSON", '{"total": 2}', "{}"):
        publish(api, token, text)
    (step,) = steps(api, token, expression="value.total == 2")
    assert (len(step["items"]), step["expression_failures"]) == (1, 2) and "not JSON" in step["expression_error"]


def test_hostile_expression_fails_alone(api, orders):
    doubling = "[payload]" + ".map(x, x + x)" * 40 + ".size() > 0"
    status, body = api.request("POST", f"streams/{orders}/search", {"expression": doubling})
    if status == 200:
        assert not body["items"] and "steps" in body["expression_error"], body
    else:
        # The limit of each record can add up to the limit of the job.
        assert status == 400 and "CPU time" in body["error"]["message"], body
    assert find(api, orders, expression="value.total == 0") == [(0, 0)]


def test_invalid_search_is_rejected(api, orders):
    for body in ({"limit": 0}, {"after": "0,1,2,0"}, {"from_ms": 2, "to_ms": 1}, {"headers": [{"name": "a"}] * 17}):
        assert api.request("POST", f"streams/{orders}/search", body)[0] == 400, body
    assert api.request("POST", f"streams/{orders}/search", {"partition": 3})[0] == 404
    assert api.request("GET", f"streams/{orders}/records/10/consumers")[0] == 404


def test_user_finds_only_what_it_may_consume(tmp_path):
    with contextlib.closing(start_with_admin(tmp_path)) as server:
        admin, eve = Api(server, "admin", ADMIN_PASSWORD), Api(server, "eve", ADMIN_PASSWORD)
        create(admin, "pay", filters=["pay/#"])
        for queue in ("seen", "hidden"):
            assert admin.request("PUT", f"queues/{queue}", {})[0] == 200
            assert admin.request("POST", "bindings", {"queue": queue, "filter": "pay/#"})[0] < 300
        for subject in ("pay/eu", "pay/us"):
            publish(admin, subject, "x")
        assert admin.request("PUT", "users/eve", {})[0] < 300
        assert admin.request("PUT", "users/eve/password", {"password": ADMIN_PASSWORD})[0] < 300
        for grants in (["allow consume subject pay/eu"], ["allow consume stream pay", "deny consume subject pay/us"]):
            assert admin.request("PUT", "users/eve", {"grants": [*grants, "allow describe queue seen"]})[0] < 300
            assert find(eve, "pay", subject="pay/eu") == [(0, 0)]
            for body in ({}, {"subject": "pay/#"}, {"subject": "pay/us", "after": "0:1:2"}):
                assert eve.request("POST", "streams/pay/search", body)[0] == 403, (grants, body)
            assert consumers(eve, "pay", 0) == {("queue", "seen"): "pending"}
            assert [eve.request("GET", f"streams/pay/records/{at}/consumers")[0] for at in (1, 2)] == [403, 403]


def test_record_shows_all_its_properties(robustmq, api, token):
    create(api, token)
    ids = {"message_id": "m-1", "correlation_id": "c-1", "reply_to": "answers", "priority": 3}
    with contextlib.closing(amqp.connect(robustmq.address("amqp"))) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.topic", token, b"x", pika.BasicProperties(delivery_mode=2, type="paid", **ids))
    assert find(api, token, id="m-1") == find(api, token, id="c-1") == [(0, 0)]
    assert api.get(f"streams/{token}/records")["items"][0]["properties"] == ids | {
        "message_id": {"text": "m-1"},
        "correlation_id": {"text": "c-1"},
        "guarantee": "at_least_once",
        "fields": {"type": "paid"},
    }


def test_queues_and_sessions_show_what_they_hold(robustmq, api, token):
    create(api, token, filters=[f"{token}/#"])
    address, durable, expected = robustmq.address("mqtt"), {"clean": False, "expiry": 600}, {}

    def subscribe(name, topic):
        with mqtt.Client(address, client_id=f"{token}-{name}", **durable) as client:
            client.subscribe(topic, 1)

    with (
        contextlib.closing(amqp.connect(robustmq.address("amqp"))) as connection,
        mqtt.Client(address, client_id=f"{token}-online", **durable) as online,
    ):
        channel = connection.channel()

        def bind(name, key, is_durable=True):
            channel.queue_declare(f"{token}-{name}", durable=is_durable)
            channel.queue_bind(f"{token}-{name}", "amq.topic", f"{token}.{key}")

        for name, key in (("ready", "eu"), ("held", "#"), ("done", "*"), ("other", "us")):
            bind(name, key)
        bind("transient", "eu", is_durable=False)
        online.subscribe(f"{token}/eu", 1)
        subscribe("offline", f"{token}/#")
        subscribe("other", f"{token}/us")
        subscribe("member", f"$share/g/{token}/eu")
        publish(api, f"{token}/eu", "x")
        bind("late", "eu")
        subscribe("late", f"{token}/eu")
        online.next()
        assert channel.basic_get(f"{token}-held")[0] and channel.basic_get(f"{token}-done", auto_ack=True)[0]
        queues = {
            "ready": "pending",
            "transient": "pending",
            "held": "unacked",
            "done": "not_queued",
            "late": "skipped",
        }
        for kind, states in (
            ("queue", queues),
            ("session", {"online": "consumed", "offline": "pending", "late": "skipped"}),
        ):
            expected |= {(kind, f"{token}-{name}"): state for name, state in states.items()}
        await_consumers(api, token, 0, expected | {("shared_subscription", f"$share/g/{token}/eu"): "pending"})
        assert consumers(api, token, 0, consumer=f"{token}-held") == {("queue", f"{token}-held"): "unacked"}


def test_jetstream_consumers_show_what_they_hold(robustmq, api, token):
    async def scenario(connection):
        js = connection.jetstream()
        await js.add_stream(name=token, subjects=[f"{token}.*"])
        await js.publish(f"{token}.eu", b"x")
        await js.add_consumer(token, durable_name="idle")
        await js.add_consumer(token, durable_name="other", filter_subject=f"{token}.us")
        await js.add_consumer(token, ConsumerConfig(durable_name="late", deliver_policy=DeliverPolicy.NEW))
        for name in ("held", "done"):
            (message,) = await (await js.pull_subscribe(f"{token}.eu", name, token)).fetch()
        await message.ack_sync()

    nats.with_nats(robustmq.address("nats"), scenario)
    states = {"idle": "pending", "late": "skipped", "held": "unacked", "done": "consumed"}
    assert consumers(api, token, 0) == {("consumer", name): state for name, state in states.items()}


def test_record_at_the_delivery_limit_is_not_shown_as_consumed(robustmq, api, token):
    async def scenario(connection):
        js = connection.jetstream()
        await js.add_stream(name=token, subjects=[token])
        await js.publish(token, b"x")
        subscription = await js.pull_subscribe(token, "c", token, ConsumerConfig(max_deliver=1))
        await (await subscription.fetch())[0].nak()
        await nats.flush_fully(connection)
        await_consumers(api, token, 0, {("consumer", "c"): "exhausted"})
        reset = {"kind": "consumer", "stream": token, "to": "earliest"}
        assert api.request("POST", "groups/c/reset-offsets", reset)[0] == 200
        await (await subscription.fetch())[0].ack_sync()

    nats.with_nats(robustmq.address("nats"), scenario)
    assert consumers(api, token, 0) == {("consumer", "c"): "consumed"}


def test_queue_shows_its_copy_of_a_transactional_record(robustmq, api, token):
    librdkafka.new_topic(robustmq, token)
    assert api.request("PUT", f"queues/{token}", {})[0] == 200
    assert api.request("POST", "bindings", {"queue": token, "filter": token})[0] < 300
    librdkafka.commit(librdkafka.transactional_producer(robustmq, token), token, b"x")
    await_consumers(api, token, 0, {("queue", token): "pending"})
    with amqp.connect(robustmq.address("amqp")) as connection:
        assert connection.channel().basic_get(token, auto_ack=True)[2] == b"x"
    await_consumers(api, token, 0, {("queue", token): "not_queued"})


def test_kafka_groups_show_what_they_have_committed(robustmq, api, orders):
    for name, partition, offset in (("ahead", 1, 5), ("behind", 1, 4), ("elsewhere", 0, 9)):
        with contextlib.closing(confluent_kafka.Consumer(settings(robustmq) | {"group.id": orders + name})) as consumer:
            consumer.commit(offsets=[confluent_kafka.TopicPartition(orders, partition, offset)], asynchronous=False)
    states = {"ahead": "consumed", "behind": "pending", "elsewhere": "pending"}
    assert consumers(api, orders, 4, partition=1) == {("group", orders + name): it for name, it in states.items()}


def test_share_group_shows_what_it_holds(robustmq, api, token):
    create(api, token)
    configs = {"share.auto.offset.reset": "earliest", "share.heartbeat.interval.ms": "100"}
    entries = [ConfigEntry(*item, incremental_operation=AlterConfigOpType.SET) for item in configs.items()]
    admin, group = AdminClient(settings(robustmq)), ConfigResource("group", token, incremental_configs=entries)
    admin.incremental_alter_configs([group])[group].result(10)
    publish(api, token, "x")
    options = {"group.id": token, "share.acknowledgement.mode": "explicit", "fetch.wait.max.ms": 50}
    with confluent_kafka.ShareConsumer(settings(robustmq) | options) as client:
        client.subscribe([token])
        (message,) = wait_until(lambda: list(client.poll(0.1)), "the share consumer gets the record")
        assert consumers(api, token, 0) == {("share_group", token): "unacked"}
        client.acknowledge(message, confluent_kafka.AcknowledgeType.ACCEPT)
        client.commit_sync(10)
        assert consumers(api, token, 0) == {("share_group", token): "consumed"}


def test_rocketmq_group_is_omitted_if_its_filter_rejects_the_record(robustmq, api, token):
    from rocketmq import FilterExpression

    create(api, token)
    for tag in (b"new", b"paid"):
        produce(robustmq, token, [(None, tag, [("rocketmq-tag", tag)])])
    with rocketmq.simple_consumer(robustmq.address("rocketmq"), token, token, FilterExpression("paid")) as consumer:
        (message,) = rocketmq.receive(consumer)
        assert [consumers(api, token, at) for at in (0, 1)] == [{}, {("rocketmq_group", token): "unacked"}]
        consumer.ack(message)
        await_consumers(api, token, 1, {("rocketmq_group", token): "consumed"})


def test_ctl_searches_and_shows_the_consumers(robustmq, api, orders, tmp_path):
    ctl = Ctl(tmp_path, robustmq)
    found = ctl.json(
        "search", orders, "--header", "region=eu", "--where", "value.total > 5", "--since", "2020-01-01T00:00:00Z"
    )
    assert [item["key"]["text"] for item in found] == ["order-13", "order-23"]
    assert len(ctl.json("search", orders, "total", "--header", "region", "--limit", 12)) == 12
    row = ctl.run("search", orders, "--key", "order-17", "-o", "csv").splitlines()[1]
    assert row.startswith("1,7,") and row.endswith(",,"), "missing ids are empty cells"
    assert api.request("PUT", f"queues/{orders}", {})[0] == 200
    assert api.request("POST", "bindings", {"queue": orders, "filter": orders})[0] < 300
    assert ctl.run("consumed-by", orders, 7, "--partition", 1).split()[4:7] == [orders, "queue", "skipped"]


def measure_round_trips(address, is_ready, is_done, results):
    """Sends a message to itself once per millisecond, and reports the times in milliseconds."""
    times = []
    with nats.RawClient(address) as client:
        client.send("SUB bystander 1\r\n")
        is_ready.set()
        while not is_done.wait(0.001):
            began = time.perf_counter()
            client.send("PUB bystander 1\r\nx\r\n")
            client.message()
            times.append(1000 * (time.perf_counter() - began))
    results.put(sorted(times))


@pytest.mark.performance
def test_key_is_found_among_a_million_records_without_delaying_others(own_server):
    count, api = int(os.environ.get("SEARCH_RECORDS", "1000000")), Api(own_server)
    create(api, "large", partitions=6)
    filler = kafka.batch([(b"key-%d" % number, os.urandom(1024), []) for number in range(500)])
    with kafka.RawClient(own_server.address("kafka")) as wire:
        for number in range(count // 500):
            assert kafka.produce(wire, "large", filler, partition=number % 6).error_code == 0
    produce(own_server, "large", [(b"needle", b"x", [])], partition=5)

    is_ready, is_done, results = multiprocessing.Event(), multiprocessing.Event(), multiprocessing.Queue()
    arguments = (own_server.address("nats"), is_ready, is_done, results)
    multiprocessing.Process(target=measure_round_trips, args=arguments, daemon=True).start()
    assert is_ready.wait(10)
    began = time.perf_counter()
    found = find(api, "large", key={"text": "needle"})
    seconds = time.perf_counter() - began
    is_done.set()
    times = results.get(timeout=10)
    p99 = times[len(times) * 99 // 100]
    print(f"searched {count} records in {seconds:.2f} s; the p99 of {len(times)} round trips is {p99:.2f} ms")
    assert len(found) == 1 and seconds < 5 and p99 < 20


def test_queue_is_searched_in_delivery_order_without_a_delivery(robustmq, api, token, tmp_path):
    def found(*arguments):
        matches = Ctl(tmp_path, robustmq).json("queue", "search", token, "--limit", 9_999, *arguments)
        return [int(match["value"]["text"]) for match in matches]

    with amqp.connect(robustmq.address("amqp")) as connection:
        channel = connection.channel()
        channel.queue_declare(token, durable=True, arguments={"x-max-priority": 5})
        for number in range(3_000):
            properties = pika.BasicProperties(delivery_mode=2 - (number % 7 == 0), priority=5 * (number >= 2_990))
            channel.basic_publish("", token, b"%d" % number, properties)
        wait_until(lambda: api.get(f"queues/{token}")["ready"] == 3_000, "the queue is filled")
        _unacked, requeued = (channel.basic_get(token)[0] for _ in range(2))
        channel.basic_reject(requeued.delivery_tag)
        channel.queue_declare(token, passive=True)

        def counts():
            return {name: it["total"] for name, it in api.get(f"queues/{token}")["message_stats"].items()}

        before = counts()
        assert found() == [*range(2_991, 3_000), *range(2_990)]
        assert found("999") == [2_999, 999, 1_999]
        assert found("--where", "value > 2986 && value < 2992") == [2_991, 2_987, 2_988, 2_989]
        assert [match["redelivered"] for match in api.peek(token, limit=2)["items"]] == [True, False]
        assert counts() == before
