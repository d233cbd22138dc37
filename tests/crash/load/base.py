"""The base class of all clients, a thread that survives server restarts, and their send pacing."""

import threading
import time

SIZES = (40, 100, 300, 900, 4_000, 20_000)
WEIGHTS = (30, 40, 20, 6, 3, 1)
# The delay between connection attempts. A killed server refuses connections immediately.
RETRY_SECONDS = 0.02


class Pacer:
    """Schedules bursts of up to `burst` messages at an average of `rate` messages per second."""

    def __init__(self, rng, rate, burst=80):
        self.rng, self.rate, self.burst = rng, rate, burst
        self.next = time.monotonic()

    def due(self):
        now = time.monotonic()
        if now < self.next:
            return 0
        count = self.rng.randint(1, self.burst)
        # Do not catch up after a stall, so that a restart is not followed by a flood.
        self.next = max(self.next, now - 0.1) + count / self.rate * self.rng.uniform(0.5, 1.5)
        return count

    def size(self):
        return self.rng.choices(SIZES, WEIGHTS)[0]


class Load(threading.Thread):
    """One client. The runner sets `producing` and `stopping`, and the client sets `connected`."""

    def __init__(self, name, history, rng, address):
        super().__init__(name=name, daemon=True)
        self.history, self.rng, self.address = history, rng, address
        self.producing, self.stopping = threading.Event(), threading.Event()
        self.connected = False
        self.connection = 0
        self.failure = None

    def run(self):
        try:
            while not self.stopping.is_set():
                self.run_connection()
        except Exception as error:
            self.failure = error
            self.history.add("fatal", c=self.name, why=repr(error))
            raise

    def run_connection(self):
        """Connects and runs until the connection ends."""
        raise NotImplementedError

    def pending_count(self):
        """Returns the number of messages whose outcome is not known yet."""
        return 0

    def stop(self):
        self.stopping.set()
        self.join(10)
