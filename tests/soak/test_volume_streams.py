"""The reader of the soak test with volume, on records with planted faults."""

import zlib
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError

from volume_streams import PARTITIONS, Reader, Records

RECORDS = Records("events")


def record(offset, value=None, error=None):
    value = value or RECORDS.value(1, offset)
    return SimpleNamespace(partition=lambda: 1, offset=lambda: offset, value=lambda: value, error=lambda: error)


def read(*records):
    reader = Reader(SimpleNamespace(name="events", records=RECORDS), "a", [0] * PARTITIONS)
    for each in records:
        reader.accept(each)
    return reader


def test_reader_advances_when_the_records_are_intact():
    assert read(*map(record, range(3))).positions == [0, 3, 0, 0]


@pytest.mark.parametrize("offsets", [(0, 2), (0, 0), (1, 0)], ids=["missing", "repeated", "reordered"])
def test_reader_fails_when_an_offset_is_out_of_order(offsets):
    with pytest.raises(AssertionError, match="was expected"):
        read(*map(record, offsets))


@pytest.mark.parametrize(
    "value",
    [RECORDS.value(1, 1), RECORDS.value(2, 0), Records("other").value(1, 0), RECORDS.value(1, 0)[:-1]],
    ids=["other offset", "other partition", "other stream", "truncated"],
)
def test_reader_fails_when_the_content_is_wrong(value):
    with pytest.raises(AssertionError, match="wrong content"):
        read(record(0, value))


def test_reader_fails_when_its_offset_has_been_removed():
    with pytest.raises(AssertionError, match="unreadable"):
        read(record(0, error=KafkaError(KafkaError._AUTO_OFFSET_RESET)))


def test_records_do_not_shrink_under_compression():
    values = b"".join(RECORDS.value(0, offset) for offset in range(50))
    assert len(zlib.compress(values)) > 0.99 * len(values)
