"""Polling for conditions. A timeout always fails the test."""

import os
import time

# A slow or busy machine can multiply the timeouts with this variable.
SCALE = float(os.environ.get("TEST_TIMEOUT_SCALE", "1"))
TIMEOUT = 10.0 * SCALE


def wait_until(condition, what, seconds=10.0, interval=0.01):
    """Returns the first true value of `condition()`, or fails after `seconds` times `SCALE`."""
    seconds *= SCALE
    end = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        assert time.monotonic() < end, f"timed out after {seconds:g} s waiting until: {what}"
        time.sleep(interval)


def let_time_pass(seconds, reason):
    """Sleeps for an interval that is part of the tested behavior, such as an expiry or a keep-alive."""
    assert reason
    time.sleep(seconds)
