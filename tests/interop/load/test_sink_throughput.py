"""The CPU time that the server needs for a row in PostgreSQL and in Parquet. SINK_ROWS sets the number of rows."""

import contextlib
import os

import pytest
from confluent_kafka import Producer

from harness.api import Api
from harness.databases import LOGIN, Postgres, query_files, sink
from harness.server import reserve_port
from harness.tasks import stream, wait_for_status
from harness.waiting import wait_until

pytestmark = pytest.mark.performance

ROWS = int(os.environ.get("SINK_ROWS", "1000000"))
ROWS_PER_CPU_SECOND = 50_000
ADMIN = {"user": "admin", "password": "correct horse"}
COLUMNS = {"time": "timestamp", "device": "value.device", "seq": "value.seq", "temp": "value.temp"}


def measure(server):
    """Checks the CPU time of the whole server while the sink reads a backlog."""
    assert Api(server).request("POST", "setup", ADMIN)[0] == 201
    api = Api(server, **ADMIN)
    assert api.request("POST", "connectors/sink/pause", {})[0] < 300
    wait_for_status(server, "connectors/sink", login=ADMIN, state="paused")
    producer = Producer({"bootstrap.servers": "{}:{}".format(*server.address("kafka"))})
    for seq in range(ROWS):
        producer.produce("out", f'{{"device": "pump-{seq % 1000}", "seq": {seq}, "temp": {20 + seq % 100 / 10}}}')
        if seq % 50_000 == 0:
            producer.flush(60)
    assert producer.flush(60) == 0
    before = server.cpu_seconds()
    assert api.request("POST", "connectors/sink/resume", {})[0] < 300
    wait_until(lambda: api.get("connectors/sink")["sent"] >= ROWS, "all rows are written", 300, interval=0.5)
    rate = ROWS / max(server.cpu_seconds() - before, 0.01)
    print(f"{rate:,.0f} rows per second of CPU time")
    assert rate >= ROWS_PER_CPU_SECOND


def test_postgres_sink_writes_50_000_rows_per_cpu_second(configured):
    with contextlib.closing(Postgres(reserve_port())) as database:
        database.execute("CREATE TABLE readings (time timestamptz, device text, seq bigint, temp float8)")
        measure(configured(stream("out") + sink(database.url, table="readings", columns=COLUMNS, **LOGIN)))
        assert database.count("readings") == ROWS


def test_parquet_sink_writes_50_000_rows_per_cpu_second(configured, tmp_path):
    keys = {"columns": COLUMNS, "types": {"device": "string", "seq": "long", "temp": "double"}, "flush_interval": "1s"}
    measure(configured(stream("out") + sink(f"file://{tmp_path}/lake", **keys)))
    assert query_files(tmp_path / "lake", "count(*)") == [(ROWS,)]
