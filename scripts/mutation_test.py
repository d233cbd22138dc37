#!/usr/bin/env python3
"""Plants faults, one at a time, and expects the tests of the mutated crate to find each of them.

    scripts/mutations [--seeds N] [--list] [NAME]...

A suite that passes with the sync removed proves nothing. Each mutation is a table in a file of
scripts/mutations.d, in TOML:

    [[mutation]]
    name = "drop-group-sync"            # unique; given on the command line it is run alone
    why = "what would go wrong"
    [[mutation.edit]]
    file = "crates/storage-journal/src/wal.rs"
    find = '''exact text'''             # must stand in the file exactly once
    replace = '''what stands there instead'''

A text that is not found, or found twice, is an error: the mutation is stale and has to follow the
code. So is one that does not compile. The work goes on in a copy of the tracked files under the
system's temporary folder (MUTATIONS_DIR to choose another), with a target folder of its own that
later runs use again. Before the first mutation the suites must pass as they are.

Faults of storage and storage-journal are looked for by the crash tests first, then by the others of
storage-journal; those of another crate by the tests of that crate. MUTATIONS_BUILD is a command to
put before each compilation, such as `flock some-file`.

Prints a line for each mutation: who caught it first, and how long that took. Ends with 1 when one
survives or is stale, with 2 when a suite fails without any.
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
# The histories first: most is caught there or in the cases beside them. All of them are run only
# when the ones before have seen nothing.
ENGINE = [
    ("storage-journal", ["--test", "crashes"]),
    ("storage-journal", ["--tests"]),
]
SUITES = {
    "storage": [*ENGINE, ("storage", ["--tests"])],
    "storage-journal": ENGINE,
    "mqtt": [("mqtt", ["--tests"]), ("broker", ["--test", "exactly_once"])],
    "broker": [("broker", ["--tests"])],
}


def suites_of(entry):
    """What must find a mutation: the suites of the crates that it edits."""
    crates = [edit["file"].split("/")[1] for edit in entry["edit"]]
    unknown = [crate for crate in crates if crate not in SUITES]
    if unknown:
        sys.exit(f"{entry['name']}: no suite belongs to {unknown[0]}")
    listed = [suite for crate in crates for suite in SUITES[crate]]
    return [suite for at, suite in enumerate(listed) if suite not in listed[:at]]


def mutations():
    """All mutations of all lists, in order of their files."""
    found = []
    for path in sorted(LISTS.glob("*.toml")):
        for entry in tomllib.loads(path.read_text()).get("mutation", []):
            unknown = set(entry) - {"name", "why", "edit"}
            if unknown or not entry.get("edit") or not entry.get("why"):
                sys.exit(f"{path.name}: {entry.get('name')}: wants name, why and edit {unknown}")
            found.append(entry)
    names = [entry["name"] for entry in found]
    for name in names:
        if names.count(name) > 1:
            sys.exit(f"the name {name} is used twice")
    return found


def copy_to(work):
    """Brings the copy up to date; files that have not changed keep their time for cargo."""
    listed = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT, check=True, capture_output=True,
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
        shutil.copyfile(source, target)
    for path in work.rglob("*"):
        if path.is_file() and path not in wanted:
            path.unlink()


def mutated(work, entry):
    """The files that a mutation changes, with their old and new text."""
    changed = {}
    for edit in entry["edit"]:
        path = work / edit["file"]
        if not path.is_file():
            raise LookupError(f"{edit['file']} does not exist")
        old, text = changed.get(path, (path.read_text(),) * 2)
        count = text.count(edit["find"])
        if count != 1:
            raise LookupError(f"the text stands {count} times in {edit['file']}")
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
        """The compiler's words when it refuses, else nothing."""
        package, arguments = suite
        before = shlex.split(os.environ.get("MUTATIONS_BUILD", ""))
        built = subprocess.run(
            [*before, "cargo", "test", "--offline", "-q", "-p", package, *arguments, "--no-run"],
            cwd=self.work, env=self.environment, text=True, errors="replace",
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        return built.stdout if built.returncode != 0 else None

    def run(self, suite):
        """The first test that fails, else nothing; what comes after it tells nothing new."""
        package, arguments = suite
        command = ["cargo", "test", "--offline", "-p", package, *arguments, "--no-fail-fast"]
        with subprocess.Popen(
            command, cwd=self.work, env=self.environment, text=True, errors="replace",
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
        ) as running:
            patience = threading.Timer(1800, stop, [running])
            patience.start()
            try:
                for line in running.stdout:
                    failed = re.match(r"test (\S+) \.\.\. FAILED", line)
                    if failed:
                        return failed[1]
                in_time = patience.is_alive()
                ended_well = running.wait() == 0
            finally:
                patience.cancel()
                stop(running)
        if not in_time:
            return "(does not end)"
        return None if ended_well else "(does not end well)"

    def find(self, suites):
        """Runs suites until one fails: whether all were compiled, and what was told."""
        for suite in suites:
            refused = self.build(suite)
            if refused:
                return False, refused
            told = self.run(suite)
            if told:
                return True, told
        return True, None


def stop(running):
    """Ends a suite with all that it has started."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(running.pid, signal.SIGKILL)


def table(name, told, seconds):
    print(f"{name:<34} {told:<100} {seconds:>6.0f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--seeds", type=int, default=300, help="histories for each (300)")
    parser.add_argument("--list", action="store_true", help="only tell what there is")
    parser.add_argument("names", nargs="*", metavar="NAME")
    asked = parser.parse_args()

    entries = mutations()
    unknown = set(asked.names) - {entry["name"] for entry in entries}
    if unknown:
        sys.exit(f"no mutation {', '.join(sorted(unknown))}")
    entries = [entry for entry in entries if not asked.names or entry["name"] in asked.names]
    if asked.list:
        for entry in entries:
            print(f"{entry['name']:<34} {entry['why']}")
        return 0

    base = pathlib.Path(os.environ.get("MUTATIONS_DIR", tempfile.gettempdir() + "/mutations"))
    work, target = base / "copy", base / "target"
    work.mkdir(parents=True, exist_ok=True)
    copy_to(work)
    # All texts are looked up before the first long run.
    stale = []
    for entry in entries:
        try:
            mutated(work, entry)
        except LookupError as error:
            stale.append(entry["name"])
            print(f"STALE {entry['name']}: {error}", flush=True)
    suite = Suite(work, target, asked.seeds)
    # Each suite once, whatever is mutated.
    wanted = [suite for entry in entries for suite in suites_of(entry)]
    wanted = [suite for at, suite in enumerate(wanted) if suite not in wanted[:at]]
    _, told = suite.find(wanted)
    if told:
        print(f"a suite fails without any mutation: {told}")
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
