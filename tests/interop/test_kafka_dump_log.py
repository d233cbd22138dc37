"""Validates the dedicated data files of busy partitions with Kafka's DumpLogSegments tool."""

import re
import shutil
import struct

import pytest

from harness.populated import Filled, is_another_engine
from harness.kafka import CODECS, batch, java

PROTOCOL = "kafka"
DUMP = "org.apache.kafka.tools.DumpLogSegments"
BATCH = re.compile(
    r"^baseOffset: (\d+) lastOffset: (\d+) count: (\d+) .*position: (\d+) .*\bsize: (\d+) .*"
    r"compresscodec: (\w+) .*isvalid: (\w+)$"
)
RECORD = re.compile(r"^\| offset: (\d+) .*?keySize: (-?\d+) valueSize: (-?\d+) .*? key: (.*?) payload: (.*)$")


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    if is_another_engine():
        pytest.skip("only the journal engine has segment files")
    filled = Filled(tmp_path_factory.mktemp("judge"))
    yield filled
    filled.close()


def dumped(path):
    """Runs DumpLogSegments and returns its output lines and its warnings."""
    process = java(DUMP, "--deep-iteration", "--print-data-log", "--files", path)
    out, err = process.communicate(timeout=120)
    assert process.returncode == 0, err
    # The warnings about a missing logger are harmless.
    return out.splitlines(), [line for line in err.splitlines() if not line.startswith("SLF4J:")]


def first_file_note(path):
    """Returns the warning that the tool prints for every file that does not start at offset 0."""
    base = int(path.stem)
    return [] if base == 0 else [f"Non-consecutive offsets in {path}", f"  -1 is followed by {base}"]


def test_dump_tool_baseline_on_kafka_python_batch(tmp_path):
    path = tmp_path / f"{7:020}.log"
    data = bytearray(batch([(b"k", b"v", []), (b"k", b"w", [])]))
    data[:8] = struct.pack(">q", 7)
    path.write_bytes(data)
    lines, complaints = dumped(path)
    assert complaints == first_file_note(path)
    assert "isvalid: true" in lines[2]
    # Corrupt the last byte of the last value.
    data[-2] ^= 1
    path.write_bytes(data)
    lines, _ = dumped(path)
    assert "the tool verifies checksums" in lines[2], "it does look"


def judged(path, directory):
    """Validates a segment file with the tool. Returns [(first, last, count, codec)] and {offset: (key, value)}."""
    base = path.name.split(".")[0]
    assert re.fullmatch(r"\d{20}", base), path.name
    copy = directory / f"{base}.log"
    shutil.copyfile(path, copy)
    lines, complaints = dumped(copy)
    assert complaints == first_file_note(copy), complaints
    assert lines[0] == f"Dumping {copy}", lines[0]
    assert lines[1] == f"Log starting offset: {int(base)}", lines[1]
    batches, records, end = [], {}, 0
    for line in lines[2:]:
        told, record = BATCH.match(line), RECORD.match(line)
        # Every line is a batch or a record, not a warning.
        assert told or record, line
        if told:
            assert told[7] == "true", line
            assert int(told[4]) == end, line
            end += int(told[5])
            batches.append((int(told[1]), int(told[2]), int(told[3]), told[6].lower()))
        else:
            offset = int(record[1])
            assert offset not in records, line
            assert len(record[4]) == int(record[2]) and len(record[5]) == int(record[3]), line
            records[offset] = (record[4], record[5])
    assert batches[0][0] == int(base)
    for (_, last, _, _), (first, _, _, _) in zip(batches, batches[1:]):
        assert first == last + 1, "batches are contiguous"
    for first, last, count, _ in batches:
        assert count == last - first + 1
        assert all(offset in records for offset in range(first, last + 1))
    assert len(records) == sum(count for _, _, count, _ in batches)
    # The file contains nothing but the batches.
    assert end == path.stat().st_size
    return batches, records


@pytest.fixture(scope="module")
def files(filled, tmp_path_factory):
    """The batches and records of all segment files, by stream."""
    busy, sensors = [], []
    for number, path in enumerate(sorted(filled.data.glob("*.log"))):
        batches, records = judged(path, tmp_path_factory.mktemp(f"file{number}"))
        (_, first), *_ = records.values()
        (sensors if first.startswith("mqtt-") else busy).append((batches, records))
    assert busy and sensors
    return busy, sensors


def test_kafka_batches_are_stored_as_sent(filled, files):
    codecs, seen = set(), set()
    for batches, records in files[0]:
        codecs |= {codec for _, _, _, codec in batches}
        for offset, (key, value) in records.items():
            assert (key, value) == filled.busy[offset], offset
        assert not seen & set(records), "each offset is in only one file"
        seen |= set(records)
    assert seen == set(range(len(seen))), "offsets are contiguous from 0"
    assert codecs == set(CODECS), codecs
    assert len(seen) > len(filled.busy) / 2


def test_mqtt_messages_are_stored_as_kafka_batches(filled, files):
    seen = {}
    for batches, records in files[1]:
        assert {codec for _, _, _, codec in batches} == {"none"}
        assert not set(seen) & set(records)
        seen |= records
    assert sorted(seen) == list(range(len(seen)))
    for offset, (key, value) in seen.items():
        topic, sent = filled.sensors[offset]
        assert (key, value) == (topic.replace("/", "."), sent)
    assert len(seen) > 500
