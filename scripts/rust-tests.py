#!/usr/bin/env python3
"""Runs the test programs of all crates, three at a time.

`cargo test` runs one program at a time, although several of them mostly wait for timers.
"""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BUILD = ["cargo", "test", "-q", "--workspace", "--locked", "--no-run", "--message-format=json-render-diagnostics"]


def run(artifact):
    """Runs a program in the directory of its crate, as Cargo does. Returns whether it has passed."""
    directory = Path(artifact["manifest_path"]).parent
    done = subprocess.run(
        [artifact["executable"], "-q"],
        cwd=directory,
        env=os.environ | {"CARGO_MANIFEST_DIR": str(directory)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    source, output = Path(artifact["target"]["src_path"]).relative_to(ROOT), done.stdout.decode(errors="replace")
    if done.returncode:
        sys.stdout.write(f"{output}\n{source} failed with status {done.returncode}\n")
    else:
        sys.stdout.write(f"{output.strip().splitlines()[-1]} ({source})\n")
    sys.stdout.flush()
    return done.returncode == 0


def main():
    messages = map(json.loads, subprocess.run(BUILD, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout.splitlines())
    programs = [message for message in messages if message.get("executable") and message["profile"]["test"]]
    # The integration tests take longest, so they start first.
    programs.sort(key=lambda program: (program["target"]["kind"] != ["test"], program["target"]["name"]))
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(run, programs))
    return 0 if results and all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
