"""Passes frames between two TAP devices after a delay: delayed_link.py MILLISECONDS DESCRIPTOR DESCRIPTOR."""

import collections
import contextlib
import os
import select
import sys
import time


def relay(delay_ms, one, other):
    waiting = collections.deque()
    while True:
        timeout = max(0, waiting[0][0] - time.monotonic()) if waiting else None
        for source in select.select([one, other], [], [], timeout)[0]:
            target = other if source == one else one
            waiting.append((time.monotonic() + delay_ms / 1000, target, os.read(source, 65536)))

        while waiting and waiting[0][0] <= time.monotonic():
            _, target, frame = waiting.popleft()
            # An interface refuses frames until it is up.
            with contextlib.suppress(OSError):
                os.write(target, frame)


if __name__ == "__main__":
    relay(*map(int, sys.argv[1:]))
