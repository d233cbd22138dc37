"""The notices and the bills of materials of the builds that are shipped. Only the native build must exist."""

import importlib
import json
import subprocess
from pathlib import Path

import pytest

from documents import PROGRAMS, check_documents, check_program
from harness.paths import ROOT
from harness.server import binary

MACHINES = ["x86_64", "aarch64"]
OPTIONAL = {"RocksDB", "libc++", "candle-core", "Zig runtime", "react", "Apache Kafka message definitions"}


def write(directory, *options):
    subprocess.run([ROOT / "scripts/notices.py", directory, *options], check=True)
    return (directory / "third-party-notices.txt").read_text()


def names(program, directory):
    return {component["name"] for component in check_documents(program, directory).values()}


@pytest.mark.parametrize("machine", MACHINES)
def test_release_names_all_its_parts(machine, tmp_path):
    notices = write(tmp_path, f"--target={machine}-unknown-linux-musl", "--features=server/full", "--zig")
    assert names("robust-server", tmp_path) >= OPTIONAL | {"musl", "AWS-LC", "mimalloc", "Zstandard"}
    for program in ("robust-ctl", "robust-bench"):
        assert not names(program, tmp_path) & {"RocksDB", "libc++", "candle-core", "react"}

    # The crate `cel` has no license file, RocksDB has copied xxHash, and Parquet has a NOTICE file.
    for holder in ("Tokio Contributors", "Clark McCauley", "Yann Collet", "Apache Arrow", "The Inter Project Authors"):
        assert holder in notices
    # The queue of `futures-channel` has its license only in its source file.
    assert "Dmitry Vyukov" in notices
    assert "GNU GENERAL PUBLIC LICENSE" not in notices


@pytest.mark.parametrize("machine", MACHINES)
def test_edge_build_names_only_its_parts(machine, tmp_path):
    write(tmp_path, f"--target={machine}-unknown-linux-musl", "-pserver", "--no-default-features", "--features=edge")
    assert names("robust-server", tmp_path) & (OPTIONAL | {"musl", "BoringSSL"}) == {"musl", "BoringSSL"}
    assert not (tmp_path / "robust-ctl.cdx.json").exists()


def test_musl_of_rust_has_the_version_in_the_bill_of_the_edge_build(tmp_path):
    """The bill takes the version from Zig's copy of musl, but the edge build links Rust's."""
    target = "--target=x86_64-unknown-linux-musl"
    write(tmp_path, target, "-pserver", "--no-default-features", "--features=edge")
    (musl,) = [one for one in check_documents("robust-server", tmp_path).values() if one["name"] == "musl"]

    libraries = subprocess.check_output(["rustc", target, "--print=target-libdir"], text=True).strip()
    assert f"\0{musl['version']}\0".encode() in Path(libraries, "self-contained/libc.a").read_bytes()


def test_native_programs_match_their_bills(tmp_path):
    write(tmp_path)
    for program in PROGRAMS:
        check_program(Path(binary()).with_name(program), tmp_path)

    bill = json.loads((tmp_path / "robust-server.cdx.json").read_text())
    scopes = {component["name"]: component["scope"] for component in bill["components"]}
    assert (scopes["tokio"], scopes["serde_derive"], scopes["cc"]) == ("required", "excluded", "excluded")
    assert "musl" not in scopes


@pytest.mark.parametrize("options", [["--features=server/full"], ["--no-default-features", "--features=server/edge"]])
def test_check_fails_when_the_bill_is_of_another_build(options, tmp_path):
    write(tmp_path, *options)
    check_documents("robust-server", tmp_path)
    with pytest.raises(AssertionError):
        check_program(Path(binary()), tmp_path)


def test_generator_fails_when_c_code_is_not_listed(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts")
    notices = importlib.import_module("notices")
    others = [library for library in notices.BUNDLED["library"] if library["name"] != "mimalloc"]
    monkeypatch.setitem(notices.BUNDLED, "library", others)
    with pytest.raises(SystemExit, match="libmimalloc-sys .* compiles C code"):
        notices.documents(notices.Build())
