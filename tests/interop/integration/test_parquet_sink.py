"""The sink for Parquet files. DuckDB and pyarrow read them."""

import contextlib
import datetime
import json
import shutil

import pyarrow.dataset
import pytest
from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext

from harness.api import Api
from harness.databases import query_files, sink
from harness.s3 import ACCESS_KEY, BUCKET, S3, SECRET_KEY
from harness.server import HOST
from harness.tasks import headers, records, send, stream, wait_for_status
from harness.waiting import wait_until

NEW_YEAR_MS = 1_767_225_600_000
NUMBERS = {"columns": {"n": "value"}, "types": {"n": "long"}}


@pytest.fixture
def lake(tmp_path):
    return tmp_path / "lake"


def read(directory):
    return pyarrow.dataset.dataset(directory, partitioning="hive").to_table()


def types(directory):
    return {field.name: str(field.type) for field in read(directory).schema}


def produce(server, messages):
    """Sends (timestamp, payload) pairs to the stream `out`."""
    producer = Producer({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    for timestamp, payload in messages:
        producer.produce("out", payload, timestamp=timestamp)
    assert producer.flush(20) == 0


def registry(server):
    return SchemaRegistryClient({"url": "http://{}:{}/schema-registry".format(*server.address("http"))})


def require_schema(server):
    body = {"filters": ["out/#"], "settings": {"schema": "out-value"}}
    assert Api(server).request("PUT", "streams/out", body)[0] == 201


def test_files_have_the_mapped_types_and_the_dates_of_their_records(configured, lake):
    kinds = {"n": "long", "temp": "double", "ok": "boolean", "note": "string", "more": "json", "at": "timestamp_s"}
    columns = {name: f"value.{name}" for name in kinds} | {"raw": "payload", "time": "timestamp"}
    keys = {"columns": columns, "types": kinds | {"raw": "bytes"}, "flush_interval": "100ms"}
    server = configured(stream("out") + stream("dead-letter") + sink(f"file://{lake}", **keys))
    full = json.dumps({"n": 2**60, "temp": 21.5, "ok": True, "note": "温度", "more": {"a": [1]}, "at": 1.5})
    produce(server, [(NEW_YEAR_MS - 1, "{}"), (NEW_YEAR_MS, '{"n": 1, "at": "noon"}'), (NEW_YEAR_MS, full)])
    wait_for_status(server, "connectors/sink", kind="parquet_sink", sent=2, dead_lettered=1, backlog=0)
    assert "column at" in headers(records(server, "dead-letter")[0])["Robust-Error"]
    found = query_files(lake, 'date::text, epoch_ms(time), n, temp, ok, note, more.a[0]::int, epoch_ms("at"), raw')
    assert sorted(found) == [
        ("2025-12-31", NEW_YEAR_MS - 1, None, None, None, None, None, None, b"{}"),
        ("2026-01-01", NEW_YEAR_MS, 2**60, 21.5, True, "温度", 1, 1500, full.encode()),
    ]
    expected = {"n": "int64", "temp": "double", "ok": "bool", "raw": "binary", "at": "timestamp[us, tz=UTC]"}
    assert expected.items() <= types(lake).items()


def test_json_schema_gives_the_columns(configured, lake):
    server = configured(sink(f"file://{lake}", stream="out", flush_interval="100ms"))
    properties = {"n": {"type": "integer"}, "temp": {"type": ["number", "null"]}, "note": {"type": "string"}}
    registry(server).register_schema("out-value", Schema(json.dumps({"properties": properties}), "JSON"))
    require_schema(server)
    send(server, [("out/a", {"n": 1, "temp": 20})])
    wait_for_status(server, "connectors/sink", sent=1)
    assert query_files(lake, "subject, n, temp, note") == [("out/a", 1, 20.0, None)]
    assert {"n": "int64", "temp": "double", "note": "string"}.items() <= types(lake).items()


def test_avro_payloads_are_decoded_and_a_new_version_adds_its_column(configured, lake):
    server = configured(sink(f"file://{lake}", stream="out", flush_interval="100ms"))
    fields = [{"name": "at", "type": {"type": "long", "logicalType": "timestamp-micros"}}]
    at = datetime.datetime(2026, 1, 1, microsecond=5, tzinfo=datetime.UTC)

    def encode(value):
        schema = json.dumps({"type": "record", "name": "Reading", "fields": fields})
        return NEW_YEAR_MS, AvroSerializer(registry(server), schema)(value, SerializationContext("out", "value"))

    first = encode({"at": at})
    require_schema(server)
    produce(server, [first])
    wait_for_status(server, "connectors/sink", sent=1)
    fields.append({"name": "temp", "type": ["null", "double"], "default": None})
    produce(server, [encode({"at": at, "temp": 21.5})])
    wait_for_status(server, "connectors/sink", sent=2)
    rows = [row for file in sorted(lake.glob("*/*.parquet")) for row in read(file).to_pylist()]
    assert [(row["at"], row.get("temp", "absent")) for row in rows] == [(at, "absent"), (at, 21.5)]


def test_each_record_is_in_one_file_after_kills(configured, lake):
    server = configured(stream("out") + sink(f"file://{lake}", flush_bytes="1KiB", batch_size=50, **NUMBERS))
    for start in (0, 3000):
        send(server, [("out/a", number) for number in range(start, start + 3000)])
        server.kill_and_restart()
    # Rows are written in full files, so these ones make sure that the others do not wait.
    send(server, [("out/a", -1)] * 200)
    wait_until(lambda: (-1,) in query_files(lake, "n"), "the files are written", 30, interval=0.1)
    assert sorted(number for (number,) in query_files(lake, "n") if number >= 0) == list(range(6000))


def test_json_that_duckdb_cannot_read_becomes_a_dead_letter(configured, lake):
    keys = {"columns": {"j": "value"}, "types": {"j": "json"}, "flush_interval": "100ms"}
    server = configured(stream("out") + sink(f"file://{lake}", **keys))
    valid, invalid = ["\U0001f600\n\xe4", "\\ud800"], ["\ud800", "\udc00", "\ud800\xe4"]
    send(server, [("out/a", [text]) for text in invalid + valid])
    wait_for_status(server, "connectors/sink", sent=2, dead_lettered=3)
    assert sorted(json.loads(text)[0] for (text,) in query_files(lake, "j")) == sorted(valid)


def test_store_that_is_restored_under_a_running_sink_gets_the_rows_since_its_backup(configured, lake, tmp_path):
    server = configured(stream("out") + sink(f"file://{lake}", flush_interval="100ms", **NUMBERS))
    for number in (1, 2):
        send(server, [("out/a", number)])
        wait_for_status(server, "connectors/sink", sent=number)
        shutil.copytree(lake, tmp_path / f"backup{number}")
    shutil.rmtree(lake)
    (tmp_path / "backup1").rename(lake)
    send(server, [("out/a", 3)])
    wait_until(lambda: (3,) in query_files(lake, "n"), "the file is written", 30, interval=0.1)
    assert sorted(query_files(lake, "n")) == [(1,), (2,), (3,)]


def test_column_without_a_type_gives_one_clear_error(configured, lake):
    server = configured(stream("out") + sink(f"file://{lake}", columns=["temp"]))
    assert "column temp has no type" in wait_for_status(server, "connectors/sink", state="retrying")["error"]


@pytest.mark.databases
def test_files_are_written_to_s3_once_across_a_restart(configured, tmp_path, lake):
    (tmp_path / "s3").mkdir()
    with contextlib.closing(S3(tmp_path / "s3")) as s3:

        def start(secret):
            access = f'endpoint = "http://{HOST}:{s3.port}"\naccess_key_id = "{ACCESS_KEY}"\n'
            access += f'secret_access_key = "{secret}"\n'
            connector = sink(f"s3://{BUCKET}/lake", flush_interval="100ms", **NUMBERS)
            return configured(f"[object_store]\n{access}{stream('out')}{connector}")

        assert "403" in wait_for_status(start("wrong"), "connectors/sink", state="retrying")["error"]
        server = start(SECRET_KEY)
        for first in (0, 100):
            send(server, [("out/a", number) for number in range(first, first + 100)])
            wait_for_status(server, "connectors/sink", sent=100, backlog=0, failures=0)
            server.kill_and_restart()
        for key in (key for key in s3.keys("lake") if key.endswith(".parquet")):
            (tmp_path / key).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / key).write_bytes(s3.get(key))
    assert sorted(query_files(lake, "n")) == [(number,) for number in range(200)]
