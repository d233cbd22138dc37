"""Records from Confluent's Python, Go and JavaScript serializers are decoded by all three, in each format.

`make serializers` installs the programs of `clients` and runs these tests. Each writer registers its own spelling of the
schema: as text, as a descriptor, or derived from a Go type.
"""

import base64
import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory

from harness.api import Api
from harness.kafka import RawClient, batch, cache, produce
from harness.server import Server

HERE = Path(__file__).parent
INSTALLED = cache() / "peers/serializers"
PROGRAMS = {"go": [INSTALLED / "go-serializers"], "javascript": ["node", HERE / "clients/serializers.js"]}
LANGUAGES = ["python", *PROGRAMS]
ORDER = {"id": 7, "customer": {"name": "Zoë"}, "tags": ["new", "gift"], "counts": {"tea": 2}}
AVRO_FIELDS = {
    "id": "int",
    "customer": {"type": "record", "name": "Customer", "fields": [{"name": "name", "type": "string"}]},
    "tags": {"type": "array", "items": "string"},
    "counts": {"type": "map", "values": "int"},
}
AVRO = {"type": "record", "name": "Order", "fields": [{"name": name, "type": it} for name, it in AVRO_FIELDS.items()]}
JSON = {"title": "Order", "type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with contextlib.closing(Server(tmp_path_factory.mktemp("server"))) as started:
        yield started


@pytest.fixture(scope="module")
def schemas(tmp_path_factory):
    """The schema of each format. For Protobuf, it is a FileDescriptorSet in base64."""
    file = tmp_path_factory.mktemp("protoc") / "order.pb"
    compiler = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports", f"-o{file}", "order.proto"]
    subprocess.run(compiler, cwd=HERE, check=True)
    return {
        "AVRO": json.dumps(AVRO),
        "JSON": json.dumps(JSON),
        "PROTOBUF": base64.b64encode(file.read_bytes()).decode(),
    }


def run_python(url, kind, topic, command, schema, argument):
    client, context = SchemaRegistryClient({"url": url}), SerializationContext(topic, "value")
    if kind == "PROTOBUF":
        files = descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(schema)).file
        order = message_factory.GetMessages(files)["shop.Order"]
        if command == "write":
            return ProtobufSerializer(order, client)(json_format.Parse(argument, order()), context).hex()
        reader = ProtobufDeserializer(order, schema_registry_client=client)
        return json_format.MessageToJson(reader(bytes.fromhex(argument), context))
    if command == "write":
        writer = AvroSerializer(client, schema) if kind == "AVRO" else JSONSerializer(schema, client)
        return writer(json.loads(argument), context).hex()
    reader = AvroDeserializer(client) if kind == "AVRO" else JSONDeserializer(None, schema_registry_client=client)
    return json.dumps(reader(bytes.fromhex(argument), context))


def run(language, *arguments):
    """Writes an order or reads a record. Orders are JSON, and records are hexadecimal."""
    if language == "python":
        return run_python(*arguments)
    env = os.environ | {"NODE_PATH": str(INSTALLED / "node_modules")}
    done = subprocess.run([*PROGRAMS[language], *arguments], env=env, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"{language}: {done.stderr}"
    return done.stdout.strip()


@pytest.mark.parametrize("writer", LANGUAGES)
@pytest.mark.parametrize("kind", ["AVRO", "JSON", "PROTOBUF"])
def test_a_record_is_decoded_in_each_language(server, schemas, kind, writer):
    # In a context of its own, each writer is the first to register the schema and its imports.
    topic, api = f"{kind}-{writer}".lower(), Api(server)
    url = "http://{}:{}/schema-registry/contexts/.{}".format(*server.address("http"), topic)
    record = run(writer, url, kind, topic, "write", schemas[kind], json.dumps(ORDER))
    assert api.request("PUT", f"streams/{topic}", {"settings": {"schema": f":.{topic}:{topic}-value"}})[0] == 201
    with RawClient(server.address("kafka")) as wire:
        assert produce(wire, topic, batch([(None, bytes.fromhex(record), [])])).error_code == 0
    assert [json.loads(item["decoded"]) for item in api.get(f"streams/{topic}/records")["items"]] == [ORDER]
    for reader in LANGUAGES:
        assert json.loads(run(reader, url, kind, topic, "read", schemas[kind], record)) == ORDER, reader
