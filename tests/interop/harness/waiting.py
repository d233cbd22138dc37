"""Polling for conditions. A timeout always fails the test."""

import time

TIMEOUT = 10.0


def wait_until(condition, what, seconds=TIMEOUT, interval=0.01):
    """Returns the first true value of `condition()`, or fails after `seconds`."""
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
