#!/usr/bin/env python3
"""Measures reads of quiet partitions from SeaweedFS with 50 ms per request, and the size of the tier's index.

    ~/.cache/robustmq/venv/bin/python bench/storage/cold_reads.py [--server SERVER] [--uploads 40] [--cache-mib 1024]
                                                                  [reads] [index] [cache]

`reads` fills topics with 1, 100 and 1,000 partitions beside a busy one. Each gets 1,000 records of 200 bytes per upload,
and is then read through Kafka with empty caches. `index` measures the memory per extent with 10,000 active partitions,
checks that merges reduce it, and extrapolates to a TB. `cache` reads a topic with ten readers at once and then again,
with the default caches, and measures the downloads of both passes. The program prints JSON, and fails if it misses a
target.
"""

import argparse
import contextlib
import json
import os
import pathlib
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))

from harness import tier
from harness.cold_reads import SETTINGS, Topic, await_merges, await_upload, read_twice
from harness.links import Proxy
from harness.s3 import S3, to_toml
from harness.server import HOST, Server
from harness.waiting import wait_until

DOWNLOAD_RATIO_MAX, INDEX_MB_PER_TB_MAX = 1.5, 50
FIRST_PASS_MAX, SECOND_PASS_MAX = 1.1, 0.01
# The settings of `cache` only make the records leave the disk.
DEFAULT_CACHES = {"tier.local_max_age": "0s", "history.persist": False}
PARTITIONS = 10_000
# The most extents that a partition has on its way to 100 MB. A test in uploader/merge.rs checks this at full size.
EXTENTS_PER_PARTITION = 30
# A row for each object of at least 8 MiB, and an evicted extent for every 64 MiB and for each partition.
OTHER_BYTES_PER_TB = 10**12 // (8 << 20) * 54 + (10**12 // (64 << 20) + PARTITIONS) * 56


def reads(server, options):
    topics = [Topic(server, f"quiet-{count}", count) for count in (1, 100, 1000)]
    busy = Topic(server, "busy", 1, 16_000)
    for _ in range(options.uploads):
        for topic in topics:
            topic.append(1000 // topic.partitions)
        busy.append(60)
        await_upload(server)
    await_merges(server, 5)
    figures = {topic.name: topic.read() for topic in [*topics, busy]}
    return figures | {"ok": all(one["downloaded_per_stored_byte"] <= DOWNLOAD_RATIO_MAX for one in figures.values())}


def index(server, options):
    topics = [Topic(server, f"quiet-{number}", 1000, 20) for number in range(options.topics)]
    partitions = 1000 * len(topics)

    def memory():
        return tier.metric(server, "storage_state_memory_bytes")

    def upload(times):
        for _ in range(times):
            for topic in topics:
                topic.append()
            await_upload(server)
        return memory()

    # The eighth upload causes the first merge.
    first, seventh = upload(1), upload(6)
    per_extent = (seventh - first) / 6 / partitions
    upload(1)
    wait_until(lambda: memory() < first + per_extent * partitions / 2, "each partition has one extent again", 300, 1)
    per_tb = (per_extent * EXTENTS_PER_PARTITION * PARTITIONS + OTHER_BYTES_PER_TB) / 1e6
    return {"bytes_per_extent": round(per_extent), "mb_per_tb": round(per_tb, 1), "ok": per_tb <= INDEX_MB_PER_TB_MAX}


def cache(server, options):
    count = (options.cache_mib << 20) // tier.RECORD_BYTES
    tier.create_stream(server, "events")
    tier.Writer(server, "events").write(count)
    await_upload(server)
    await_merges(server, 5)
    server.kill_and_restart()
    first, second = read_twice(server, "events", count)
    return {
        "first_pass_with_ten_readers_percent": round(100 * first, 2),
        "second_pass_percent": round(100 * second, 2),
        "requests": int(tier.requests(server, "get")),
        "disk_cache_mib": int(tier.metric(server, "tier_disk_cache_bytes")) >> 20,
        "ok": first <= FIRST_PASS_MAX and second <= SECOND_PASS_MAX,
    }


def main():
    parts = {"reads": reads, "index": index, "cache": cache}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", help="the server binary; the default is the release build")
    parser.add_argument("--uploads", type=int, default=40)
    parser.add_argument("--topics", type=int, default=10, help="the topics of 1,000 partitions for `index`")
    parser.add_argument("--cache-mib", type=int, default=1024, help="the size of the topic for `cache`")
    parser.add_argument("parts", nargs="*", default=list(parts))
    options = parser.parse_args()
    if options.server:
        os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.server)
    is_ok = True
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        s3 = stack.enter_context(contextlib.closing(S3(root, volume_mib=1024)))
        proxy = stack.enter_context(contextlib.closing(Proxy(s3.port, delay=0.025)))
        for name in options.parts:
            settings = s3.settings()[1] | {"object_store.endpoint": f"http://{HOST}:{proxy.port}"}
            settings |= DEFAULT_CACHES if name == "cache" else SETTINGS
            (root / name).mkdir()
            with contextlib.closing(Server(root / name, workers=1, more=to_toml(settings))) as server:
                figures = parts[name](server, options)
            print(json.dumps({name: figures}, indent=2), flush=True)
            is_ok &= figures["ok"]
    sys.exit(not is_ok)


if __name__ == "__main__":
    main()
