#!/usr/bin/env python3
"""Injects one fault at a time and checks that the tests of the mutated crate detect it.

    scripts/mutation_test.py [--seeds N] [--list] [NAME]...

Each mutation is a TOML table in a file of scripts/mutations.d:

    [[mutation]]
    name = "drop-group-sync"            # unique; pass it as NAME to run only this mutation
    why = "the consequence of the fault"
    [[mutation.edit]]
    file = "crates/storage/storage-journal/src/wal.rs"
    find = '''exact text'''             # must occur exactly once in the file
    replace = '''new text'''

A mutation is stale if its text does not occur exactly once or if it does not compile. The program
works on a copy of the repository in MUTATIONS_DIR (default: the temporary directory), and later runs
reuse its build output. The suites must pass before the first mutation.

For storage and storage-journal, the crash tests run first. MUTATIONS_BUILD is a command prefix for
each compilation, such as `flock some-file`.

The output has one line per mutation, with the first failing test and the duration. The exit status is 1
if a mutation survives or is stale, and 2 if a suite fails without a mutation.
"""

import argparse
import contextlib
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import tomllib

ROOT = pathlib.Path(__file__).resolve().parent.parent
LISTS = ROOT / "scripts" / "mutations.d"
# The crash tests detect most faults, so the other tests run only if those pass.
ENGINE = [
    ("storage-journal", ["--test", "crashes"]),
    ("storage-journal", ["--tests"]),
]
SUITES = {
    "storage": [*ENGINE, ("storage", ["--tests"])],
    "storage-journal": ENGINE,
    "mqtt": [("mqtt", ["--tests"]), ("broker", ["--test", "integration"])],
    "broker": [("broker", ["--tests"])],
}


def suites_of(entry):
    """Returns the test suites of the crates that a mutation edits."""
    crates = [edit["file"].split("/")[2] for edit in entry["edit"]]
    unknown = [crate for crate in crates if crate not in SUITES]
    if unknown:
        sys.exit(f"{entry['name']}: no suite belongs to {unknown[0]}")
    listed = [suite for crate in crates for suite in SUITES[crate]]
    return [suite for at, suite in enumerate(listed) if suite not in listed[:at]]


def mutations():
    """Returns all mutations, in file order."""
    found = []
    for path in sorted(LISTS.glob("*.toml")):
        for entry in tomllib.loads(path.read_text()).get("mutation", []):
            unknown = set(entry) - {"name", "why", "edit"}
            if unknown or not entry.get("edit") or not entry.get("why"):
                sys.exit(
                    f"{path.name}: {entry.get('name')}: expected the keys name, why and edit; unknown keys: {unknown}"
                )
            found.append(entry)
    names = [entry["name"] for entry in found]
    for name in names:
        if names.count(name) > 1:
            sys.exit(f"the name {name} is used twice")
    return found


def copy_to(work):
    """Updates the copy. Unchanged files keep their modification time, so cargo does not rebuild them."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        check=True,
        capture_output=True,
    )
    names = [name for name in listed.stdout.decode().split("\0") if name]
    wanted = set()
    for name in names:
        source, target = ROOT / name, work / name
        if not source.is_file():
            continue
        wanted.add(target)
        if target.is_file() and target.read_bytes() == source.read_bytes():
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
    for path in work.rglob("*"):
        if path.is_file() and path not in wanted:
            path.unlink()


def mutated(work, entry):
    """Returns the files that a mutation changes, with their old and new text."""
    changed = {}
    for edit in entry["edit"]:
        path = work / edit["file"]
        if not path.is_file():
            raise LookupError(f"{edit['file']} does not exist")
        old, text = changed.get(path, (path.read_text(),) * 2)
        count = text.count(edit["find"])
        if count != 1:
            raise LookupError(f"the text occurs {count} times in {edit['file']}")
        changed[path] = (old, text.replace(edit["find"], edit["replace"]))
    return changed


class Suite:
    """Builds and runs the tests of the copy."""

    def __init__(self, work, target, seeds):
        self.work = work
        self.environment = os.environ | {
            "CARGO_TARGET_DIR": str(target),
            "CARGO_INCREMENTAL": "1",
            "CARGO_TERM_COLOR": "never",
            "CRASH_SEEDS": str(seeds),
            "RUST_BACKTRACE": "0",
        }

    def build(self, suite):
        """Returns the compiler output if the build fails, and None otherwise."""
        package, arguments = suite
        before = shlex.split(os.environ.get("MUTATIONS_BUILD", ""))
        built = subprocess.run(
            [*before, "cargo", "test", "--offline", "-q", "-p", package, *arguments, "--no-run"],
            cwd=self.work,
            env=self.environment,
            text=True,
            errors="replace",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        return built.stdout if built.returncode != 0 else None

    def run(self, suite):
        """Returns the name of the first failing test, or None if all pass."""
        package, arguments = suite
        command = ["cargo", "test", "--offline", "-p", package, *arguments, "--no-fail-fast"]
        with subprocess.Popen(
            command,
            cwd=self.work,
            env=self.environment,
            text=True,
            errors="replace",
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        ) as running:
            watchdog = threading.Timer(1800, stop, [running])
            watchdog.start()
            try:
                for line in running.stdout:
                    failed = re.match(r"test (\S+) \.\.\. FAILED", line)
                    if failed:
                        return failed[1]
                in_time = watchdog.is_alive()
                succeeded = running.wait() == 0
            finally:
                watchdog.cancel()
                stop(running)
        if not in_time:
            return "(timed out)"
        return None if succeeded else "(abnormal exit)"

    def find(self, suites):
        """Runs suites until one fails. Returns whether they compiled, and the failure or None."""
        for suite in suites:
            build_error = self.build(suite)
            if build_error:
                return False, build_error
            failure = self.run(suite)
            if failure:
                return True, failure
        return True, None


def stop(running):
    """Kills a suite and its child processes."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(running.pid, signal.SIGKILL)


def table(name, failure, seconds):
    print(f"{name:<34} {failure:<100} {seconds:>6.0f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--seeds", type=int, default=300, help="crash histories per mutation (default: 300)")
    parser.add_argument("--list", action="store_true", help="list the mutations and exit")
    parser.add_argument("names", nargs="*", metavar="NAME")
    options = parser.parse_args()

    entries = mutations()
    unknown = set(options.names) - {entry["name"] for entry in entries}
    if unknown:
        sys.exit(f"no mutation {', '.join(sorted(unknown))}")
    entries = [entry for entry in entries if not options.names or entry["name"] in options.names]
    if options.list:
        for entry in entries:
            print(f"{entry['name']:<34} {entry['why']}")
        return 0

    base = pathlib.Path(os.environ.get("MUTATIONS_DIR", tempfile.gettempdir() + "/mutations"))
    work, target = base / "copy", base / "target"
    work.mkdir(parents=True, exist_ok=True)
    copy_to(work)
    # Stale mutations are reported before the first long run.
    stale = []
    for entry in entries:
        try:
            mutated(work, entry)
        except LookupError as error:
            stale.append(entry["name"])
            print(f"STALE {entry['name']}: {error}", flush=True)
    suite = Suite(work, target, options.seeds)
    # Each suite runs once without a mutation.
    wanted = [suite for entry in entries for suite in suites_of(entry)]
    wanted = [suite for at, suite in enumerate(wanted) if suite not in wanted[:at]]
    _, failure = suite.find(wanted)
    if failure:
        print(f"a suite fails without any mutation: {failure}")
        return 2

    print(f"{'mutation':<34} {'caught by':<100} seconds")
    survived = []
    for entry in (entry for entry in entries if entry["name"] not in stale):
        changed = mutated(work, entry)
        started = time.monotonic()
        try:
            for path, (_, text) in changed.items():
                path.write_text(text)
            compiled, found = suite.find(suites_of(entry))
            if not compiled:
                stale.append(entry["name"])
                print(f"STALE {entry['name']}: does not compile:\n{found}", flush=True)
                continue
        finally:
            for path, (text, _) in changed.items():
                path.write_text(text)
        seconds = time.monotonic() - started
        if found:
            table(entry["name"], found, seconds)
        else:
            survived.append(entry["name"])
            table(entry["name"], "SURVIVED", seconds)
    for name in survived:
        print(f"survived: {name}")
    for name in stale:
        print(f"stale: {name}")
    return 1 if survived or stale else 0


if __name__ == "__main__":
    sys.exit(main())
