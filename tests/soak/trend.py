"""Decides whether a series of samples grows.

The samples after the warm-up are divided into thirds. The level of a third is its lower quartile. A series grows if
the level of the last third exceeds that of the first by more than an allowance.

A leak raises all samples, including the low ones. Flushes, snapshots and other programs on the machine raise only
some of them, and a sawtooth has the same lower quartile in every window that is a few periods long.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Allowance:
    """The permitted growth: an amount in the unit of the series, plus a fraction of the first level."""

    amount: float
    fraction: float = 0.0


@dataclass(frozen=True)
class Trend:
    """The levels of the first and the last third, and the highest permitted level of the last."""

    first: float
    last: float
    limit: float

    @property
    def grows(self):
        return self.last > self.limit


def quantile(values, fraction):
    """Returns the value below which this fraction of the values lies."""
    return sorted(values)[int(len(values) * fraction)]


def outer_thirds(values):
    """Returns the first and the last third of a list that is not empty."""
    size = max(1, len(values) // 3)
    return values[:size], values[-size:]


def measure(values, allowance):
    """Returns the trend of evenly spaced samples, which must not include the warm-up."""
    first, last = (quantile(third, 0.25) for third in outer_thirds(values))
    return Trend(first, last, first * (1 + allowance.fraction) + allowance.amount)


MIB = 1 << 20
# In an hour, the two levels are 30 minutes apart, and the clients create about 40,000 resources in that time.
ANONYMOUS_MEMORY = Allowance(3 * MIB)
ACCOUNTED_MEMORY = Allowance(MIB / 2)
LONG_LIVED_MEMORY = Allowance(MIB / 8)
# A broker allocates one table of 256 KiB after 4,096 changes of its routes (ADR 123). The home shard does so in the
# first minutes, but the data shard of each node only after 10 to 20 minutes, which can be after the warm-up.
CLUSTER_LONG_LIVED_MEMORY = Allowance(LONG_LIVED_MEMORY.amount + MIB / 4)
# Files and objects come and go in units of a segment.
DISK = Allowance(2 * MIB, 0.1)
OBJECT_COUNT = Allowance(10, 0.2)
# The number of threads, descriptors or resources.
COUNT = Allowance(5, 0.1)
SERIES_COUNT = Allowance(20)
# In milliseconds. The latency also depends on the other programs of the machine.
MEDIAN_LATENCY = Allowance(2, 0.5)
TAIL_LATENCY = Allowance(20, 1.0)
