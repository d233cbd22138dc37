"""The object store over HTTP, together with nats-py, the nats CLI and robust-ctl."""

import hashlib
import http.client
import io
import os
import random
import socket
import subprocess
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import pytest
from nats.js import api as js_api
from nats.js.errors import ObjectNotFoundError

from harness import kafka
from harness.api import Api
from harness.ctl import Ctl
from harness.nats import with_nats
from harness.server import HOST, Server
from harness.servers import ADMIN_PASSWORD, start_with_admin
from harness.waiting import wait_until

pytestmark = [pytest.mark.on_shards, pytest.mark.on_bucket]

CHUNK = 128 << 10
MIB = 1 << 20


class Objects(Api):
    """A client for the objects of one bucket."""

    def __init__(self, server, bucket, *credentials):
        super().__init__(server, *credentials)
        self.bucket = f"buckets/{bucket}"

    def create(self, **limits):
        assert self.request("PUT", self.bucket, limits)[0] == 201
        return self

    def path(self, name):
        return f"{self.bucket}/objects/{urllib.parse.quote(name)}"

    def open(self, method, name, body=None, **headers):
        connection = http.client.HTTPConnection(HOST, self.port, timeout=60)
        headers = {key.replace("_", "-"): value for key, value in headers.items()}
        connection.request(method, f"/api/v1/{self.path(name)}", body, self.headers | headers)
        return connection.getresponse()

    def put(self, name, body):
        return self.open("PUT", name, body).status

    def read(self, name, **headers):
        response = self.open("GET", name, **headers)
        return response.status, response.read()

    def delete(self, name):
        return self.request("DELETE", self.path(name))[0]

    def names(self, limit=100):
        return [item["name"] for item in self.all(f"{self.bucket}/objects", limit)]

    def records(self):
        return self.get(f"streams/OBJ_{self.bucket.removeprefix('buckets/')}")["records"]


@pytest.fixture
def objects(robustmq, token):
    return Objects(robustmq, token).create()


def nats_cli(server, *arguments):
    return [kafka.cache() / "bin/nats", "-s", "nats://{}:{}".format(*server.address("nats")), *arguments]


@pytest.mark.parametrize("size", [0, CHUNK, 3 * MIB + 1])
def test_object_is_shared_with_nats_py_in_both_directions(robustmq, objects, token, size):
    data, name = random.randbytes(size), "models/große datei?.bin"
    assert objects.put(name, data) == 200

    async def scenario(client):
        store = await client.jetstream().object_store(token)
        assert (await store.get(name)).data == data
        info = await store.put("reply", data[::-1])
        assert objects.read("reply") == (200, data[::-1])
        listed = objects.all(f"{objects.bucket}/objects")[-1]
        assert (listed["name"], listed["bytes"], listed["digest"]) == ("reply", size, info.digest)
        await store.delete(name)
        assert (objects.read(name)[0], objects.delete("reply"), objects.delete("reply")) == (404, 204, 404)
        with pytest.raises(ObjectNotFoundError):
            await store.get("reply")

    with_nats(robustmq.address("nats"), scenario)
    assert (objects.names(), objects.records()) == ([], 2), "only the two markers remain"


def test_object_is_shared_with_the_command_line_tools(robustmq, token, tmp_path):
    def nats(*arguments):
        done = subprocess.run(nats_cli(robustmq, "object", *arguments), capture_output=True, cwd=tmp_path, timeout=60)
        assert done.returncode == 0, done
        return done.stdout.decode()

    ctl, data = Ctl(tmp_path, robustmq), random.randbytes(5 * CHUNK + 7)
    (tmp_path / "in").write_bytes(data)
    ctl.run("bucket", "create", token, "--max-bytes", "10MiB")
    ctl.run("object", "put", token, "a/b", tmp_path / "in", "--description", "weights")
    nats("get", token, "a/b", "-O", "by-nats", "--no-progress")
    assert "weights" in nats("info", token, "a/b")
    nats("put", token, "in", "--no-progress")
    ctl.run("object", "get", token, "in", tmp_path / "by-ctl")
    assert (tmp_path / "by-nats").read_bytes() == (tmp_path / "by-ctl").read_bytes() == data
    ctl.run("object", "put", token, "text", text="0123456789")
    assert ctl.run("object", "get", token, "text", "--range", "2-4") == "234"
    ctl.run("object", "delete", token, "a/b", "--yes")
    assert ctl.run("object", "list", token, "-o", "name").split() == ["in", "text"]
    assert "not found" in ctl.run("object", "put", "missing", "x", tmp_path / "in", code=5)
    assert ctl.json("bucket", "list", "--match", token)[0]["max_bytes"] == 10 * MIB
    assert f'robust_bucket_bytes{{bucket="{token}"}}' in robustmq.http("/metrics")[1]
    ctl.run("bucket", "delete", token, "--yes")
    ctl.run("bucket", "show", token, code=5)


class ShortReads(io.BytesIO):
    """A file that fills only a part of each buffer, so that the chunks differ in size."""

    def readinto(self, buffer):
        return super().readinto(memoryview(buffer)[: random.randint(990, 1000)])


def test_range_is_served_from_contiguous_interleaved_and_uneven_chunks(robustmq, objects, token):
    data = random.randbytes(20_500)

    async def scenario(client):
        js = client.jetstream()
        store, publish = await js.object_store(token), js.publish

        async def publish_with_others(subject, *arguments, **options):
            for _ in range(random.randint(0, 3)):
                await publish(f"$O.{token}.C.other", b"other")
            return await publish(subject, *arguments, **options)

        for name, content in (("contiguous", data), ("uneven", ShortReads(data)), ("interleaved", data)):
            js.publish = publish_with_others if name == "interleaved" else publish
            await store.put(name, content, js_api.ObjectMeta(options=js_api.ObjectMetaOptions(max_chunk_size=1000)))

    with_nats(robustmq.address("nats"), scenario)
    for name in objects.names(limit=1):
        for first in [*range(0, len(data), 1000), 999, 20_499]:
            assert objects.read(name, range=f"bytes={first}-{first + 1500}") == (206, data[first : first + 1501])
        assert objects.read(name, range="bytes=-700") == (206, data[-700:])
    assert len(objects.names(limit=1)) == 3
    assert objects.open("GET", "uneven", range="bytes=5-").headers["Content-Range"] == "bytes 5-20499/20500"
    assert objects.read("uneven", range="bytes=20500-")[0] == 416
    head = objects.open("HEAD", "uneven").headers
    assert (head["Content-Length"], head["Content-Disposition"]) == ("20500", "attachment")
    assert objects.read("uneven", range="bytes=0-0", if_range=head["ETag"]) == (206, data[:1])
    objects.put("uneven", b"new")
    assert objects.read("uneven", range="bytes=0-0", if_range=head["ETag"]) == (200, b"new")


def test_object_with_a_missing_chunk_is_not_served(robustmq, objects, token):
    objects.put("a", bytes(3 * CHUNK))

    async def scenario(client):
        await client.jetstream().delete_msg(f"OBJ_{token}", 1)

    with_nats(robustmq.address("nats"), scenario)
    status, body = objects.read("a", range="bytes=0-9")
    assert status == 409 and b"incomplete" in body


def test_concurrent_and_failed_uploads_leave_no_chunks(robustmq, token):
    objects = Objects(robustmq, token).create(max_bytes=4 * MIB)
    with ThreadPoolExecutor(6) as pool:
        assert set(pool.map(lambda n: objects.put("a", bytes([n]) * 2 * CHUNK), range(6))) == {200}
    _, data = objects.read("a")
    assert (len(data), len(set(data)), objects.records()) == (2 * CHUNK, 1, 3)

    def begin_upload(size):
        raw = socket.create_connection((HOST, objects.port))
        head = f"PUT /api/v1/{objects.path('a')} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {9 * MIB}\r\n"
        login = "".join(f"{key}: {value}\r\n" for key, value in objects.headers.items())
        raw.sendall(f"{head}{login}\r\n".encode() + bytes(size))
        return raw

    with begin_upload(2 * MIB):
        wait_until(lambda: objects.records() > 3, "chunks are stored")
        assert objects.read("a") == (200, data)
    wait_until(lambda: objects.records() == 3, "the chunks of the abandoned upload are removed")
    with begin_upload(33 * CHUNK) as raw:
        assert raw.recv(12) == b"HTTP/1.1 429"
    assert (objects.records(), objects.read("a")) == (3, (200, data))


def test_grants_and_denies_apply_to_objects(tmp_path):
    password = ADMIN_PASSWORD
    server = start_with_admin(tmp_path)
    try:
        admin, ada = Objects(server, "b", "admin", password).create(), Objects(server, "b", "ada", "passphrase")

        def statuses(*grants):
            assert admin.request("PUT", "users/ada", {"grants": grants})[0] < 300
            assert admin.request("PUT", "users/ada/password", {"password": "passphrase"})[0] < 300
            admin.delete("new")
            listed = ada.request("GET", "buckets/b/objects")[0]
            return [listed, ada.read("a")[0], ada.put("new", b"1"), ada.put("a", b"2"), ada.delete("a")]

        admin.put("a", b"secret")
        assert Objects(server, "b").read("a")[0] == 401
        assert statuses() == [403] * 5 and ada.all("buckets") == []
        read, write = "allow consume stream OBJ_b", "allow publish subject $O/b/**"
        assert statuses(read) == [200, 200, 403, 403, 403]
        assert statuses(read, "deny consume subject $O/b/C/**")[1] == 403
        assert statuses(read, write) == [200, 200, 200, 403, 403]
        server.kill_and_restart()
        assert admin.read("a") == (200, b"secret")
        assert statuses(read, write, "allow purge stream OBJ_b") == [200, 200, 200, 200, 204]
    finally:
        server.close()


@pytest.mark.performance
def test_large_object_is_read_by_eight_clients_with_flat_memory(tmp_path, capsys):
    """OBJECT_BYTES sets the size. Four readers use HTTP, and four the nats CLI, which verifies the digest."""
    size, budget = int(os.environ.get("OBJECT_BYTES", 5_000_000_000)), 256 * MIB
    server = Server(tmp_path, 2, f'[memory]\nbudget = "{budget // MIB}MiB"\n')
    block, written = random.randbytes(MIB), hashlib.sha256()

    def content():
        for start in range(0, size, MIB):
            part = (start.to_bytes(8) + block)[: min(MIB, size - start)]
            written.update(part)
            yield part

    def read(number):
        if number % 2:
            get = nats_cli(server, "--timeout=1h", "object", "get", "b", "big", "-O", os.devnull, "-f", "--no-progress")
            subprocess.run(get, check=True, stdout=subprocess.DEVNULL)
            return
        response, received = objects.open("GET", "big"), hashlib.sha256()
        while part := response.read(MIB):
            received.update(part)
        assert received.digest() == written.digest()

    try:
        objects, idle, begin = Objects(server, "b").create(), server.rss_bytes(), time.monotonic()
        assert objects.put("big", content()) == 200
        stored, after_upload = time.monotonic(), server.rss_bytes(peak=True)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(read, range(8)))
        peak = server.rss_bytes(peak=True)
        with capsys.disabled():
            print(
                f"\n{size / 1e6:.0f} MB: written in {stored - begin:.1f} s, read 8 times in"
                f" {time.monotonic() - stored:.1f} s; resident memory {idle // MIB} MiB idle,"
                f" peak {after_upload // MIB} MiB after the upload and {peak // MIB} MiB after the reads"
            )
        assert peak - idle < budget
    finally:
        server.close()
