#!/usr/bin/env python3
"""Unpacks each package of a release for one architecture, checks its documents, and sends messages through its programs.

Programs for another architecture run under qemu-user. This script needs only the standard library.
"""

import argparse
import json
import os
import platform
import select
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from documents import PROGRAMS, check_package, programs_in, unpack

TIMEOUT_S = 120
MAX_WHEEL_BYTES = 40_000_000
DEBIAN_NAMES = {"x86_64": "amd64", "aarch64": "arm64"}
NODE_NAMES = {"x86_64": "x64", "aarch64": "arm64"}


def packages_for(machine):
    """Returns the names of the programs by the pattern of each package."""
    return {
        f"robustmq-{machine}-linux.tar.gz": PROGRAMS,
        f"robustmq_*_{DEBIAN_NAMES[machine]}.deb": PROGRAMS,
        f"robustmq_server-*_{machine}.whl": PROGRAMS,
        f"robustmq-server-*-linux-{NODE_NAMES[machine]}.tgz": PROGRAMS,
        f"robustmq-{machine}-image.tar": PROGRAMS - {"robust-bench"},
    }


@contextmanager
def dev_server(command, environment):
    """Yields the addresses of an empty server."""
    arguments = [*command, "dev", "--free-ports", "--json"]
    with subprocess.Popen(arguments, env=environment, stdout=subprocess.PIPE) as server:
        try:
            has_printed, _, _ = select.select([server.stdout], [], [], TIMEOUT_S)
            assert has_printed, "the server did not start"
            yield json.loads(server.stdout.readline())
        finally:
            server.kill()


def send_messages(directory, machine):
    emulator = [] if machine == platform.machine() else [f"qemu-{machine}-static"]
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    programs = programs_in(directory)
    # Python does not restore the modes of the files in a wheel.
    for path in programs.values():
        path.chmod(0o755)

    def run(name, *arguments):
        command = [*emulator, programs[name], *arguments]
        return subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT_S)

    with dev_server([*emulator, programs["robust-server"]], environment) as addresses:
        url = f"--url={addresses['http']}"
        run("robust-ctl", url, "publish", "plant/temp", "21.5 degrees", "--retain")
        assert "21.5 degrees" in run("robust-ctl", url, "tail", "plant/#", "--retained", "--count=1")

        if "robust-bench" in programs:
            mqtt = f"--address={urlsplit(addresses['mqtt']).netloc}"
            kafka = ["--consume=kafka", f"--consume-address={addresses['kafka']}"]
            report = json.loads(run("robust-bench", "pairs", mqtt, *kafka, "--qos=1", "--messages=100", "--json"))
            assert (report["traffic"]["expected"], report["traffic"]["lost"]) == (100, 0), report


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dist", type=Path, help="the directory of the packages")
    parser.add_argument("machine", choices=DEBIAN_NAMES)
    options = parser.parse_args()

    for pattern, programs in packages_for(options.machine).items():
        (package,) = options.dist.glob(pattern)
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            unpack(package, directory)
            assert check_package(directory) == programs
            send_messages(directory, options.machine)
        size = package.stat().st_size
        assert package.suffix != ".whl" or size <= MAX_WHEEL_BYTES, f"{package.name} has {size} bytes"
        print(f"ok: {package.name}, {size / 1e6:.1f} MB", flush=True)


if __name__ == "__main__":
    main()
