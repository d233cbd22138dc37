"""The sinks for ClickHouse and InfluxDB against real servers, and the telemetry example."""

import contextlib

import pytest
from confluent_kafka import Producer

from harness.databases import LOGIN, ClickHouse, InfluxDb, sink
from harness.examples import run_example
from harness.server import binary
from harness.tasks import headers, records, send, set_up, stream, wait_for_status

pytestmark = pytest.mark.databases

STREAMS = stream("out") + stream("dead-letter")
NOTE = 'a "quoted", back\\slash = 温度'


@pytest.fixture(scope="module")
def clickhouse(tmp_path_factory):
    with contextlib.closing(ClickHouse(tmp_path_factory.mktemp("clickhouse"))) as database:
        columns = "time DateTime, device String, n UInt16, temp Nullable(Float64), list Array(Int8), note String"
        database.request("/", f"CREATE TABLE readings ({columns}) ENGINE = MergeTree ORDER BY n")
        yield database


@pytest.fixture(scope="module")
def influxdb(tmp_path_factory):
    with contextlib.closing(InfluxDb(tmp_path_factory.mktemp("influxdb"))) as database:
        yield database


def reasons(server):
    return [headers(record)["Robust-Error"] for record in records(server, "dead-letter")]


def errors(configured, *sinks):
    server = configured(STREAMS + "".join(sink(name=f"c{at}", **keys) for at, keys in enumerate(sinks)))
    return [wait_for_status(server, f"connectors/c{at}", state="retrying")["error"] for at in range(len(sinks))]


def try_samples(configured, url, payloads, **keys):
    """Tests a sink with samples, and returns the result."""
    api = set_up(configured('[security]\nallowed_hosts = ["127.0.0.1"]\n' + STREAMS))
    samples = [{"subject": "out/a", "payload": payload} for payload in payloads]
    status, result = api.request(
        "POST", "connectors/sink/test", {"definition": sink(url, **keys, **LOGIN), "records": samples}
    )
    assert status == 200 and result["connection_error"] is None, result
    return result


def test_test_lets_clickhouse_parse_the_rows_and_stores_none(configured, clickhouse):
    clickhouse.request("/", "CREATE TABLE modes (n UInt8, mode Enum8('on' = 1, 'off' = 2)) ENGINE = Log")
    payloads = ['{"n": 1, "mode": "on"}', '{"n": 256, "mode": "on"}', '{"n": 1, "mode": "idle"}']
    result = try_samples(configured, clickhouse.url, payloads, table="modes", columns=["*"])
    valid, too_large, unknown = (record["error"] for record in result["records"])
    assert valid is None and "range of UInt8" in too_large and "ClickHouse refused" in unknown, result
    assert "constraints" in result["unchecked"][0] and clickhouse.rows("SELECT * FROM modes") == []


def test_test_converts_points_and_writes_none(configured, influxdb):
    result = try_samples(configured, influxdb.url, ['{"n": 1}', "{}"], table="tested", columns=["n"])
    assert [record["error"] for record in result["records"]] == [None, "the record has no value for any field"]
    assert "another type" in result["unchecked"][0] and influxdb.rows("SELECT * FROM tested") == []


def test_clickhouse_gets_all_rows_but_the_refused_ones(configured, clickhouse):
    columns = {name: f"value.{name}" for name in ("time", "n", "temp", "list", "note")} | {"device": "tokens[1]"}
    server = configured(STREAMS + sink(clickhouse.url, table="readings", columns=columns, **LOGIN))
    values = [{"time": "2026-01-01T01:00:00+01:00", "n": 0, "temp": 1.5, "list": [1, 2], "note": NOTE}]
    values += [{"n": 1, "list": "x"}, {"n": 70_000}, *({"n": number} for number in range(1, 100))]
    send(server, [("out/p7", value) for value in values])
    wait_for_status(server, "connectors/sink", kind="clickhouse_sink", sent=100, dead_lettered=2, failures=0)
    rows = clickhouse.rows("SELECT * FROM readings ORDER BY n")
    assert rows[0] == values[0] | {"time": "2026-01-01 00:00:00", "device": "p7"}
    assert [(row["n"], row["temp"]) for row in rows[1:]] == [(number, None) for number in range(1, 100)]
    assert "ClickHouse refused the row" in reasons(server)[0] and "range of UInt16" in reasons(server)[1]


def test_clickhouse_neither_stops_at_nor_changes_values_that_do_not_fit(configured, clickhouse):
    columns = "n UInt64, day Date, kind Enum8('a' = 1), pair Nested(a Int8, b Int8)"
    clickhouse.request("/", f"CREATE TABLE strict ({columns}) ENGINE = MergeTree ORDER BY n")
    columns = {name: f"value.{name}" for name in ("n", "day", "kind")} | {'"pair.a"': "value.a", '"pair.b"': "value.b"}
    server = configured(STREAMS + sink(clickhouse.url, table="strict", columns=columns, **LOGIN))
    refused = [{"kind": "b"}, {"a": [1], "b": [1, 2]}, {"n": 2**64}, {"n": -1}, {"day": "9999-01-01T00:00:00Z"}]
    send(server, [("out/a", {"kind": "a"} | value) for value in [*refused, {"n": 3.0}, {"n": 2**64 - 1}]])
    wait_for_status(server, "connectors/sink", sent=2, dead_lettered=5, failures=0)
    assert [int(row["n"]) for row in clickhouse.rows("SELECT n FROM strict ORDER BY n")] == [3, 2**64 - 1]


def test_clickhouse_gets_the_values_of_a_changed_type(configured, clickhouse):
    clickhouse.request("/", "CREATE TABLE altered (n UInt8) ENGINE = MergeTree ORDER BY tuple()")
    server = configured(STREAMS + sink(clickhouse.url, table="altered", columns=["n"], **LOGIN))
    wait_for_status(server, "connectors/sink", state="running")
    clickhouse.request("/", "ALTER TABLE altered MODIFY COLUMN n UInt32")
    send(server, [("out/a", {"n": 300})])
    wait_for_status(server, "connectors/sink", sent=1, dead_lettered=0)
    assert clickhouse.rows("SELECT n FROM altered") == [{"n": 300}]


def test_clickhouse_explains_wrong_settings(configured, clickhouse):
    keys = LOGIN | {"url": clickhouse.url, "table": "readings", "columns": ["n"]}
    found = errors(configured, keys | {"password": "wrong"}, keys | {"table": "absent"}, keys | {"columns": ["m"]})
    assert "password" in found[0] and "default.absent" in found[1] and "no column m" in found[2], found


def test_influxdb_gets_one_point_for_each_record_but_the_refused_ones(configured, influxdb):
    keys = {"tags": {"device": "value.device"}, "columns": ["n", "temp", "ok", "note"], "types": {"n": "long"}}
    server = configured(STREAMS + sink(influxdb.url, table="my readings", **keys, **LOGIN))
    values = [{"device": "a b,c=d", "n": 0, "temp": 20, "ok": True, "note": NOTE}]
    send(server, [("out/a", values[0])])
    wait_for_status(server, "connectors/sink", kind="influxdb_sink", sent=1)
    # Many of these records have the same timestamp.
    values += [{"temp": "warm"}, {"device": "x\ny", "n": 1}, {}, *({"n": number} for number in range(1, 100))]
    send(server, [("out/a", value) for value in values[1:]])
    wait_for_status(server, "connectors/sink", sent=100, dead_lettered=3, failures=0)
    rows = influxdb.rows('SELECT * FROM "my readings"')
    assert values[0].items() <= rows[0].items()
    assert [row["n"] for row in rows] == list(range(100))
    expected = ["field type conflict", "line break", "no value for any field"]
    assert all(part in reason for part, reason in zip(expected, reasons(server), strict=True))


def test_influxdb_keeps_plain_numbers_that_differ_only_in_their_partition(configured, influxdb):
    server = configured(
        stream("out", partitions=2) + sink(influxdb.url, table="plain", columns={"n": "value"}, **LOGIN)
    )
    producer = Producer({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    for partition in (0, 1):
        producer.produce("out", f"{partition}.5", partition=partition, timestamp=1_767_225_600_000)
    assert producer.flush(20) == 0
    wait_for_status(server, "connectors/sink", sent=2)
    assert [row["n"] for row in influxdb.rows("SELECT * FROM plain")] == [0.5, 1.5]


def test_all_fields_are_stored_without_a_list(configured, clickhouse, influxdb):
    clickhouse.request("/", "CREATE TABLE every (n UInt8, twice MATERIALIZED n * 2) ENGINE = MergeTree ORDER BY n")
    keys = LOGIN | {"table": "every", "columns": ["*"]}
    server = configured(STREAMS + sink(clickhouse.url, name="a", **keys) + sink(influxdb.url, name="b", **keys))
    send(server, [("out/a", {"n": 3, "ENERGY": {"Power": 1.5, "Factor": None}})])
    for name in "ab":
        wait_for_status(server, f"connectors/{name}", sent=1)
    assert clickhouse.rows("SELECT n, twice FROM every") == [{"n": 3, "twice": 6}]
    assert {"n": 3, "ENERGY_Power": 1.5}.items() <= influxdb.rows('SELECT * FROM "every"')[0].items()


def test_influxdb_explains_wrong_settings(configured, influxdb):
    keys = LOGIN | {"url": influxdb.url, "table": "readings", "columns": ["n"]}
    found = errors(configured, keys | {"password": "wrong"}, keys | {"url": influxdb.url + "-absent"})
    assert "authorization failed" in found[0] and "database not found" in found[1], found


def test_influxdb_that_refuses_every_request_causes_no_dead_letters(configured, influxdb):
    url = influxdb.url.removesuffix("telemetry")
    server = configured(STREAMS + sink(url, table="readings", columns=["n"], **LOGIN))
    send(server, [("out/a", {"n": 1})])
    status = wait_for_status(server, "connectors/sink", state="retrying", backlog=1, dead_lettered=0)
    assert "database is required" in status["error"]


def test_telemetry_example_succeeds():
    run_example("telemetry", binary())
