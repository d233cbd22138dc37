"""An HTTP proxy that gives a local S3 server the delays and the faults of a cloud's, and counts its requests."""

import collections
import contextlib
import dataclasses
import enum
import http.client
import http.server
import random
import threading
import time

from .server import HOST

UPLOAD_SECONDS, OTHER_SECONDS = 0.1, 0.03
SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>The proxy has refused the request.</Message></Error>"


class Fault(enum.Enum):
    # The request gets the status 503.
    ERROR = enum.auto()
    # The request has no effect, and its connection is closed after the wait.
    HANG = enum.auto()
    # An upload takes effect after the wait, even if its client has gone.
    LATE = enum.auto()
    # An upload takes effect, and its connection is closed without an answer.
    UNANSWERED = enum.auto()


UPLOAD_FAULTS = (Fault.LATE, Fault.UNANSWERED)


@dataclasses.dataclass
class Injection:
    faults: tuple
    share: float
    wait_seconds: float | None
    ended: threading.Event = dataclasses.field(default_factory=threading.Event)
    # The path and the size of each request that has got a fault.
    hits: list = dataclasses.field(default_factory=list)
    # The injection fails every request at which this sum reaches 1, so that even a short run has its share.
    credit: float = 0

    def fault_for(self, kind):
        applicable = [fault for fault in self.faults if kind == "put" or fault not in UPLOAD_FAULTS]
        self.credit += self.share if applicable else 0
        if self.credit < 1:
            return None
        self.credit -= 1
        return random.choice(applicable)


def kind_of(method, path):
    """Returns the kind of a request, with the names of `robust_object_store_requests_total`."""
    if method == "GET" and "list-type=" in path:
        return "list"
    if method == "POST":
        return "delete" if "?delete" in path else "put"
    return method.lower()


class Connection(http.server.BaseHTTPRequestHandler):
    """Serves one connection of a client through one connection to the store."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.upstream = http.client.HTTPConnection(self.server.s3.host, self.server.s3.port)
        with contextlib.closing(self.upstream), contextlib.suppress(OSError):
            super().handle()

    def relay(self):
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionResetError

        kind = kind_of(self.command, self.path)
        injection, fault = self.server.admit(kind, self.path, length)
        time.sleep(UPLOAD_SECONDS if kind == "put" else OTHER_SECONDS)
        if fault in (Fault.HANG, Fault.LATE):
            injection.ended.wait(injection.wait_seconds)

        if fault is Fault.ERROR:
            self.answer(503, {}, SLOW_DOWN)
        elif fault is Fault.HANG:
            self.close_connection = True
        elif fault is Fault.UNANSWERED:
            self.forward(body)
            self.close_connection = True
        else:
            self.answer(*self.forward(body))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay

    def forward(self, body):
        # The signature covers the header `Host`, so that keeps the address of the proxy.
        self.upstream.request(self.command, self.path, body, dict(self.headers))
        response = self.upstream.getresponse()
        return response.status, dict(response.headers), response.read()

    def answer(self, status, headers, body):
        headers.pop("Transfer-Encoding", None)
        self.send_response_only(status)
        for name, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)


class S3Proxy(http.server.ThreadingHTTPServer):
    """Adds 100 ms to each upload to an `S3`, and 30 ms to every other request."""

    request_queue_size = 1024

    def __init__(self, s3, connection=Connection):
        super().__init__((HOST, 0), connection)
        self.s3, self._injection = s3, None
        self._requests, self._lock = collections.Counter(), threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def settings(self):
        """Like `S3.settings`, for a server that sends its requests to the proxy."""
        prefix, settings = self.s3.settings()
        return prefix, settings | {"object_store.endpoint": f"http://{HOST}:{self.server_port}"}

    def requests(self):
        """Returns the number of requests so far, by their kind."""
        with self._lock:
            return self._requests.copy()

    def admit(self, kind, path, length):
        """Counts a request, and returns the current injection with the fault for this request."""
        with self._lock:
            self._requests[kind] += 1
            injection = self._injection
            fault = injection and injection.fault_for(kind)
            if fault:
                injection.hits.append((path, length))
            return injection, fault

    @contextlib.contextmanager
    def injecting(self, *faults, share=1, wait_seconds=None):
        """Gives a share of the requests one of the faults. A wait ends with the block at the latest."""
        self._injection = injection = Injection(faults, share, wait_seconds)
        try:
            yield injection
        finally:
            self.stop_injecting()
            injection.ended.set()

    def stop_injecting(self):
        """Lets new requests pass, while those with a fault continue to wait."""
        self._injection = None

    def close(self):
        self.shutdown()
        self.server_close()
