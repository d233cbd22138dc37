"""The release for this machine is built with a profile that matches its functions (ADR 33)."""

import os
import platform
import re
import subprocess
from pathlib import Path

from pgo import llvm_profdata

TARGET = Path(os.environ["CARGO_TARGET_DIR"]) / f"{platform.machine()}-unknown-linux-musl"
# Each such name contains a hash of the crate's build settings, so either all of them match or none.
BROKER_SYMBOL = re.compile(r"\b_R\w*_6broker\w*")


def broker_functions(*command):
    return set(BROKER_SYMBOL.findall(subprocess.check_output(command, text=True)))


def test_profile_names_the_functions_of_the_release():
    profdata = llvm_profdata()
    profiled = broker_functions(profdata, "show", "--all-functions", TARGET / "server.profdata")

    # The packaged binary has no symbols, so the names come from the library that was linked into it.
    library = max(TARGET.glob("release/build/broker/*/out/libbroker-*.rlib"), key=os.path.getmtime)
    built = broker_functions(profdata.with_name("llvm-nm"), "--quiet", library)
    assert len(profiled & built) > 100
