"""Which schemas share an id, normalization and contexts, with the registry client of confluent-kafka (ADR 126)."""

import base64
import json
import urllib.error
import urllib.request

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.error import SchemaRegistryError
from google.protobuf import descriptor_pb2

from harness.api import Api
from harness.ctl import Ctl
from harness.kafka import RawClient, batch, produce

INT, STRING = Schema('"int"', "AVRO"), Schema('"string"', "AVRO")


def url(server, context=None):
    return "http://{}:{}/schema-registry".format(*server.address("http")) + (f"/contexts/{context}" if context else "")


def registry(server, context=None, login=None):
    return SchemaRegistryClient({"url": url(server, context)} | ({"basic.auth.user.info": login} if login else {}))


def call(server, method, path, body=None):
    """Returns the answer to a request, or its error code."""
    request = urllib.request.Request(url(server) + path, body and json.dumps(body).encode(), method=method)
    try:
        return json.load(urllib.request.urlopen(request, timeout=30))
    except urllib.error.HTTPError as error:
        return json.load(error)["error_code"]


def error_of(function, *arguments):
    with pytest.raises(SchemaRegistryError) as failure:
        function(*arguments)
    return failure.value.error_code


def proto(token, fields):
    return Schema(f'syntax = "proto3"; import "confluent/meta.proto"; message M{token} {{ {fields} }}', "PROTOBUF")


def test_the_value_of_a_protobuf_option_belongs_to_the_schema(server, token):
    def price(scale):
        return proto(token, f'bytes a = 1 [(confluent.field_meta) = {{ params: [{{ key: "s", value: "{scale}" }}] }}];')

    first, second = (registry(server).register_schema(token, price(scale)) for scale in (2, 6))
    descriptor = registry(server).get_schema(second, fmt="serialized")
    assert first != second and b"\x12\x016" in base64.b64decode(descriptor.schema_str)
    assert registry(server).register_schema(token, descriptor) == second


def test_a_descriptor_is_returned_as_text(server, token):
    file = descriptor_pb2.FileDescriptorProto(name="dog.proto", syntax="proto3")
    file.message_type.add(name=token).field.add(name="age", number=1, type=5, label=1)
    descriptor = Schema(base64.b64encode(file.SerializeToString()).decode(), "PROTOBUF")
    number = registry(server).register_schema(token, descriptor)
    text = registry(server).get_schema(number)
    assert text.schema_str == f'syntax = "proto3";\n\nmessage {token} {{\n  int32 age = 1;\n}}\n'
    assert registry(server).lookup_schema(token, text).schema_id == number


def spellings(kind, token):
    if kind == "PROTOBUF":
        return proto(token, "bool b = 2; bool a = 1;"), proto(token, "bool a = 1; bool b = 2;")
    if kind == "JSON":
        texts = {"type": "null", "title": token}, {"title": token, "type": "null"}
    else:
        texts = (
            {"type": "fixed", "size": 1} | it for it in ({"name": f"n.{token}"}, {"name": token, "namespace": "n"})
        )
    return [Schema(json.dumps(text), kind) for text in texts]


@pytest.mark.parametrize("kind", ["AVRO", "JSON", "PROTOBUF"])
def test_normalization_gives_two_spellings_one_id(server, token, kind):
    first, second = spellings(kind, token)
    number = registry(server).register_schema(token, first, normalize_schemas=True)
    assert registry(server).register_schema(f"{token}-other", second, normalize_schemas=True) == number
    stored = registry(server).get_schema(number)
    assert stored.schema_str != first.schema_str
    assert registry(server).lookup_schema(token, stored).schema_id == number


@pytest.mark.parametrize("normalize", [False, True])
def test_the_config_decides_whether_the_order_of_protobuf_fields_counts(server, token, normalize):
    assert call(server, "PUT", f"/config/{token}", {"normalize": normalize}) == {"normalize": normalize}
    assert call(server, "GET", f"/config/{token}") == {"compatibilityLevel": "BACKWARD", "normalize": normalize}
    ids = {registry(server).register_schema(token, schema) for schema in spellings("PROTOBUF", token)}
    assert len(ids) == (1 if normalize else 2)


def test_subjects_are_listed_in_pages(server, token):
    for name in "abc":
        registry(server).register_schema(token + name, INT)
    assert registry(server).get_subjects(subject_prefix=token, offset=1, limit=1) == [f"{token}b"]


def test_each_context_has_its_own_ids_after_a_restart(own_server):
    assert registry(own_server).register_schema("a", INT) == 1
    assert registry(own_server, ".eu").register_schema("a", STRING) == 1
    own_server.kill_and_restart()
    assert registry(own_server).register_schema(":.eu:b", INT) == 2
    assert registry(own_server).get_schema(1) == INT
    assert registry(own_server, ".eu").get_schema(1) == registry(own_server).get_schema(1, ":.eu:a") == STRING
    assert registry(own_server).get_schema(2, "b") == INT
    assert error_of(registry(own_server).get_schema, 2) == 40403
    assert registry(own_server).get_contexts() == [".", ".eu"]
    assert registry(own_server).get_subjects() == [":.eu:a", ":.eu:b", "a"]
    assert registry(own_server, ".eu").get_subjects() == [":.eu:a", ":.eu:b"]


def test_a_context_has_its_own_mode_and_imports_an_id_that_another_uses(server, token):
    number = registry(server).register_schema(token, INT)
    assert call(server, "PUT", f"/mode/:.{token}:", {"mode": "IMPORT"}) == {"mode": "IMPORT"}
    assert call(server, "POST", f"/contexts/{token}/subjects/a/versions", {"schema": '"string"', "id": number}) == {
        "id": number
    }
    assert call(server, "GET", "/mode") == {"mode": "READWRITE"}
    assert [registry(server, context).get_schema(number) for context in (None, token)] == [INT, STRING]


def test_a_reference_is_resolved_in_the_context_of_its_subject(server, token):
    client = registry(server, token)
    client.register_schema("key", Schema('{"type": "fixed", "name": "Key", "size": 4}', "AVRO"))
    number = client.register_schema("keys", Schema('["Key"]', "AVRO", [SchemaReference("Key", "key", 1)]))
    assert client.get_referenced_by("key", 1) == [number]
    assert error_of(client.delete_subject, "key") == 42206


def test_a_stream_checks_and_shows_records_with_the_ids_of_its_context(own_server):
    registry(own_server).register_schema("other", INT)
    registry(own_server, ".eu").register_schema("names-value", STRING)
    api, record = Api(own_server), b"\0\0\0\0\1\2x"
    assert api.request("PUT", "streams/checked", {"settings": {"schema": ":.eu:names-value"}})[0] == 201
    assert api.request("PUT", "streams/names", {})[0] == 201
    with RawClient(own_server.address("kafka")) as wire:
        assert produce(wire, "checked", batch([(None, record[:-1], [])])).error_code
        for stream in "checked", "names":
            assert not produce(wire, stream, batch([(None, record, [])])).error_code
            assert [item["decoded"] for item in api.get(f"streams/{stream}/records")["items"]] == ['"x"']


def test_grants_name_the_subjects_of_a_context(own_server, tmp_path):
    for subject in "secret", ":.us:a":
        registry(own_server).register_schema(subject, STRING)
    registry(own_server).register_schema(":.eu:secret", INT)
    Ctl(tmp_path, own_server).run("setup", "--password-stdin", text="admin-password\n")
    admin = Api(own_server, "admin", "admin-password")
    grants = ["allow all schema :.eu:**", "allow all schema *", "deny all schema :.eu:secret", "deny all schema secret"]
    assert admin.request("PUT", "users/ada", {"grants": grants})[0] in (200, 201)
    assert admin.request("PUT", "users/ada/password", {"password": "ada-password"})[0] in (200, 204)
    ada = registry(own_server, login="ada:ada-password")
    assert ada.register_schema(":.eu:a", STRING) == 2
    assert ada.get_contexts() == [".", ".eu"] and ada.get_subjects() == [":.eu:a"]
    for subject in ":.us:a", ":.eu:secret", ":.:secret":
        assert error_of(ada.get_latest_version, subject) == 40301
        assert error_of(ada.get_schema, 1, subject) == 40403
    assert error_of(ada.set_compatibility, ":.eu:", "NONE") == 40301
    assert error_of(ada.register_schema, ":.::.:secret", INT) == 40301
    # Her id 1 is that of the default context, because she cannot see the subject :.us:a.
    assert ada.register_schema("own", STRING) == 1
    assert registry(own_server, login="ada:ada-password").get_schema(1, "a").schema_str == STRING.schema_str


def test_a_user_of_one_context_cannot_replace_the_schemas_of_other_readers(own_server, tmp_path):
    assert registry(own_server).register_schema("shop.Order", INT) == 1
    assert registry(own_server).register_schema(":.us:linked-value", STRING) == 1
    api = Api(own_server)
    assert api.request("PUT", "streams/orders", {})[0] == 201
    with RawClient(own_server.address("kafka")) as wire:
        assert not produce(wire, "orders", batch([(None, b"\0\0\0\0\1\2x", [])])).error_code
    Ctl(tmp_path, own_server).run("setup", "--password-stdin", text="admin-password\n")
    admin = Api(own_server, "admin", "admin-password")
    users = {"eve": ["allow all schema :.eu:**"], "ada": ["allow describe schema **", "deny all schema :.us:**"]}
    for name, grants in users.items():
        assert admin.request("PUT", f"users/{name}", {"grants": grants})[0] in (200, 201)
        assert admin.request("PUT", f"users/{name}/password", {"password": "a-password"})[0] in (200, 204)
    assert registry(own_server, ".eu", "eve:a-password").register_schema("orders-value", STRING) == 1
    own_server.kill_and_restart()

    def schema(login, subject):
        return registry(own_server, login=login).get_schema(1, subject)

    assert schema("admin:admin-password", "orders-value") == schema("ada:a-password", "orders-value") == INT
    assert schema("ada:a-password", ":.eu:orders-value") == schema("admin:admin-password", "linked-value") == STRING
    assert schema("ada:a-password", "linked-value") == INT
    assert error_of(schema, "ada:a-password", ":.us:linked-value") == 40403
    (record,) = Api(own_server, "admin", "admin-password").get("streams/orders/records")["items"]
    assert record.get("decoded") != '"x"'


def test_a_context_counts_as_a_subject_until_it_is_deleted(configured):
    server = configured("[limits]\nmax_schemas = 2\n")
    client = registry(server)
    client.register_schema(":.eu:a", INT)
    assert call(server, "DELETE", "/contexts/.eu") == 42211
    for permanent in False, True:
        client.delete_subject(":.eu:a", permanent)
    with pytest.raises(SchemaRegistryError, match="raise limits.max_schemas"):
        client.register_schema(":.us:a", INT)
    assert call(server, "DELETE", "/contexts/.eu") == {}
    assert client.register_schema(":.us:a", INT) == 1
