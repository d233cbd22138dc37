"""The release for this machine is built with a profile that matches its functions (ADR 33)."""

import os
import platform
import re
import subprocess
from pathlib import Path

TARGET = Path(os.environ["CARGO_TARGET_DIR"]) / f"{platform.machine()}-unknown-linux-musl"


def test_profile_names_the_functions_of_the_release():
    profiled = set(re.findall(rb"_ZN[\w.$]+17h[0-9a-f]{16}E", (TARGET / "server.profdata").read_bytes()))
    symbols = subprocess.run(["nm", TARGET / "release/robust-server"], check=True, stdout=subprocess.PIPE).stdout
    built = {line.split()[-1] for line in symbols.splitlines()}
    assert profiled
    # The other functions were inlined. If the symbol names differed between the builds, none would match.
    assert len(profiled & built) > len(profiled) // 4
