#!/usr/bin/env python3
"""Writes a stream through a small disk to SeaweedFS, and reads it back exactly through Kafka and JetStream.

    ~/.cache/robustmq/venv/bin/python bench/storage/tier.py [--server SERVER] [--data-gb 10] [--disk-gb 1] [--encrypt]
                                                            [--directory DIRECTORY]

The data directory is a tmpfs of the given size, so the program needs the permission to mount one. SeaweedFS stores its
data below --directory, which needs a little more free space than --data-gb. The program prints the rates, the object
requests per GB, and the peak usage of the disk and of memory as JSON. A GB is 10^9 bytes.
"""

import argparse
import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/interop"))

from harness import tier
from harness.s3 import S3, to_toml
from harness.server import Server
from harness.waiting import wait_until

GB = 10**9
# The number of records between two samples of the disk's usage.
STEP = 512


def measure(server, gigabytes, work):
    """Runs one phase and returns its figures."""

    def counters():
        received = tier.metric(server, 'object_store_bytes_total{store="tier",direction="received"}')
        return tier.requests(server, "put"), tier.requests(server, "get"), received, time.monotonic()

    before = counters()
    work()
    puts, gets, received, seconds = (after - start for after, start in zip(counters(), before, strict=True))
    return {
        "mb_per_second": round(1000 * gigabytes / seconds, 1),
        "puts_per_gb": round(puts / gigabytes, 1),
        "gets_per_gb": round(gets / gigabytes, 1),
        "bytes_downloaded_per_byte": round(received / (gigabytes * GB), 2),
    }


def run(server, count):
    gigabytes, usage = count * tier.RECORD_BYTES / GB, []
    tier.create_stream(server, "events")

    def write():
        writer = tier.Writer(server, "events")
        while writer.sent < count:
            writer.send(min(STEP, count - writer.sent))
            usage.append(shutil.disk_usage(server.data).used)
        writer.write(0)
        wait_until(
            lambda: tier.metric(server, "storage_tier_backlog_bytes") <= tier.metric(server, "storage_wal_bytes"),
            "only the WAL waits for its upload",
            300,
        )

    figures = {"data_gb": round(gigabytes, 2), "write": measure(server, gigabytes, write)}
    figures["peak_disk_mb"] = max(usage) // 10**6
    figures["writes_retried_on_a_full_disk"] = tier.metric(server, "storage_rejected_full_total")
    figures["peak_memory_writing_mb"] = server.rss_bytes(peak=True) // 10**6
    server.kill_and_restart()
    figures["kafka"] = measure(server, gigabytes, lambda: tier.check_kafka(server, "events", count))
    figures["jetstream"] = measure(server, gigabytes, lambda: tier.check_jetstream(server, "events", count))
    figures["peak_memory_reading_mb"] = server.rss_bytes(peak=True) // 10**6
    return figures | {f"{name}_mb": tier.stored(server, name) // 10**6 for name in ("local", "object")}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", help="the server binary; the default is the release build")
    parser.add_argument("--data-gb", type=float, default=10)
    parser.add_argument("--disk-gb", type=float, default=1)
    parser.add_argument("--encrypt", action="store_true")
    parser.add_argument("--directory", help="the parent of the temporary files")
    options = parser.parse_args()
    if options.server:
        os.environ["ROBUST_SERVER_BIN"] = os.path.abspath(options.server)
    with contextlib.ExitStack() as stack:
        root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        if shutil.disk_usage(root).free < 1.05 * options.data_gb * GB:
            sys.exit(f"{root} has too little free space for the objects; choose another --directory")
        disk = root / "server/data"
        disk.mkdir(parents=True)
        (root / "s3").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={int(options.disk_gb * GB)}", "tmpfs", disk], check=True)
        stack.callback(subprocess.run, ["umount", "-l", disk], check=True)
        s3 = stack.enter_context(contextlib.closing(S3(root / "s3", volume_mib=1024)))
        settings = s3.settings()[1] | ({"object_store.encryption_key": os.urandom(32).hex()} if options.encrypt else {})
        server = stack.enter_context(contextlib.closing(Server(disk.parent, workers=1, more=to_toml(settings))))
        print(json.dumps(run(server, int(options.data_gb * GB) // tier.RECORD_BYTES), indent=2))


if __name__ == "__main__":
    main()
