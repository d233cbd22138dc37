"""The current build opens the data directories of each release, finds all their state, and adds to it.

state.py describes the content of the archives. The tests of one archive share its servers. While there are no archives,
the current build writes them first.
"""

import contextlib
import json

import pika
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource

import archive
import state
from deployment import COPIES, PASSWORD, TOPOLOGIES, Deployment
from harness import amqp, amqp10, kafka, librdkafka, nats, tasks
from harness.agents import AgentClient
from harness.api import Api
from harness.mq9 import Mq9Client, payloads
from harness.rocketmq import RemotingClient
from harness.tasks import send
from harness.waiting import TIMEOUT, wait_until
from operations import PERSISTENT, commit_offset, fetch_offset
from state import DAY, HOUR, PARTITIONS, mqtt_client
from write_fixtures import find_fixture


@pytest.fixture(scope="module", params=archive.names(*TOPOLOGIES))
def opened(request, tmp_path_factory):
    topology = request.param.rpartition("-")[2]
    packed = find_fixture(request.param, tmp_path_factory.mktemp("archive"))
    with contextlib.closing(Deployment(tmp_path_factory.mktemp(topology), topology)) as deployment:
        deployment.unpack(packed)
        deployment.resume(2 * HOUR)
        yield deployment


@pytest.fixture
def deployment(opened):
    yield opened
    # pytest shows this output only if the test has failed.
    print(opened.cluster.log())


@pytest.fixture(params=COPIES)
def copy(request):
    return request.param


def bodies(messages):
    return [message.payload.decode() for message in messages]


def test_storage_reports_no_damage(deployment):
    assert deployment.admin().all("storage/damage") == []


def test_runtime_setting_still_applies(deployment):
    with nats.RawClient(deployment.address("nats")) as client:
        assert client.info["max_payload"] == 2 << 20


def test_user_keeps_its_password_token_role_and_quota(deployment, copy):
    user, admin = f"{copy}-user", deployment.admin()
    for api in (Api(deployment.node, user, PASSWORD), Api(deployment.node, token=deployment.notes[copy]["token"])):
        caller = api.get("whoami")
        assert (caller["user"], caller["roles"]) == (user, [f"{copy}-viewers"])
    assert Api(deployment.node, user, "another password").request("GET", "whoami")[0] == 401
    assert sorted(admin.get(f"users/{user}")["grants"]) == sorted(state.GRANTS)
    assert admin.get(f"roles/{copy}-viewers")["grants"] == state.ROLE_GRANTS
    assert admin.get(f"quotas/user:{user}")["limits"]["connections"] == 17


def test_banned_user_is_rejected_until_the_ban_is_lifted(deployment, copy):
    banned = Api(deployment.node, f"{copy}-banned", PASSWORD)
    assert banned.request("GET", "whoami")[0] in (401, 403)
    state.change(deployment.admin(), "DELETE", f"bans/user:{copy}-banned")
    assert banned.get("whoami")["user"] == f"{copy}-banned"


def test_audit_log_keeps_its_events(deployment, copy):
    assert any(f"{copy}-viewers" in event["action"] for event in deployment.admin().all("audit"))


def test_tenant_keeps_its_home_usage_and_session(deployment, copy):
    (tenant,) = [tenant for tenant in deployment.admin().all("tenants") if tenant["name"] == copy]
    assert bool(tenant.get("home_shard")) == deployment.is_cluster
    assert sum(day["messages_in"] for day in deployment.admin().all(f"usage/daily?match={copy}")) == 1
    with mqtt_client(deployment, "device", f"{copy}-member") as device:
        device.publish("plant/2", "new", 1)
        assert bodies(device.take(2)) == [copy, "new"]


def test_mqtt_session_keeps_its_subscription_and_backlog(deployment, copy):
    with mqtt_client(deployment, f"{copy}-device") as device:
        assert device.flags.session_present
        backlog = [(message.payload, message.qos) for message in device.take(2)]
        assert backlog == [(b"at least once", 1), (b"exactly once", 2)]
        device.publish(f"{copy}/commands/3", "new", 1)
        assert device.next().payload == b"new"


def test_mqtt_queue_keeps_its_message(deployment, copy):
    with mqtt_client(deployment) as client:
        client.publish(f"{copy}/work", "new", 1)
        client.subscribe(f"$queue/{copy}/work", 1)
        assert bodies(client.take(2)) == ["task", "new"]


def test_retained_message_keeps_its_properties(deployment, copy):
    with mqtt_client(deployment) as client:
        client.subscribe(f"{copy}/state/#", 1)
        kept = client.next()
        assert (kept.topic, kept.payload, kept.retain) == (f"{copy}/state/kept", b"on", True)
        assert (kept.properties.ContentType, kept.properties.UserProperty) == ("text/plain", [("unit", "none")])
        client.publish(f"{copy}/state/new", "new", 1)
        assert client.next().payload == b"new", "the cleared message stays cleared"


def test_amqp_queue_keeps_its_messages_bindings_and_arguments(deployment, copy):
    with state.amqp_connection(deployment) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish(f"{copy}-front", "job.new", b"new", PERSISTENT, mandatory=True)
        with pytest.raises(pika.exceptions.UnroutableError):
            channel.basic_publish(f"{copy}-front", "other", b"unroutable", PERSISTENT, mandatory=True)
        jobs = amqp.Consumer(channel, f"{copy}-jobs").take(3)
        assert [body for _, _, body in jobs] == [b"second", b"third", b"new"]
        method, properties, _ = jobs[0]
        assert (method.routing_key, properties.message_id, properties.headers["number"]) == ("job.new", "m1", 1)
        channel.basic_reject(method.delivery_tag, requeue=False)
        assert amqp.Consumer(channel, f"{copy}-dead").next()[2] == b"second"


def test_policy_keeps_its_definition(deployment, copy):
    policy = deployment.admin().get(f"policies/user/{copy}")
    assert (policy["pattern"], policy["definition"]) == (f"^{copy}-jobs$", {"max-length": 1000})


def test_kafka_topic_keeps_its_records_and_configuration(deployment, copy):
    topic = f"{copy}-events"
    for partition in range(PARTITIONS):
        with kafka.RawClient(deployment.address("kafka")) as wire:
            data = kafka.batch([(None, b"new", [])], timestamp=deployment.now_ms())
            assert kafka.produce(wire, topic, data, partition=partition).base_offset == len(kafka.CODECS)
        stored = [f"{codec} {partition}".encode() for codec in kafka.CODECS]
        assert librdkafka.read_all(deployment, topic, partition=partition) == [*stored, b"new"]
    admin = AdminClient(librdkafka.settings(deployment))
    (configs,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    assert configs.result(TIMEOUT)["retention.ms"].value == str(90 * DAY * 1000)


def test_kafka_group_keeps_its_offset(deployment, copy):
    group, topic = f"{copy}-readers", f"{copy}-events"
    with kafka.RawClient(deployment.address("kafka")) as wire:
        assert fetch_offset(wire, group, topic) == 2
        commit_offset(wire, group, topic, 3)
        assert fetch_offset(wire, group, topic) == 3


def test_idempotent_producer_keeps_its_sequence(deployment, copy):
    topic, producer_id = f"{copy}-numbers", deployment.notes[copy]["producer_id"]
    with kafka.RawClient(deployment.address("kafka")) as wire:
        for sequence in (0, 1):
            response = kafka.produce(wire, topic, state.idempotent_batch(deployment, producer_id, sequence))
            assert (response.error_code, response.base_offset) == (0, sequence)


def test_transactions_keep_their_outcomes(deployment, copy):
    topic = f"{copy}-payments"
    if deployment.is_cluster:
        assert state.shards_of(deployment.admin(), topic) == deployment.notes[copy]["shards"][topic]
    with kafka.RawClient(deployment.address("kafka")) as wire:
        assert fetch_offset(wire, topic, topic) == 1
    producer = librdkafka.transactional_producer(deployment, topic)
    producer.begin_transaction()
    for partition in range(PARTITIONS):
        # The real time is in the server's future, and the server rejects such timestamps.
        producer.produce(topic, b"new", partition=partition, timestamp=deployment.now_ms())
    producer.commit_transaction(TIMEOUT)
    for partition in range(PARTITIONS):
        assert librdkafka.read_all(deployment, topic, partition=partition) == [b"committed", b"new"]
    assert librdkafka.read_all(deployment, topic, "read_uncommitted") == [b"aborted", b"committed", b"new"]


def test_jetstream_keeps_messages_message_ids_and_consumer(deployment, copy):
    async def scenario(connection):
        streams, name = connection.jetstream(timeout=TIMEOUT), f"{copy}-orders"
        repeated = await streams.publish(f"{name}.new", b"again", headers={"Nats-Msg-Id": "waiting"})
        assert (repeated.duplicate, repeated.seq) == (True, 3)
        assert (await streams.publish(f"{name}.new", b"new")).seq == 4
        assert (await streams.get_msg(name, 1)).data == b"acknowledged"
        consumer = await streams.pull_subscribe_bind("billing", name)
        assert [(await consumer.fetch(1, TIMEOUT))[0].data for _ in range(2)] == [b"waiting", b"new"]

    nats.with_nats(deployment.address("nats"), scenario)


def test_key_value_bucket_keeps_its_history(deployment, copy):
    async def scenario(connection):
        bucket = await connection.jetstream(timeout=TIMEOUT).key_value(f"{copy}-settings")
        await bucket.update("mode", b"new", last=2)
        assert [entry.value for entry in await bucket.history("mode")] == [b"slow", b"fast", b"new"]
        assert await bucket.keys() == ["mode"]

    nats.with_nats(deployment.address("nats"), scenario)


def test_object_store_keeps_its_object(deployment, copy):
    async def scenario(connection):
        store = await connection.jetstream(timeout=TIMEOUT).object_store(f"{copy}-files")
        await store.put("new", b"new")
        assert [(await store.get(name)).data for name in ("firmware", "new")] == [state.OBJECT, b"new"]

    nats.with_nats(deployment.address("nats"), scenario)


def test_rocketmq_keeps_access_key_group_offset_and_messages(deployment, copy):
    name = f"{copy}-rocket"
    with RemotingClient(deployment.address("rocketmq_remoting"), *deployment.notes[copy]["access_key"]) as client:
        assert client.call(state.QUERY_OFFSET, consumerGroup=name, topic=name, queueId=0) == {"offset": "1"}
        assert client.send(name, b"new", {"TAGS": "open"})["code"] == 0
        messages = [(body, properties["TAGS"]) for body, properties in client.pull(name, name, 1)[1]]
    assert messages == [(b"waiting", "paid"), (b"new", "open")]
    assert deployment.admin().get(f"rocketmq/groups/{name}")["max_retries"] == 5


def test_mailbox_keeps_its_messages_and_acknowledgements(deployment, copy):
    address = f"{copy}.planner"
    with Mq9Client(deployment) as first, Mq9Client(deployment) as second:
        first.send(address, b"new")
        assert payloads(first.fetch(address, "readers", limit=2)) == [b"urgent", b"normal"]
        [message] = second.fetch(address, "readers")
        assert payloads([message]) == [b"new"]
        second.ack(address, "readers", message["msg_id"])
        assert payloads(first.fetch(address, "readers")) == [b"urgent", b"normal"]


def test_agent_keeps_its_results_and_continues_its_tasks(deployment, copy):
    ids = deployment.notes[copy]["agent_tasks"]
    with AgentClient(deployment) as client:
        for number in (1, 2):
            assert client.answer(f"agent.{copy}", output=number)["input"] == number
        tasks = client.ok("API.TASK.LIST", {"agent": copy, "details": True})["tasks"]
    assert {task["task_id"]: task["output"] for task in tasks} == dict(zip(ids, range(3), strict=True))


def test_schema_keeps_its_id_and_gets_a_new_version(deployment, copy):
    registry, subject = state.schema_registry(deployment), f"{copy}-value"
    stored = registry.get_latest_version(subject)
    assert stored.schema_id == deployment.notes[copy]["schema_id"]
    assert json.loads(stored.schema.schema_str) == json.loads(state.avro_schema(copy).schema_str)
    added = registry.register_schema(
        subject, state.avro_schema(copy, {"name": "note", "type": "string", "default": ""})
    )
    assert added not in [deployment.notes[other]["schema_id"] for other in COPIES]
    assert registry.get_versions(subject) == [1, 2]


def test_pipeline_continues_from_its_checkpoint(deployment, copy):
    send(deployment, [(f"{copy}-in/a", "new")])
    assert state.pipeline_output(deployment, copy, "new") == ["first", "second", "new"]


def test_amqp10_message_keeps_its_types(deployment, copy):
    with state.amqp10_connection(deployment) as connection:
        (message,) = amqp10.take(amqp10.receiver(connection, f"{copy}-typed"))
    assert {name: getattr(message, name) for name in state.AMQP10_FIELDS} == state.AMQP10_FIELDS


def test_amqp10_delayed_message_reaches_its_queue(deployment, copy):
    with state.amqp10_connection(deployment) as connection:
        assert amqp10.take(amqp10.receiver(connection, f"{copy}-later"))[0].body == "after an hour"


def test_durable_subscription_keeps_its_binding_and_backlog(deployment, copy):
    with state.amqp10_connection(deployment) as connection:
        amqp10.send(amqp10.sender(connection, f"/topic/{copy}.news"), "new")
        messages = amqp10.take(state.durable_subscription(connection, copy), 2)
    assert [message.body for message in messages] == ["kept", "new"]


def test_copied_topic_keeps_its_offsets_and_waits_for_its_promotion(deployment, copy):
    admin, topic = deployment.admin(), f"{copy}-copied"
    data = kafka.batch([(None, b"new", [])], timestamp=deployment.now_ms())
    with kafka.RawClient(deployment.address("kafka")) as wire:
        assert "promote" in kafka.produce(wire, topic, data).error_message
        state.change(admin, "POST", f"connectors/{topic}/promote", {"force": True})
        assert kafka.produce(wire, topic, data).error_code == 0
    found = {record["offset"]: record["value"]["text"] for record in tasks.records(admin, topic)}
    assert found == {0: "first", 4: "second", 6: "new"}


def test_conversation_keeps_its_order_large_value_and_saved_step(deployment, copy):
    mailbox, chunk = f"agent.{copy}-writer", deployment.notes[copy]["chunk"]
    with AgentClient(deployment) as client:
        task = client.take(mailbox)
        assert task["input"] == f"$mq9.text.{chunk}$"
        assert client.ok(f"API.CHUNK.GET.{chunk}", {"reply_to": task["reply_to"]})["data"] == state.CHUNK
        assert client.ok(task["reply_to"], {"step": "outline"})["result"] == ["a", "b"]
        client.ok(task["reply_to"], {"output": "done"})
        assert client.take(mailbox)["input"] == "second"


def test_workflow_run_continues_with_its_answer(deployment, copy):
    run_id = deployment.notes[copy]["run_id"]
    with AgentClient(deployment) as client:
        client.ok(f"API.RUN.INPUT.{run_id}", {"step": "approval", "input": "yes"})
        run = client.ok(f"API.RUN.STATUS.{run_id}", {"wait_ms": 5000, "details": True})
    assert (run["state"], run["input"], run["output"]) == ("completed", "a draft", "yes")


def test_rule_keeps_its_pause_and_its_last_value(deployment, copy):
    admin, name = deployment.admin(), f"{copy}-changes"
    wait_until(lambda: admin.get(f"pipelines/{name}")["state"] == "paused", "the rule is loaded", interval=0.1)
    send(deployment, [(f"{copy}-readings/a", "on"), (f"{copy}-readings/a", "off")])
    state.change(admin, "POST", f"pipelines/{name}/resume")
    wait_until(lambda: "off" in tasks.payloads(admin, name), "the rule has a new result", interval=0.1)
    assert tasks.payloads(admin, name) == ["on", "off"]


def test_site_group_keeps_its_settings(deployment, copy):
    (group,) = [group for group in deployment.admin().all("site-groups") if group["name"] == copy]
    assert (group["settings"], group["sites"]) == (state.SITE_SETTINGS, [f"{copy}-*"])


def test_user_keeps_its_generated_secret(deployment, copy):
    user = f"{copy}-sensor"
    assert Api(deployment.node, user, deployment.notes[copy]["secret"]).get("whoami")["user"] == user


def test_delayed_publishes_arrive_when_they_are_due(deployment):
    def receive(copy, due):
        with mqtt_client(deployment, f"{copy}-timer") as timer:
            assert timer.next().payload == due
            timer.publish(f"{copy}/reminders", "marker", 1)
            assert timer.next().payload == b"marker"

    for copy in COPIES:
        receive(copy, b"after an hour")
    deployment.restart(downtime_seconds=DAY)
    for copy in COPIES:
        receive(copy, b"after a day")


def test_old_and_new_records_survive_a_flush_and_a_restart(deployment):
    state.write_bulk(deployment, state.BULK_RECORDS)
    deployment.restart()
    expected = [state.bulk_value(number) for number in range(2 * state.BULK_RECORDS)]
    for topic, partition in state.BULK_PARTITIONS:
        is_complete = librdkafka.read_all(deployment, topic, partition=partition) == expected
        assert is_complete, f"partition {partition} of {topic} differs"
