"""Checks the notices and the bills of materials against `cargo tree` and against the programs themselves.

This module needs only the standard library, because each job of a release uses it.
"""

import functools
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = {"robust-server", "robust-ctl", "robust-bench"}
# The C library in each of these crates, and words from the library's own license.
C_LIBRARIES = {
    "aws-lc-sys": ("AWS-LC", "Stephan Mueller"),
    "libmimalloc-sys": ("mimalloc", "Daan Leijen"),
    "librocksdb-sys": ("RocksDB", "The LevelDB Authors"),
    "ring": ("BoringSSL", "fiat-crypto authors"),
    "zstd-sys": ("Zstandard", "For Zstandard software"),
}
# Panic messages have the paths of their source files. The second prefix is that of the standard library's crates.
CRATE_PATH = re.compile(rb"(?:index\.crates\.io-|/cargo/registry/)[0-9a-f]{16}/([\w-]+?)-(\d+\.\d+\.\d+[\w.+-]*)/")


@functools.cache
def cargo_tree(arguments):
    """Returns NAME VERSION of each crate."""
    command = ["cargo", "tree", "-q", "--locked", "-e", "normal,build", "--prefix=none", *arguments.split()]
    tree = subprocess.check_output(command, cwd=ROOT, text=True)
    return {f"{name} {version}" for name, version in re.findall(r"(?m)^(\S+) v(\S+)", tree)}


def find(directory, name):
    (path,) = directory.rglob(name)
    return path


def check_documents(name, directory):
    """Checks the documents of a program for the build that its bill names. Returns the components by their title."""
    assert find(directory, "LICENSE").read_bytes() == (ROOT / "LICENSE").read_bytes()
    notices = find(directory, "third-party-notices.txt").read_text()
    bill = json.loads(find(directory, f"{name}.cdx.json").read_text())
    components = {one["bom-ref"]: one for one in [bill["metadata"]["component"], *bill["components"]]}
    assert [title for title, one in components.items() if not one["licenses"][0]["expression"]] == []

    # The packages of one build share their features, so a program can have more crates than its package alone.
    arguments = bill["metadata"]["properties"][0]["value"]
    others = r"--package=cli" if name == "robust-server" else r"--package=server|--features=\S*"
    crates = cargo_tree(re.sub(others, "", arguments))
    published = {title for title, one in components.items() if one.get("purl", "").startswith("pkg:cargo")}
    assert crates - components.keys() == set()
    (standard,) = [one["dependsOn"] for one in bill["dependencies"] if one["ref"].startswith("Rust standard library")]
    assert published - cargo_tree(arguments) <= set(standard)
    assert (components.keys() | cargo_tree(arguments)) - set(re.findall(r"(?m)^For (.+)", notices)) == set()

    libraries = [("Rust standard library", "The Rust Project Developers")]
    libraries += [C_LIBRARIES[crate] for crate in C_LIBRARIES.keys() & {title.split()[0] for title in crates}]
    if "-linux-musl" in arguments:
        libraries += [("musl", "Rich Felker"), ("libunwind", "LLVM Exceptions")]
    for library, words in libraries:
        assert library in {one["name"] for one in components.values()}
        assert words in notices, f"the notices lack the license of {library}"
    return components


def check_program(program, directory):
    """Also checks that the bill is that of this program's build."""
    components = check_documents(program.name, directory)
    content = program.read_bytes()
    named = {b" ".join(crate).decode() for crate in CRATE_PATH.findall(content)}
    assert named, f"{program} has no paths of crates"
    assert named - {title for title, one in components.items() if one["scope"] == "required"} == set()

    # The optional parts must not be in the bill of a program that lacks them either.
    for crate in ("rocksdb", "candle-core"):
        is_billed = any(title.startswith(f"{crate} ") for title in components)
        assert is_billed == any(title.startswith(f"{crate} ") for title in named), crate


def programs_in(directory):
    return {path.name: path for path in directory.rglob("robust-*") if path.name in PROGRAMS}


def check_package(directory):
    """Checks each program of an unpacked package or image, and returns their names."""
    programs = programs_in(directory)
    for program in programs.values():
        check_program(program, directory)
    return set(programs)


def unpack(package, directory):
    """Unpacks an archive, a Debian package, a wheel, an npm package or the file of an image."""
    if package.suffix == ".deb":
        subprocess.run(["dpkg-deb", "--extract", package, directory], check=True)
    elif package.suffix == ".tar":
        with tarfile.open(package) as image:
            (manifest,) = json.load(image.extractfile("manifest.json"))
            for name in manifest["Layers"]:
                with tarfile.open(fileobj=image.extractfile(name)) as layer:
                    layer.extractall(directory, filter="data")
    else:
        shutil.unpack_archive(package, directory, "zip" if package.suffix == ".whl" else "gztar")
