"""Detects the pauses of a virtual machine, and measures its steal time.

Some hypervisors stop a machine every 100 ms while its cores and its disk are all busy, and report no steal time for
that. Such a pause raises the 99th percentile of any program to several milliseconds.
"""

import multiprocessing
import os
import pathlib
import time

SLEEP_SECONDS = 0.005
# A sleep that is this much too long, without waiting for a core, contains a pause.
PAUSE_SECONDS = 0.003


def waited_for_core():
    """Returns the seconds for which this process has been ready to run without running."""
    return int(pathlib.Path("/proc/self/schedstat").read_text().split()[1]) / 1e9


def watch(paused):
    while True:
        waited, began = waited_for_core(), time.perf_counter()
        time.sleep(SLEEP_SECONDS)
        late = time.perf_counter() - began - SLEEP_SECONDS - (waited_for_core() - waited)
        if late >= PAUSE_SECONDS:
            paused.value += late


class PauseDetector:
    """A context manager. Afterwards, `share` is a lower bound on the part of its time in which the machine was paused."""

    def __enter__(self):
        self.paused, self.began = multiprocessing.Value("d", lock=False), time.monotonic()
        self.process = multiprocessing.Process(target=watch, args=[self.paused], daemon=True)
        self.process.start()
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.join()
        self.share = self.paused.value / (time.monotonic() - self.began)


def stolen_seconds():
    """Returns the time for which a hypervisor has withheld the cores, on average."""
    ticks = int(pathlib.Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / os.cpu_count()


class StealMeter:
    """A context manager. Afterwards, `share` is the part of its time in which a hypervisor withheld a core."""

    def __enter__(self):
        self.stolen, self.began = stolen_seconds(), time.monotonic()
        return self

    def __exit__(self, *_):
        self.share = (stolen_seconds() - self.stolen) / (time.monotonic() - self.began)
