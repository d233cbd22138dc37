"""The release for this machine is built with a profile that matches its functions (ADR 33)."""

import os
import platform
import re
from pathlib import Path

TARGET = Path(os.environ["CARGO_TARGET_DIR"]) / f"{platform.machine()}-unknown-linux-musl"


def broker_functions(path):
    return set(re.findall(rb"_ZN6broker[\w.$]+?17h[0-9a-f]{16}E", path.read_bytes()))


def test_profile_names_the_functions_of_the_release():
    profiled = broker_functions(TARGET / "server.profdata")
    # The packaged binary has no symbols, so the names come from the library that was linked into it.
    built = broker_functions(max(TARGET.glob("release/deps/libbroker-*.rlib"), key=os.path.getmtime))
    assert profiled
    # The other functions were inlined. If the symbol names differed between the builds, none would match.
    assert len(profiled & built) > len(profiled) // 4
