"""The size of the server that `make build` makes, and the constants that its linker merges to reach it (ADR 97)."""

import os
import platform
import re
import subprocess
from collections import defaultdict

import pytest

SERVER = os.environ["ROBUST_SERVER_BIN"]
MAX_STRIPPED_BYTES = 75_000_000
# The compiler has declared that the addresses of these constants do not matter.
UNNAMED = re.compile(r"anon\.|\.L|GCC_except_table")
# Named constants that their code only reads. Before you add one, check that nothing compares its address.
# If something does, add its symbol to `UNIQUE_CONSTANTS` in crates/programs/server/build.rs.
MAY_BE_MERGED = re.compile(
    r"""
    # Tables of Rust libraries.
    crc_fast::tables::.* | fearless_simd::.*::COMPRESS_16 | .*::(TOKEN_MAP|POW10|DEC_DIGITS_LUT|\w+_PAIRS)
    # Values that are returned by reference.
    | bit_vec::FALSE | <serde_json::.*::NULL | regex_automata::.*::THREAD_ID_\w+ | rustls::versions::\w+_VERSIONS
    | schema_registry::json_compatibility::CLOSED
    # Its address identifies this copy of the standard library, and is never compared with another constant.
    | panic_unwind::imp::CANARY
    # Tables and numbers of zstd and AWS-LC.
    | (LL|ML)_Code | zeroFilled | __PRETTY_FUNCTION__ | ONE | k(PSSZeroes|Zeros|OneLimbs|P\d+FieldR)
    | k(DefaultAdditionalData|ZeroPredResistance) | fiat_p256_one | p384_felem_one | mlkem_rej_uniform_table
    | iotas | jent_keccakp_iota_vals | (curve|edwards)25519_\w+_constant
    """,
    re.VERBOSE,
)

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="only the linker of x86-64 folds sections")


def named_constants():
    """Returns the names of the server's data objects by their address."""
    table = subprocess.check_output(["readelf", "--symbols", "--wide", "--demangle", SERVER], text=True)
    found = defaultdict(set)
    for address, name in re.findall(r"(?m)^ *\d+: (\w+) +[1-9]\d* OBJECT +\w+ +\w+ +\d+ (.+)", table):
        if not UNNAMED.match(name):
            found[address].add(name)
    return found


def test_stripped_server_stays_within_its_limit(tmp_path):
    subprocess.run(["strip", "-o", tmp_path / "server", SERVER], check=True)
    assert (tmp_path / "server").stat().st_size <= MAX_STRIPPED_BYTES


def test_only_reviewed_constants_share_an_address():
    merged = {name for names in named_constants().values() if len(names) > 1 for name in names}
    assert merged, "the linker has merged nothing, or the server has no symbols"

    # A C compiler appends a number to the name of a constant inside a function.
    names = {re.sub(r"\.\d+$", "", name) for name in merged}
    assert [name for name in sorted(names) if not MAY_BE_MERGED.fullmatch(name)] == []
