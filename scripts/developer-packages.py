#!/usr/bin/env python3
"""Packs existing Linux programs and the test fixtures into the wheel and the npm package `robustmq-server`."""

import argparse
import base64
import gzip
import hashlib
import io
import json
import os
import platform
import stat
import subprocess
import tarfile
import tomllib
import zipfile
from pathlib import Path

import notices

ROOT = Path(__file__).resolve().parent.parent
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
SUMMARY = "A message broker for MQTT, Kafka, NATS, AMQP and RocketMQ, with test fixtures"
PROGRAMS = ("robust-server", "robust-ctl", "robust-bench")
NODE_CPUS = {"x86_64": "x64", "aarch64": "arm64"}
METADATA = f"""Metadata-Version: 2.1
Name: robustmq-server
Version: {VERSION}
Summary: {SUMMARY}
License: Apache-2.0
Requires-Python: >=3.9
"""
ENTRY_POINTS = """[console_scripts]
robustmq-server = robustmq_server.__main__:main

[pytest11]
robustmq_server = robustmq_server.plugin
"""


def read(directory, paths):
    """Returns the content of each file by its name in `directory` of an archive."""
    return {f"{directory}/{path.name}": path.read_bytes() for path in sorted(paths)}


def stripped(program):
    """Returns the content of a program without its symbol names, which are a third of the server."""
    content = program.read_bytes()
    if not content.startswith(b"\x7fELF"):
        return content

    # Unlike the system's `strip`, the tool of the Rust toolchain supports every architecture.
    libraries = Path(notices.output_of("rustc", "--print=target-libdir").strip())
    command = [libraries.parent / "bin/rust-objcopy", "--strip-all", program, "-"]
    # Without the component `llvm-tools`, the tool does not find the toolchain's LLVM library by itself.
    sysroot = notices.output_of("rustc", "--print=sysroot").strip()
    return subprocess.check_output(command, env=os.environ | {"LD_LIBRARY_PATH": f"{sysroot}/lib"})


def mode(name):
    return 0o755 if Path(name).name in PROGRAMS else 0o644


def record_line(name, content):
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
    return f"{name},sha256={digest},{len(content)}\n"


def documents_of(options):
    """Returns the licenses and the bills of materials of the programs, by file name."""
    target = f"{options.machine}-unknown-linux-{'musl' if options.static else 'gnu'}"
    return notices.documents(notices.Build(features=options.features, target=target))


def write_wheel(options, programs, documents):
    stem = f"robustmq_server-{VERSION}"
    info = f"{stem}.dist-info"
    systems = ("manylinux_2_17", "musllinux_1_1") if options.static else ("linux",)
    platforms = [f"{system}_{options.machine}" for system in systems]
    tags = "".join(f"Tag: py3-none-{name}\n" for name in platforms)

    files = read("robustmq_server", ROOT.glob("packaging/python/robustmq_server/*.py"))
    files |= {f"{stem}.data/scripts/{name}": content for name, content in programs.items()}
    for name, content in documents.items():
        # PEP 770 and PEP 639 name these directories.
        directory = "sboms" if name.endswith(".cdx.json") else "licenses"
        files[f"{info}/{directory}/{name}"] = content
    files[f"{info}/METADATA"] = METADATA.encode()
    files[f"{info}/entry_points.txt"] = ENTRY_POINTS.encode()
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: robustmq\nRoot-Is-Purelib: false\n{tags}".encode()
    record = "".join(record_line(name, content) for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    with zipfile.ZipFile(options.output / f"{stem}-py3-none-{'.'.join(platforms)}.whl", "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (stat.S_IFREG | mode(name)) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED, options.level)


def write_npm_package(options, programs, documents):
    cpu = NODE_CPUS[options.machine]
    manifest = {
        "name": "robustmq-server",
        "version": VERSION,
        "description": SUMMARY,
        "license": "Apache-2.0",
        "main": "index.js",
        "types": "index.d.ts",
        "bin": {"robustmq-server": "bin/robust-server"} | {name: f"bin/{name}" for name in PROGRAMS},
        "os": ["linux"],
        "cpu": [cpu],
    }
    files = read("package", ROOT.glob("packaging/npm/index.*"))
    files |= {f"package/{name}": content for name, content in documents.items()}
    files |= {f"package/bin/{name}": content for name, content in programs.items()}
    files["package/package.json"] = json.dumps(manifest, indent=2).encode()

    path = options.output / f"robustmq-server-{VERSION}-linux-{cpu}.tgz"
    with gzip.GzipFile(path, "wb", options.level, mtime=0) as file, tarfile.open(fileobj=file, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = mode(name)
            archive.addfile(entry, io.BytesIO(content))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of the programs")
    parser.add_argument("output", type=Path, help="the directory for the packages")
    parser.add_argument("--machine", choices=NODE_CPUS, default=platform.machine())
    parser.add_argument("--static", action="store_true", help="the programs are linked with musl")
    parser.add_argument("--features", help="the Cargo features of the programs (default: those of `make build`)")
    parser.add_argument("--level", type=int, default=9, help="the compression level")
    options = parser.parse_args()

    programs = {name: stripped(options.programs / name) for name in sorted(PROGRAMS)}
    documents = documents_of(options)
    options.output.mkdir(parents=True, exist_ok=True)
    write_wheel(options, programs, documents)
    write_npm_package(options, programs, documents)


if __name__ == "__main__":
    main()
