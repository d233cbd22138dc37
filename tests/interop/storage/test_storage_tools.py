"""`robust-server storage` inspects, verifies and dumps the data directory of a stopped server without modifying it."""

import hashlib
import json
import os
import random
import shutil
import subprocess

import pytest

from harness.populated import PopulatedServer, uses_other_engine
from harness.server import Server, binary, plain_environment, run_cli


@pytest.fixture(scope="module")
def populated(tmp_path_factory):
    if uses_other_engine():
        pytest.skip("only the journal engine has files")
    populated = PopulatedServer(tmp_path_factory.mktemp("tools"))
    yield populated
    populated.close()


@pytest.fixture
def unchanged(populated):
    """Asserts that the test changes neither the contents nor the modification times of the files."""

    def state():
        files = sorted(populated.data.iterdir())
        return [(path.name, path.stat().st_mtime_ns, hashlib.sha256(path.read_bytes()).hexdigest()) for path in files]

    before = state()
    yield
    assert state() == before


def storage(populated, verb, *arguments, status=0):
    done = run_cli("storage", verb, "--data-dir", populated.data, *map(str, arguments), timeout=60)
    assert done.returncode == status, (done.returncode, done.stdout[-2000:], done.stderr)
    assert "panicked" not in done.stderr
    return done


def status_with_closed_pipe(populated, verb):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [binary(), "storage", verb, "--data-dir", populated.data]
        return subprocess.run(command, stdout=pipe, env=plain_environment(), timeout=60).returncode


def objects(done):
    return [json.loads(line) for line in done.stdout.splitlines()]


def assert_usage_error(done, *words):
    assert done.returncode == 2, done
    lines = done.stderr.splitlines()
    assert len(lines) == 1 and not done.stdout, done
    for word in words:
        assert str(word) in lines[0], lines[0]


@pytest.mark.parametrize("verb", ["inspect", "verify"])
def test_changed_settings_are_not_called_leftovers(populated, tmp_path, verb):
    copy = shutil.copytree(populated.data, tmp_path / "copy")
    for name in ("config-changes.json", "config-changes.json.new", "notes.txt"):
        (copy / name).write_text('{"values": {}, "history": []}')

    done = run_cli("storage", verb, "--data-dir", copy, "-o", "json", timeout=60)
    leftovers = json.loads(done.stdout)["leftovers"]
    assert "notes.txt" in leftovers and not [name for name in leftovers if name.startswith("config")]


def test_inspect_reports_files_and_logs(populated, unchanged):
    found = json.loads(storage(populated, "inspect", "-o", "json").stdout)
    assert found["segments"] and found["corruptions"] == []
    assert found["durable_lsn"] <= found["last_lsn"]
    assert found["manifest"]["checkpoint_lsn"] > 0
    names = {path.name for path in populated.data.iterdir()}
    kinds = {}
    for data_file in found["data_files"]:
        assert names >= set(data_file["files"])
        assert data_file["bytes"] == sum((populated.data / name).stat().st_size for name in data_file["files"])
        assert data_file["dead_records"] <= data_file["records"]
        kinds[data_file["kind"]] = kinds.get(data_file["kind"], 0) + data_file["records"]
    assert kinds["dedicated"] > 1_000
    logs = {log.get("stream"): log for log in found["logs"]}
    assert (logs["busy"]["start_offset"], logs["busy"]["end_offset"]) == (0, len(populated.busy))
    assert logs["sensors"]["records"] == len(populated.sensors)
    text = storage(populated, "inspect").stdout
    for word in ("durable up to group", "busy/0", "sensors/0", "dedicated", "pool:"):
        assert word in text, text


def test_verify_accepts_intact_directory(populated, unchanged):
    found = json.loads(storage(populated, "verify", "-o", "json").stdout)
    assert found["ok"] and found["corruptions"] == [] and found["data_files"] > 0
    assert ": ok;" in storage(populated, "verify").stdout


def test_verify_names_file_with_flipped_bit(populated):
    rng = random.Random(3)
    reported = set()
    oldest = json.loads(storage(populated, "inspect", "-o", "json").stdout)["segments"][0]["file"]
    for kind in ("CURRENT", "*.manifest", "*.state", "*.log", "*.idx", oldest):
        path = sorted(populated.data.glob(kind))[0]
        good = path.read_bytes()
        # The start of a manifest or segment is always in use.
        position = rng.randrange(min(len(good), 4_000))
        bad = bytearray(good)
        bad[position] ^= 1 << rng.randrange(8)
        try:
            path.write_bytes(bad)
            done = storage(populated, "verify", status=1)
            first = done.stdout.splitlines()[0]
            assert first.startswith(f"{path.name} at "), first
            assert "backup" in first or "copy is intact" in first, first
            assert "CORRUPT" in done.stdout
            corruptions = json.loads(storage(populated, "verify", "-o", "json", status=1).stdout)["corruptions"]
            assert all({"file", "position", "reason", "advice"} <= set(corruption) for corruption in corruptions)
            reported.add(corruptions[0]["file"])
        finally:
            path.write_bytes(good)
    assert len(reported) == 6
    storage(populated, "verify")


def test_verify_names_missing_file(populated):
    path = sorted(populated.data.glob("*.log"))[0]
    moved = populated.data.parent / "moved"
    path.rename(moved)
    try:
        done = storage(populated, "verify", status=1)
        assert path.name in done.stdout and "missing" in done.stdout
        assert path.name not in storage(populated, "inspect").stderr
        assert status_with_closed_pipe(populated, "verify") == 1
    finally:
        moved.rename(path)


@pytest.mark.parametrize("verb", ["verify", "dump"])
def test_closed_pipe_is_no_failure(populated, verb):
    assert status_with_closed_pipe(populated, verb) == 0


def test_dump_prints_stream_records_in_order(populated, unchanged):
    records = objects(storage(populated, "dump", "--log", "busy", "--values", "-o", "json"))
    assert [record["offset"] for record in records] == sorted(populated.busy)
    for record in records:
        assert (record["stream"], record["partition"], record["subject"]) == ("busy", 0, "busy")
        assert (record["key"], record["value"]) == populated.busy[record["offset"]]
        assert record["size"] == len(record["value"]) and record["timestamp_ms"] > 1_600_000_000_000
    records = objects(storage(populated, "dump", "--log", "sensors/0", "--values", "-o", "json"))
    assert [(record["subject"], record["value"]) for record in records] == populated.sensors


def test_dump_honors_from_and_limit(populated, unchanged):
    records = objects(storage(populated, "dump", "--log", "busy", "--from", 1_234, "--limit", 3, "-o", "json"))
    assert [record["offset"] for record in records] == [1_234, 1_235, 1_236]
    assert "value" not in records[0]
    number = records[0]["log"]
    line = storage(populated, "dump", "--log", number, "--from", 1_234, "--limit", 1).stdout
    fields = line.split()
    assert fields[:3] == [str(number), "busy/0", "1234"] and fields[4] == "busy", line
    assert fields[5:] == ["k234", str(len(populated.busy[1_234][1]))]


def test_dump_prints_table_rows(populated, unchanged):
    rows = objects(storage(populated, "dump", "--table", "catalog", "-o", "json"))
    assert any("busy" in json.dumps(row) for row in rows)
    assert all(row["table"] == "catalog" for row in rows)
    storage(populated, "dump", "--table", "cursors")
    storage(populated, "dump", "--table", "references")
    assert_usage_error(storage(populated, "dump", "--table", "nothing", status=2), "nothing", "catalog")
    assert_usage_error(storage(populated, "dump", "--log", "nothing", status=2), "nothing", "inspect")


def test_invalid_data_directory_is_reported_and_not_created(tmp_path):
    missing = tmp_path / "missing"
    for verb in ("inspect", "verify", "dump"):
        assert_usage_error(run_cli("storage", verb, "--data-dir", missing), missing, "not found")
        assert not missing.exists()
        assert_usage_error(run_cli("storage", verb, "--data-dir", tmp_path), tmp_path, "no journal")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").write_text("not a directory")
    assert_usage_error(run_cli("storage", "verify", "--data-dir", tmp_path / "file"), tmp_path / "file")


def test_storage_tools_reject_directory_of_running_server(tmp_path):
    server = Server(tmp_path)
    try:
        for verb in ("inspect", "verify", "dump"):
            assert_usage_error(run_cli("storage", verb, "--config", server.config), server.data, "stop the server")
        assert server.is_ready()
    finally:
        server.close()
