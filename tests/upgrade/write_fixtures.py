"""Writes the stored formats of a single node, a cluster, their recovery and a bucket stream with a given server, as fixtures."""

import argparse
import contextlib
import os
import sys
import tempfile
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("interop", "cluster")]

from archive import FIXTURES  # noqa: E402
from bucket import BucketServer  # noqa: E402
from deployment import TOPOLOGIES, Deployment  # noqa: E402
from recovery import Recovery  # noqa: E402
from state import write_all  # noqa: E402


def write_fixture(kind, path):
    with tempfile.TemporaryDirectory() as directory:
        if kind == "recovery":
            servers, write = Recovery(directory), Recovery.write
        elif kind == "bucket":
            servers, write = BucketServer(directory), BucketServer.write
        else:
            servers, write = Deployment(directory, kind), write_all
        with contextlib.closing(servers):
            try:
                write(servers)
            except BaseException:
                print(getattr(servers, "cluster", servers).log(), file=sys.stderr)
                raise
            servers.pack(path)


def find_fixture(name, scratch):
    """Returns the path of an archive. The build under test writes those of the version `current` into `scratch`."""
    version, _, kind = name.rpartition("-")
    if version != "current":
        return FIXTURES / f"{name}.tar.xz"
    path = scratch / f"{name}.tar.xz"
    write_fixture(kind, path)
    return path


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="the robust-server binary that writes the data")
    parser.add_argument("version", help="its version, which names the archives")
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = str(options.server.resolve())
    FIXTURES.mkdir(exist_ok=True)
    for kind in (*TOPOLOGIES, "recovery", "bucket"):
        path = FIXTURES / f"{options.version}-{kind}.tar.xz"
        write_fixture(kind, path)
        print(f"wrote {path.name} ({path.stat().st_size // 1024} KiB)")


if __name__ == "__main__":
    main()
