"""Tells the workers of a process about SIGTERM, without replacing a handler of the application."""

import asyncio
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

_waiters: set[asyncio.Future[None]] = set()
_previous: Any = None


def _notify() -> None:
    for waiter in _waiters:
        if not waiter.done():
            waiter.set_result(None)


def _restore() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_signal:
        signal.signal(signal.SIGTERM, _previous or signal.SIG_DFL)


def _on_signal(number: int, frame: FrameType | None) -> None:
    # A second signal has its usual effect.
    _restore()
    for waiter in _waiters:
        waiter.get_loop().call_soon_threadsafe(_notify)
    if callable(_previous):
        _previous(number, frame)


@contextmanager
def sigterm(*, is_enabled: bool) -> Iterator[asyncio.Future[None]]:
    """Provides a future that completes at the signal. Only the main thread can receive signals."""
    global _previous
    waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    if not is_enabled or threading.current_thread() is not threading.main_thread():
        yield waiter
        return

    # The first waiter installs the signal handler, and the last one removes it.
    if not _waiters and signal.getsignal(signal.SIGTERM) is not _on_signal:
        _previous = signal.signal(signal.SIGTERM, _on_signal)
    _waiters.add(waiter)
    try:
        yield waiter
    finally:
        _waiters.discard(waiter)
        if not _waiters:
            _restore()
