"""The schema registry, with the serializers of confluent-kafka."""

import json

import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from harness.api import Api

ORDER = {"type": "object", "title": "Order", "properties": {"id": {"type": "integer"}}, "required": ["id"]}


def registry(server):
    return SchemaRegistryClient({"url": "http://{}:{}/schema-registry".format(*server.address("http"))})


def avro(*fields):
    return json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}, *fields]})


def protobuf_order():
    file = descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3")
    file.message_type.add(name="Order").field.add(name="id", number=1, type=5, label=1)
    descriptor = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(descriptor.message_types_by_name["Order"])


def codecs(kind, server):
    """Returns a value, its serializer and its deserializer."""
    if kind == "avro":
        return {"id": 7}, AvroSerializer(registry(server), avro()), AvroDeserializer(registry(server))
    if kind == "json":
        reader = JSONDeserializer(None, schema_registry_client=registry(server))
        return {"id": 7}, JSONSerializer(json.dumps(ORDER), registry(server)), reader
    order = protobuf_order()
    reader = ProtobufDeserializer(order, schema_registry_client=registry(server))
    return order(id=7), ProtobufSerializer(order, registry(server)), reader


@pytest.mark.parametrize("kind", ["avro", "json", "protobuf"])
def test_a_value_is_read_back_after_a_crash(own_server, kind):
    context = SerializationContext("orders", "value")
    value, write, read = codecs(kind, own_server)
    data = write(value, context)
    own_server.kill_and_restart()
    assert read(data, context) == value


@pytest.mark.parametrize("kind", ["avro", "json", "protobuf"])
def test_a_stream_accepts_only_payloads_of_its_schema(own_server, kind):
    value, write, _ = codecs(kind, own_server)
    data = write(value, SerializationContext("orders", "value"))
    assert Api(own_server).request("PUT", "streams/orders", {"retention": {"schema": "orders-value"}})[0] == 201
    producer = Producer({"bootstrap.servers": "{}:{}".format(*own_server.address("kafka"))})
    errors = []
    for payload in (data, data[:5] + b"\xff" * 20):
        producer.produce("orders", payload, on_delivery=lambda error, _: errors.append(error and error.name()))
        producer.flush(20)
    assert errors == [None, "INVALID_RECORD"]


def test_an_incompatible_version_is_rejected(own_server):
    client = registry(own_server)
    client.register_schema("orders-value", Schema(avro(), "AVRO"))
    with pytest.raises(SchemaRegistryError) as rejection:
        client.register_schema("orders-value", Schema(avro({"name": "note", "type": "string"}), "AVRO"))
    assert rejection.value.http_status_code == 409
    client.register_schema("orders-value", Schema(avro({"name": "note", "type": "string", "default": ""}), "AVRO"))
    assert client.get_versions("orders-value") == [1, 2]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("JSON", '{"$ref": "file:///etc/passwd"}'),
        ("JSON", '{"$ref": "http://127.0.0.1:1/schema"}'),
        ("PROTOBUF", 'syntax = "proto3"; import "/etc/passwd";'),
        ("PROTOBUF", "message A {" * 5000 + "}" * 5000),
        ("AVRO", "[" * 50000 + "]" * 50000),
    ],
    ids=["file", "network", "import", "deep message", "deep union"],
)
def test_a_hostile_schema_is_rejected(server, kind, text):
    with pytest.raises(SchemaRegistryError) as rejection:
        registry(server).register_schema("hostile", Schema(text, kind))
    assert rejection.value.http_status_code == 422
