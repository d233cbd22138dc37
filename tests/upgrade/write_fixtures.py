"""Writes the data directories of a single node and of a cluster with a given server, and packs them as fixtures."""

import argparse
import contextlib
import os
import sys
import tempfile
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / name) for name in ("interop", "cluster")]

from deployment import FIXTURES, TOPOLOGIES, Deployment  # noqa: E402
from state import write_all  # noqa: E402


def write_fixture(topology, path):
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Deployment(directory, topology)) as deployment:
        try:
            deployment.create()
            write_all(deployment)
            deployment.stop()
        except BaseException:
            print(deployment.cluster.log(), file=sys.stderr)
            raise
        deployment.pack(path)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="the robust-server binary that writes the data")
    parser.add_argument("version", help="its version, which names the archives")
    options = parser.parse_args()
    os.environ["ROBUST_SERVER_BIN"] = str(options.server.resolve())
    FIXTURES.mkdir(exist_ok=True)
    for topology in TOPOLOGIES:
        path = FIXTURES / f"{options.version}-{topology}.tar.xz"
        write_fixture(topology, path)
        print(f"wrote {path.name} ({path.stat().st_size // 1024} KiB)")


if __name__ == "__main__":
    main()
