"""Kafka transactions: version 1 through librdkafka, and version 2 (KIP-890) through single requests."""

import random
import time

import confluent_kafka
import pytest
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness import amqp, mqtt, nats
from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import REQUESTS, RawClient, batch, initialize_ids, produce, set_broker_config
from harness.librdkafka import abort, begin, commit, new_topic, read_all, settings, transactional_producer, write
from harness.probes import init_admin
from harness.server import Server
from harness.waiting import TIMEOUT, wait_until

pytestmark = [pytest.mark.on_shards, pytest.mark.on_zones, pytest.mark.on_bucket]

PROTOCOL = "kafka"
INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE, INVALID_TRANSACTION_TIMEOUT = 47, 48, 50
OUT_OF_ORDER_SEQUENCE_NUMBER, UNSTABLE_OFFSET_COMMIT, PRODUCER_FENCED = 45, 88, 90
NOT_LEADER_OR_FOLLOWER, INVALID_RECORD = 6, 87
MAX_TIMESTAMP = -3


def start(server, topic, partitions=1, more=None):
    new_topic(server, topic, partitions)
    return transactional_producer(server, topic, more)


class RawProducer:
    """A producer of version 2, whose transactional id is by default the name of its topic."""

    def __init__(self, server, topic, timeout_ms=60_000, name=None):
        self.server, self.topic, self.name, self.sequence = server, topic, name or topic, 0
        fields = {"producer_id": -1, "producer_epoch": -1, "transaction_timeout_ms": timeout_ms}
        response = self.call("InitProducerId", 5, **fields)
        self.error, self.id, self.epoch = response.error_code, response.producer_id, response.producer_epoch

    def call(self, name, version, **fields):
        with RawClient(self.server.address("kafka")) as wire:
            return wire.call(name, version, transactional_id=self.name, **fields)

    def produce(self, value, version=12):
        data = batch([(b"key", value, [])], "none", self.id, self.epoch, self.sequence, transactional=True)

        def answer_of_leader():
            with RawClient(self.server.address("kafka")) as wire:
                answer = produce(wire, self.topic, data, version, transactional_id=self.name)
            # After a restart, the cluster moves a leader back. Each client repeats its request then.
            return None if answer.error_code == NOT_LEADER_OR_FOLLOWER else answer

        error = wait_until(answer_of_leader, "the partition has a leader").error_code
        self.sequence += error == 0
        return error

    def end(self, committed):
        response = self.call("EndTxn", 5, producer_id=self.id, producer_epoch=self.epoch, committed=committed)
        if response.error_code == 0:
            self.epoch, self.sequence = response.producer_epoch, 0
        return response.error_code


def test_aborted_records_are_hidden_in_all_partitions(server, token):
    client = start(server, token, partitions=2)
    commit(client, token, b"first0", b"first1")
    abort(client, token, b"aborted0", b"aborted1")
    commit(client, token, b"last0", b"last1")
    assert read_all(server, token) == [b"first0", b"last0"]
    assert read_all(server, token, partition=1) == [b"first1", b"last1"]
    assert read_all(server, token, "read_uncommitted") == [b"first0", b"aborted0", b"last0"]


def test_open_transaction_hides_later_records(server, token):
    client = start(server, token)
    begin(client, token, b"open")
    with RawClient(server.address("kafka")) as wire:
        assert produce(wire, token, batch([(None, b"plain", [])])).error_code == 0
    assert read_all(server, token) == []
    assert read_all(server, token, "read_uncommitted") == [b"open", b"plain"]
    client.commit_transaction(TIMEOUT)
    assert read_all(server, token) == [b"open", b"plain"]


def test_new_producer_fences_the_old_one(server, token):
    old = start(server, token)
    begin(old, token, b"fenced")
    new = transactional_producer(server, token)
    with pytest.raises(KafkaException) as raised:
        old.commit_transaction(TIMEOUT)
    assert raised.value.args[0].code() == KafkaError._FENCED
    commit(new, token, b"last")
    assert read_all(server, token) == [b"last"]


def test_offsets_are_committed_with_their_transaction(server, token):
    client = start(server, token)
    reader = confluent_kafka.Consumer(settings(server, {"group.id": token}))
    topics = [REQUESTS["OffsetFetchRequest"].OffsetFetchRequestTopic(name=token, partition_indexes=[0])]
    for offset, end in [(3, client.commit_transaction), (9, client.abort_transaction)]:
        begin(client, token, b"record")
        client.send_offsets_to_transaction(
            [TopicPartition(token, 0, offset)], reader.consumer_group_metadata(), TIMEOUT
        )
        with RawClient(server.address("kafka")) as wire:
            fetched = wire.call("OffsetFetch", 7, group_id=token, topics=topics, require_stable=True)
        assert fetched.topics[0].partitions[0].error_code == UNSTABLE_OFFSET_COMMIT
        end(TIMEOUT)
        assert reader.committed([TopicPartition(token, 0)], TIMEOUT)[0].offset == 3
    reader.close()


def test_each_transaction_of_version_2_has_its_own_epoch(robustmq, token):
    new_topic(robustmq, token)
    client = RawProducer(robustmq, token)
    assert client.produce(b"unregistered", version=11) == INVALID_TXN_STATE
    assert (client.produce(b"first"), client.end(True), client.epoch) == (0, 0, 1)
    client.epoch = 0
    assert client.produce(b"late") == INVALID_PRODUCER_EPOCH
    assert (client.end(False), client.end(True), client.epoch) == (PRODUCER_FENCED, 0, 1), "only a retry succeeds"
    assert (client.produce(b"aborted"), client.end(False), client.epoch) == (0, 0, 2)
    assert read_all(robustmq, token) == [b"first"]


def test_transaction_of_version_2_begins_at_sequence_0(robustmq, token):
    new_topic(robustmq, token)
    client = RawProducer(robustmq, token)
    client.sequence = 5
    assert client.produce(b"after a gap") == OUT_OF_ORDER_SEQUENCE_NUMBER
    client.sequence = 0
    assert (client.produce(b"first"), client.produce(b"second"), client.end(True)) == (0, 0, 0)
    assert read_all(robustmq, token) == [b"first", b"second"]


def test_plain_batch_is_rejected_inside_a_transaction(robustmq, token):
    new_topic(robustmq, token)
    client = RawProducer(robustmq, token)
    assert client.produce(b"transactional") == 0
    with RawClient(robustmq.address("kafka")) as wire:
        data = batch([(None, b"plain", [])], "none", client.id, client.epoch, client.sequence)
        assert produce(wire, token, data).error_code == INVALID_TXN_STATE
    assert read_all(robustmq, token, "read_uncommitted") == [b"transactional"]


@pytest.mark.parametrize("timestamp", [0, MAX_TIMESTAMP])
def test_offset_lookup_by_time_honors_the_isolation_level(robustmq, token, timestamp):
    new_topic(robustmq, token)
    assert RawProducer(robustmq, token).produce(b"open") == 0
    topic = REQUESTS["ListOffsetsRequest"].ListOffsetsTopic
    partition = topic.ListOffsetsPartition(partition_index=0, current_leader_epoch=-1, timestamp=timestamp)
    fields = {"replica_id": -1, "topics": [topic(name=token, partitions=[partition])]}
    with RawClient(robustmq.address("kafka")) as wire:
        responses = [wire.call("ListOffsets", 7, isolation_level=level, **fields) for level in (0, 1)]
    assert [response.topics[0].partitions[0].offset for response in responses] == [0, -1]


def test_record_deletion_stops_at_an_open_transaction(robustmq, token):
    client = start(robustmq, token)
    write(robustmq, token, b"deleted")
    begin(client, token, b"open")
    admin = AdminClient(settings(robustmq))
    (deleted,) = admin.delete_records([TopicPartition(token, 0, 2)]).values()
    assert deleted.result(TIMEOUT).low_watermark == 1
    client.commit_transaction(TIMEOUT)
    assert read_all(robustmq, token) == [b"open"]


def test_transaction_is_aborted_after_its_timeout(robustmq, token):
    new_topic(robustmq, token)
    assert RawProducer(robustmq, token, timeout_ms=900_001).error == INVALID_TRANSACTION_TIMEOUT
    client = RawProducer(robustmq, token, timeout_ms=200)
    assert client.produce(b"too slow") == 0
    with RawClient(robustmq.address("kafka")) as wire:
        produce(wire, token, batch([(None, b"plain", [])]))
    assert wait_until(lambda: read_all(robustmq, token), "the transaction has timed out") == [b"plain"]
    assert client.end(True) == PRODUCER_FENCED
    assert token in next(line for line in robustmq.log().splitlines() if "exceeded its timeout" in line)


def test_compaction_keeps_the_last_committed_value(robustmq, token):
    configs = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
    admin = AdminClient(settings(robustmq))
    admin.create_topics([NewTopic(token, 1, config=configs)])[token].result(TIMEOUT)
    client = RawProducer(robustmq, token)
    for value, committed in [(b"old", True), (b"kept", True), (b"aborted", False)]:
        assert (client.produce(value), client.end(committed)) == (0, 0)
    assert client.produce(b"open") == 0
    wait_until(lambda: read_all(robustmq, token, "read_uncommitted") == [b"kept", b"open"], "compaction has run")
    assert client.end(False) == 0
    assert read_all(robustmq, token) == [b"kept"]


def test_other_protocols_get_only_committed_records(robustmq, token):
    client = start(robustmq, token)
    connection = amqp.connect(robustmq.address("amqp"))
    channel = connection.channel()
    channel.queue_declare(token, durable=True)
    channel.queue_bind(token, "amq.topic", token)
    with (
        mqtt.Client(robustmq.address("mqtt")) as live,
        mqtt.Client(robustmq.address("mqtt"), client_id=token, clean=False, expiry=600) as durable,
        nats.RawClient(robustmq.address("nats")) as core,
    ):
        live.subscribe(token, 0)
        durable.subscribe(token, 1)
        core.send(f"SUB {token} 1\r\n").ping()
        abort(client, token, b"aborted")
        commit(client, token, b"first")
        abort(client, token, b"aborted")
        commit(client, token, b"last")
        expected = [b"first", b"last"]
        assert [message.payload for message in live.take(2)] == expected
        assert [message.payload for message in durable.take(2)] == expected
        assert [core.message()[4] for _ in expected] == expected
    assert [body for *_, body in amqp.Consumer(channel, token, auto_ack=True).take(2)] == expected
    connection.close()

    async def jetstream(connection):
        subscription = await connection.jetstream().pull_subscribe_bind(
            stream=token, consumer=(await connection.jetstream().add_consumer(token, durable_name="reader")).name
        )
        assert [message.data for message in await subscription.fetch(2, TIMEOUT)] == expected
        assert (await subscription.consumer_info()).num_pending == 0

    nats.with_nats(robustmq.address("nats"), jetstream)


@pytest.mark.parametrize("restart", ["kill", "stop"])
def test_open_transactions_survive_a_restart(own_server, token, restart):
    """One transaction is committed after the restart, and one is aborted by the next producer."""
    other = token + "-other"
    old = start(own_server, other)
    commit(old, other, b"committed")
    abort(old, other, b"aborted")
    begin(old, other, b"open")
    new_topic(own_server, token)
    with mqtt.Client(own_server.address("mqtt"), client_id=token, clean=False, expiry=600) as durable:
        durable.subscribe(token, 1)
    client = RawProducer(own_server, token)
    assert [client.produce(b"aborted"), client.end(False), client.produce(b"before")] == [0, 0, 0]
    # This write is durable, and so is everything before it.
    new_topic(own_server, token + "-sync")
    if restart == "kill":
        own_server.kill_and_restart()
    else:
        own_server.stop()
        own_server.start()

    assert (read_all(own_server, token), read_all(own_server, other)) == ([], [b"committed"])
    assert [client.produce(b"after"), client.end(True)] == [0, 0]
    assert read_all(own_server, token) == [b"before", b"after"]
    with mqtt.Client(own_server.address("mqtt"), client_id=token, clean=False, expiry=600) as durable:
        assert [message.payload for message in durable.take(2)] == [b"before", b"after"]
    commit(transactional_producer(own_server, other), other, b"last")
    assert read_all(own_server, other) == [b"committed", b"last"]


def test_interleaved_transactions_reach_sessions_and_queues_once_despite_crashes(own_server, token):
    new_topic(own_server, token)
    with amqp.connect(own_server.address("amqp")) as connection:
        connection.channel().queue_declare(token, durable=True)
        connection.channel().queue_bind(token, "amq.topic", token)
    with mqtt.Client(own_server.address("mqtt"), client_id=token, clean=False, expiry=600) as durable:
        durable.subscribe(token, 1)
    written = {RawProducer(own_server, token, name=f"{token}-{number}"): [] for number in range(3)}
    choices, committed = random.Random(1), []
    for step in range(150):
        client = choices.choice(list(written))
        if not written[client] or choices.random() < 0.6:
            written[client].append(b"%03d" % step)
            assert client.produce(written[client][-1]) == 0
        else:
            commits = choices.random() < 0.6
            assert client.end(commits) == 0
            committed += written[client] if commits else []
            written[client] = []
        if step % 50 == 49:
            own_server.kill_and_restart()
    assert [client.end(False) for client in written] == [0, 0, 0]
    last = RawProducer(own_server, token)
    assert (last.produce(b"last"), last.end(True)) == (0, 0)

    expected = [*sorted(committed), b"last"]
    assert read_all(own_server, token) == expected
    with mqtt.Client(own_server.address("mqtt"), client_id=token, clean=False, expiry=600) as durable:
        assert [message.payload for message in durable.take(len(expected))] == expected
    with amqp.connect(own_server.address("amqp")) as connection:
        consumer = amqp.Consumer(connection.channel(), token, auto_ack=True)
        assert [body for *_, body in consumer.take(len(expected))] == expected


def producers_of(server, topic):
    """Returns the producers that the first partition of a topic knows, by id."""
    topics = [REQUESTS["DescribeProducersRequest"].TopicRequest(name=topic, partition_indexes=[0])]
    with RawClient(server.address("kafka")) as wire:
        (partition,) = wire.call("DescribeProducers", 0, topics=topics).topics[0].partitions
    assert partition.error_code == 0
    return {producer.producer_id: producer for producer in partition.active_producers}


def test_idle_producer_expires_unless_its_transaction_is_open(own_server, token):
    def send(sequence):
        with RawClient(own_server.address("kafka")) as wire:
            return produce(wire, token, batch([(None, b"plain", [])], "none", 7, 0, sequence)).error_code

    new_topic(own_server, token)
    client = RawProducer(own_server, token)
    assert (client.produce(b"open"), send(0), send(5)) == (0, 0, OUT_OF_ORDER_SEQUENCE_NUMBER)
    assert set_broker_config(own_server, "producer.id.expiration.ms", "1") == 0
    wait_until(lambda: producers_of(own_server, token).keys() == {client.id}, "the idle producer has expired")
    assert (send(5), client.end(True)) == (0, 0)

    own_server.kill_and_restart()
    wait_until(lambda: not producers_of(own_server, token), "both producers have expired")
    assert read_all(own_server, token) == [b"open", b"plain", b"plain"]


def test_operator_lists_and_aborts_a_transaction(robustmq, token, tmp_path):
    new_topic(robustmq, token)
    client, ctl = RawProducer(robustmq, token), Ctl(tmp_path, robustmq)
    assert client.produce(b"stuck") == 0
    assert "Ongoing" in next(line for line in ctl.run("transaction", "list").splitlines() if token in line)
    assert ctl.json("transaction", "show", token)["partitions"] == [{"stream": token, "partition": 0}]
    producer = producers_of(robustmq, token)[client.id]
    assert producer.current_txn_start_offset == 0
    assert abs(producer.last_timestamp / 1000 - time.time()) < 600
    with RawClient(robustmq.address("kafka")) as wire:
        listed = wire.call("ListTransactions", 0, state_filters=["Ongoing"], producer_id_filters=[client.id])
        assert [state.transactional_id for state in listed.transaction_states] == [token]

    ctl.run("transaction", "abort", token, "--yes")
    assert client.end(True) == PRODUCER_FENCED
    assert Api(robustmq).get(f"transactions/{token}")["state"] == "CompleteAbort"
    assert Api(robustmq).request("POST", f"transactions/{token}/abort")[0] == 409
    assert Api(robustmq).request("GET", "transactions/unknown")[0] == 404
    assert "robust_broker_transactions_aborted_total 0" not in robustmq.http("/metrics")[1]


def test_abort_marker_of_kafkas_tool_ends_the_transaction(robustmq, token):
    new_topic(robustmq, token)
    client, kind = RawProducer(robustmq, token), REQUESTS["WriteTxnMarkersRequest"].WritableTxnMarker
    assert client.produce(b"stuck") == 0
    topics = [kind.WritableTxnMarkerTopic(name=token, partition_indexes=[0])]
    fields = {"producer_id": client.id, "producer_epoch": client.epoch, "topics": topics, "coordinator_epoch": 0}
    with RawClient(robustmq.address("kafka")) as wire:
        for commits, error in [(True, INVALID_TXN_STATE), (False, 0)]:
            response = wire.call("WriteTxnMarkers", 1, markers=[kind(transaction_result=commits, **fields)])
            assert response.markers[0].topics[0].partitions[0].error_code == error
    assert Api(robustmq).get(f"transactions/{token}")["state"] == "CompleteAbort"


def test_transactional_ids_need_a_grant(tmp_path):
    password = init_admin(tmp_path)
    server = Server(tmp_path)
    try:
        admin = Api(server, "admin", password)
        grants = ["allow publish,create,describe stream **", "allow publish transactional_id own"]
        assert admin.request("PUT", "users/ada", {"grants": grants})[0] < 300
        assert admin.request("PUT", "users/ada/password", {"password": "a long password"})[0] < 300
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
        login |= {"sasl.username": "ada", "sasl.password": "a long password"}
        commit(transactional_producer(server, "own", login), "own", b"allowed")
        with pytest.raises(KafkaException) as raised:
            transactional_producer(server, "foreign", login)
        assert raised.value.args[0].code() == KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        ada = Api(server, "ada", "a long password")
        requests = [("GET", "transactions/own"), ("GET", "transactions"), ("POST", "transactions/foreign/abort")]
        assert [ada.request(*request)[0] for request in requests] == [200, 403, 403]
        assert admin.request("PUT", "users/bob", {"grants": ["allow describe transactional_id **"]})[0] < 300
        assert admin.request("PUT", "users/bob/password", {"password": "a long password"})[0] < 300
        begin(held := transactional_producer(server, "own", login), "own", b"open")
        assert ada.get("transactions/own")["partitions"] == [{"stream": "own", "partition": 0}]
        assert not Api(server, "bob", "a long password").get("transactions/own").get("partitions")
        held.abort_transaction(TIMEOUT)
    finally:
        server.close()


def test_batch_of_an_aborted_transaction_is_not_taken_for_a_duplicate(robustmq, token):
    """In version 1, the epoch stays the same, and a client can reuse the sequence numbers of a purged batch."""
    new_topic(robustmq, token)
    client = RawProducer(robustmq, token)
    topic = REQUESTS["AddPartitionsToTxnRequest"].AddPartitionsToTxnTopic(name=token, partitions=[0])
    fields = {"transactional_id": token, "producer_id": client.id, "producer_epoch": client.epoch, "topics": [topic]}

    def produce_first_batch():
        with RawClient(robustmq.address("kafka")) as wire:
            wire.call("AddPartitionsToTxn", 3, **{f"v3_and_below_{name}": value for name, value in fields.items()})
        client.sequence = 0
        return client.produce(b"record", version=9)

    assert produce_first_batch() == 0 and produce_first_batch() == 0
    assert client.call("EndTxn", 3, producer_id=client.id, producer_epoch=client.epoch, committed=False).error_code == 0
    assert produce_first_batch() == OUT_OF_ORDER_SEQUENCE_NUMBER


@pytest.mark.parametrize("limit", [["--max-records", "1"], ["--max-bytes", "4KiB", "--discard", "new"]])
def test_stream_whose_records_a_marker_would_displace_rejects_transactions(robustmq, token, tmp_path, limit):
    Ctl(tmp_path, robustmq).run("stream", "create", token, *limit)
    with RawClient(robustmq.address("kafka")) as wire:
        assert produce(wire, token, batch([(None, b"plain", [])])).error_code == 0
    client = RawProducer(robustmq, token)
    assert client.produce(b"rejected") == INVALID_RECORD
    client.end(False)
    assert read_all(robustmq, token) == [b"plain"]


def test_batch_with_too_many_queue_references_is_released_in_steps(configured, token):
    """The queues are bound after the batch was accepted. It needs 20,500 references, and a step has 20,000."""
    own_server = configured("[limits]\nmax_queue_references = 20000\n")
    new_topic(own_server, token)
    client, values = RawProducer(own_server, token), [b"%d" % number for number in range(410)]
    data = batch([(None, value, []) for value in values], "none", client.id, client.epoch, 0, transactional=True)
    with RawClient(own_server.address("kafka")) as wire:
        assert produce(wire, token, data, 12, transactional_id=token).error_code == 0
    with amqp.connect(own_server.address("amqp")) as connection:
        channel, queues = connection.channel(), [f"{token}-{number}" for number in range(50)]
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.topic", token)
        assert client.end(True) == 0

        def counts():
            return {channel.queue_declare(queue, passive=True).method.message_count for queue in queues}

        wait_until(lambda: counts() == {len(values)}, "every queue has every record", seconds=60)
    own_server.kill_and_restart()
    with amqp.connect(own_server.address("amqp")) as connection:
        consumer = amqp.Consumer(connection.channel(), queues[-1], auto_ack=True)
        assert [body for *_, body in consumer.take(len(values))] == values


def test_queue_gets_the_withheld_records_that_precede_its_unbinding(robustmq, token):
    new_topic(robustmq, token)
    older, newer = (transactional_producer(robustmq, token, {"transactional.id": token + id}) for id in "ab")
    with amqp.connect(robustmq.address("amqp")) as connection:
        channel = connection.channel()
        for queue in (token, f"{token}-bound"):
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.topic", token)
        begin(older, token, b"aborted")
        commit(newer, token, b"before")
        channel.queue_unbind(token, "amq.topic", token)
        commit(newer, token, b"after")
        older.abort_transaction(TIMEOUT)
        assert [body for *_, body in amqp.Consumer(channel, f"{token}-bound").take(2)] == [b"before", b"after"]
        assert list(iter(lambda: channel.basic_get(token, auto_ack=True)[2], None)) == [b"before"]


@pytest.mark.parametrize("removal", ["unbind", "delete the exchange"])
def test_unbound_queue_gets_its_withheld_records_after_a_restart(own_server, token, removal):
    new_topic(own_server, token)
    older, newer = (RawProducer(own_server, token, name=token + id) for id in "ab")
    with amqp.connect(own_server.address("amqp")) as connection:
        channel = connection.channel()
        channel.queue_declare(token, durable=True)
        channel.exchange_declare(token, "fanout", durable=True)
        channel.exchange_bind(token, "amq.topic", token)
        channel.queue_bind(token, token)
        assert (older.produce(b"open"), newer.produce(b"before"), newer.end(True)) == (0, 0, 0)
        channel.queue_unbind(token, token) if removal == "unbind" else channel.exchange_delete(token)
    own_server.kill_and_restart()
    assert (newer.produce(b"after"), newer.end(True), older.end(False)) == (0, 0, 0)
    with amqp.connect(own_server.address("amqp")) as connection:
        channel = connection.channel()
        consumer = amqp.Consumer(channel, token, auto_ack=True)
        assert [body for *_, body in consumer.take(1)] == [b"before"]
        channel.basic_publish("", token, b"last")
        assert [body for *_, body in consumer.take(1)] == [b"last"]


def test_queue_gets_the_records_that_were_acknowledged_just_before_its_unbinding(robustmq, token):
    new_topic(robustmq, token)
    with amqp.connect(robustmq.address("amqp")) as connection, RawClient(robustmq.address("kafka")) as wire:
        channel = connection.channel()
        channel.queue_declare(token, durable=True)
        for _ in range(20):
            channel.queue_bind(token, "amq.topic", token)
            assert produce(wire, token, batch([(None, b"x", [])] * 50)).error_code == 0
            channel.queue_unbind(token, "amq.topic", token)
        assert len(amqp.Consumer(channel, token, auto_ack=True).take(1_000)) == 1_000


def test_deleting_a_topic_with_withheld_records_is_logged(robustmq, token, tmp_path):
    new_topic(robustmq, token)
    assert RawProducer(robustmq, token).produce(b"open") == 0
    Ctl(tmp_path, robustmq).run("stream", "delete", token, "--yes")
    wait_until(
        lambda: any("deleted during a transaction" in line and token in line for line in robustmq.log().splitlines()),
        "the server logs the records that were not released",
    )


def test_archived_ids_fence_recover_and_expire(own_server, token):
    new_topic(own_server, token)
    fenced, retrying, crashing, expiring = (RawProducer(own_server, token, name=f"a{at}") for at in range(4))
    assert (retrying.produce(b"committed"), retrying.end(True)) == (0, 0)
    ongoing = RawProducer(own_server, token, name="b")
    assert ongoing.produce(b"ongoing") == 0
    # After a restart no id counts as recently used, and the archive begins with the first one.
    own_server.kill_and_restart()
    initialize_ids(own_server.address("kafka"), (f"job-{number}" for number in range(6_000)))

    def first_listed():
        return Api(own_server).get("transactions?limit=1")["items"][0]["id"]

    wait_until(lambda: first_listed() == "b", "the idle ids have left the memory")
    assert crashing.produce(b"before the crash") == 0
    own_server.kill_and_restart()

    assert ongoing.end(True) == 0
    assert (crashing.produce(b"after the crash"), crashing.end(True)) == (0, 0)
    retrying.epoch -= 1
    assert retrying.end(True) == 0, "a restored job repeats its last commit"
    successor = RawProducer(own_server, token, name=fenced.name)
    assert (successor.id, successor.epoch) == (fenced.id, fenced.epoch + 1)
    assert fenced.produce(b"fenced") == INVALID_PRODUCER_EPOCH
    assert read_all(own_server, token) == [b"committed", b"ongoing", b"before the crash", b"after the crash"]

    assert set_broker_config(own_server, "transactional.id.expiration.ms", "1") == 0
    assert RawProducer(own_server, token, name=expiring.name).id != expiring.id
