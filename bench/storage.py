#!/usr/bin/env python3
"""Measures the storage engine at its contract, beside a raw probe of the same disk.

    bench/storage [--rounds 7] [--seconds 3] [--only appends subjects ...] [--restart-gb 10]
                  [--dir DIR] [--print]

Builds and runs the bench `contract` of the crate storage-journal, then writes the section
"Storage engine" of docs/benchmarks.md and bench/results/<date>-<commit>-storage.json. What is
measured beside is a loop of one write and one sync into a file full of zeros, right before and
right after, on the disk that DIR is on.
"""

import argparse
import datetime
import json
import os
import pathlib
import subprocess
import sys
import tempfile

sys.dont_write_bytecode = True
from section import ROOT, load, put_section

SECTION = "Storage engine"

ABOUT = """\
Written by `bench/storage`. The engine at its contract (`storage::Engine`), 1 KiB records, durable
unless said otherwise, closed loop from one thread, each case on a fresh folder and in a process of
its own. The probe is the disk without an engine: one write of the same records into a file full of
zeros and one `fdatasync`, in a loop, right before and right after; its two results differ by more
than 30 % in rounds called noisy. For reads it is `pread` of as many bytes as the engine reads.
Each number is the median of all rounds, ratios are taken round by round."""


def build():
    """The path of the bench's binary."""
    command = ["cargo", "bench", "--locked", "-p", "storage-journal", "--bench", "contract",
               "--no-run", "--message-format", "json"]
    done = subprocess.run(command, cwd=ROOT, check=True, stdin=subprocess.DEVNULL,
                          stdout=subprocess.PIPE)
    for line in done.stdout.decode().splitlines():
        message = json.loads(line)
        if message.get("executable") and message["target"]["name"] == "contract":
            return message["executable"]
    sys.exit("cargo built no bench called contract")


def parse():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=3, help="of one measurement")
    parser.add_argument("--only", nargs="+", default=[], help="beginnings of names of cases")
    parser.add_argument("--restart-gb", type=float, default=10)
    parser.add_argument("--dir", help="a folder on the disk to measure; what is made is removed")
    parser.add_argument("--print", action="store_true", help="print the section, write no files")
    return parser.parse_args()


def main():
    options = parse()
    compare = load("compare")
    binary = build()
    with tempfile.TemporaryDirectory(prefix="robustmq-storage-") as scratch:
        results = pathlib.Path(scratch) / "results.json"
        command = [binary, "--bench", "--rounds", options.rounds, "--seconds", options.seconds,
                   "--restart-gb", options.restart_gb, "--json", results]
        if options.only:
            command += ["--only", *options.only]
        if options.dir:
            command += ["--dir", os.path.abspath(options.dir)]
        done = subprocess.run([str(part) for part in command], stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE)
        if not results.exists():
            sys.exit(done.returncode or 1)
        found = json.loads(results.read_text())
    machine = compare.machine()
    now = datetime.datetime.now(datetime.timezone.utc)
    found.update(date=now.strftime("%Y-%m-%d"), commit=compare.commit(), machine=machine)
    load = os.getloadavg()[0]
    page = "\n".join([
        ABOUT,
        "",
        f"- {found['date']}, commit {found['commit']}, rounds: {options.rounds},"
        f" {options.seconds:g} s each; load average at the end {load:.1f}",
        f"- {machine['cpu']}, {machine['cores']} cores, {machine['memory_gb']} GB,"
        f" {machine['system']}",
        "",
        done.stdout.decode().strip(),
    ]) + "\n"
    print(page)
    if not options.print:
        put_section(SECTION, page)
        name = f"{now.strftime('%Y%m%d')}-{found['commit']}-storage.json"
        (ROOT / "bench" / "results" / name).write_text(json.dumps(found, indent=1) + "\n")
        compare.say(f"wrote docs/benchmarks.md and bench/results/{name}")
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
