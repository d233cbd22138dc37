"""Answers the requests of an `S3Proxy` from memory, for a machine that has no CPU time to spare for SeaweedFS.

It has only the requests that the server sends, and checks no signature.
"""

import re
import urllib.parse

from harness.s3 import BUCKET, S3
from harness.s3_proxy import Connection, S3Proxy, kind_of

HEADERS = {"ETag": '"0"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
LISTED = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"


class MemoryStore:
    """The part of `S3` that the benchmarks use."""

    host, port = "unused", 0
    settings = S3.settings

    def __init__(self):
        self.objects = {}

    def sizes(self, prefix):
        return {key: len(body) for key, body in self.objects.copy().items() if key.startswith(f"{prefix}/")}

    def request(self, method, key):
        assert method == "GET"
        body = self.objects.get(key)
        return (404, b"") if body is None else (200, body)


class MemoryConnection(Connection):
    def forward(self, body):
        store, url = self.server.s3, urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).removeprefix(f"/{BUCKET}/")
        match kind_of(self.command, self.path):
            case "put":
                store.objects[key] = body
                return 200, dict(HEADERS), b""
            case "delete":
                keys = re.findall(r"<Key>(.*?)</Key>", body.decode())
                for key in keys:
                    store.objects.pop(key, None)
                deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
                return 200, {}, f"<DeleteResult>{deleted}</DeleteResult>".encode()
            case "list":
                (prefix,) = urllib.parse.parse_qs(url.query)["prefix"]
                listed = "".join(LISTED.format(*pair) for pair in sorted(store.sizes(prefix.rstrip("/")).items()))
                return 200, {}, f"<ListBucketResult>{listed}</ListBucketResult>".encode()
            case _:
                return self.read(*store.request("GET", key))

    def read(self, status, content):
        wanted = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if status != 200 or not wanted:
            return status, dict(HEADERS), content

        first, last = int(wanted[1]), min(int(wanted[2]), len(content) - 1)
        if first > last:
            return 416, {}, b""
        headers = HEADERS | {"Content-Range": f"bytes {first}-{last}/{len(content)}"}
        return 206, headers, memoryview(content)[first : last + 1]


def memory_proxy():
    return S3Proxy(MemoryStore(), MemoryConnection)
