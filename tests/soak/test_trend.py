"""The rule for trends, on series with the length of an hour's run."""

import random

import pytest

from trend import ANONYMOUS_MEMORY, COUNT, MIB, TAIL_LATENCY, measure

# The times of the samples after the warm-up, in seconds.
TIMES = range(0, 45 * 60, 5)


def sawtooth(period, leak_per_second=0):
    """Returns a memory usage that rises by 16 MiB in each period, with noise."""
    rng = random.Random(period)
    return [
        60 * MIB + 16 * MIB * (time % period) / period + rng.uniform(0, MIB) + leak_per_second * time for time in TIMES
    ]


@pytest.mark.parametrize("period", [35, 60, 170, 400])
def test_a_sawtooth_does_not_grow(period):
    assert not measure(sawtooth(period), ANONYMOUS_MEMORY).grows


@pytest.mark.parametrize("period", [35, 60, 170, 400])
def test_a_leak_of_200_bytes_for_each_of_20_resources_per_second_is_found_under_a_sawtooth(period):
    assert measure(sawtooth(period, 200 * 20), ANONYMOUS_MEMORY).grows


def test_a_table_that_doubles_once_is_found():
    assert measure([60 * MIB + (4 if time < 1500 else 8) * MIB for time in TIMES], ANONYMOUS_MEMORY).grows


def test_one_descriptor_per_minute_is_found():
    assert measure([100 + time // 60 for time in TIMES], COUNT).grows


def test_five_slow_minutes_at_the_end_are_not_a_trend():
    assert not measure([10 if time < 40 * 60 else 900 for time in TIMES], TAIL_LATENCY).grows


def test_a_falling_series_does_not_grow():
    assert not measure(sawtooth(60, -4000), ANONYMOUS_MEMORY).grows
