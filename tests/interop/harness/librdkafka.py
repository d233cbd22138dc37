"""Producers, consumers and settings of confluent-kafka, for the tests of transactions and groups."""

import confluent_kafka
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions

from .kafka import RawClient, batch, create_topic, has_leaders, produce
from .waiting import TIMEOUT, wait_until
from .zones import ZoneReader

# The defaults would add up to a second to each step of a test.
FAST = {"reconnect.backoff.ms": 20, "reconnect.backoff.max.ms": 200, "retry.backoff.ms": 20, "log_level": 0}


def settings(server, more=None):
    return {"bootstrap.servers": "{}:{}".format(*server.address("kafka"))} | FAST | (more or {})


def new_topic(server, topic, partitions=1):
    with RawClient(server.address("kafka")) as wire:
        create_topic(wire, topic, partitions)


def add_partitions(server, topic, total):
    admin = AdminClient(settings(server))
    admin.create_partitions([NewPartitions(topic, total)])[topic].result(TIMEOUT)
    with RawClient(server.address("kafka")) as wire:
        wait_until(lambda: has_leaders(wire, topic, total), "the added partitions have leaders")


def write(server, topic, *values, partition=0):
    with RawClient(server.address("kafka")) as wire:
        data = batch([(None, value, []) for value in values])
        assert produce(wire, topic, data, partition=partition).error_code == 0


def transactional_producer(server, name, more=None):
    """Returns an initialized producer. `name` is its transactional id, and the topic that it looks up at once."""
    client = confluent_kafka.Producer(settings(server, {"transactional.id": name} | (more or {})))
    client.list_topics(name, TIMEOUT)
    client.init_transactions(2 * TIMEOUT)
    return client


def begin(client, topic, *values):
    """Begins a transaction and waits until its records are stored. They go to the partitions 0, 1 and so on."""
    client.begin_transaction()
    for partition, value in enumerate(values):
        client.produce(topic, value, partition=partition)
    assert client.flush(TIMEOUT) == 0


def commit(client, topic, *values):
    begin(client, topic, *values)
    client.commit_transaction(TIMEOUT)


def abort(client, topic, *values):
    begin(client, topic, *values)
    client.abort_transaction(TIMEOUT)


def read_all(server, topic, isolation="read_committed", partition=0):
    """Returns the values of a partition, up to its end at this isolation level."""
    options = {"isolation.level": isolation, "group.id": "unused", "enable.auto.commit": False}
    zone = ZoneReader(server)
    options |= {"enable.partition.eof": True, "fetch.wait.max.ms": 10, "client.rack": zone.rack}
    client = confluent_kafka.Consumer(settings(server, options))
    client.assign([confluent_kafka.TopicPartition(topic, partition, confluent_kafka.OFFSET_BEGINNING)])
    values = []
    while not (message := client.poll(TIMEOUT)).error():
        values.append(message.value())
    client.close()
    assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
    if values:
        zone.assert_follower_was_read()
    return values


def configure_group(server, group, configs, login=None):
    entries = [ConfigEntry(*pair, incremental_operation=AlterConfigOpType.SET) for pair in configs.items()]
    admin = AdminClient(settings(server, login))
    for result in admin.incremental_alter_configs(
        [ConfigResource("group", group, incremental_configs=entries)]
    ).values():
        result.result(TIMEOUT)
