#!/usr/bin/env python3
"""Writes the documents that accompany the programs: LICENSE, third-party-notices.txt and PROGRAM.cdx.json.

Pass the packages, the features and the target that `cargo build` got. The documents then name every crate of
`cargo tree`, the software in packaging/bundled.toml, and the packages of the web console. The bills of materials are
in the format CycloneDX 1.5. Crates that only run during the build have the scope "excluded".
"""

import argparse
import functools
import json
import os
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parent.parent
CACHE = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq")
BUNDLED = tomllib.loads((ROOT / "packaging/bundled.toml").read_text())
LICENSE_FILE = re.compile(r"(?i)((un)?licen[cs]e|copying|copyright|notice|authors)([-_.].*)?(?<!\.rs)")
UNSHIPPED_DIRECTORY = re.compile(r"test|bench|example")
# The words with which the BSD, MIT and ISC licenses begin, and the comments at the start of a Rust file.
GRANT = re.compile(r"Redistribution and use|Permission is hereby granted|Permission to use")
LEADING_COMMENTS = re.compile(r"(?s)(?:\s*(?://(?![/!])[^\n]*|/\*.*?\*/))+")
HEADER_CHARS_MAX = 8192
TREE_LINE = re.compile(r"(\d+)(\S+) v(\S+).*\|(\S*)")
C_BUILDERS = {"cc", "cmake"}
STANDARD_LIBRARY = "Rust standard library"
CONSOLE_FEATURE = "admin-http/standard"
# While this file exists, the Makefile builds with the feature of that name.
LOCAL_EMBEDDINGS = ROOT / "bin/.local-embeddings"
WIDTH = 100


@dataclass
class Component:
    """A crate, a bundled library or an npm package. `license` is an SPDX expression, and `texts` are its notices."""

    name: str
    version: str | None
    license: str
    texts: list[str]
    url: str | None = None
    purl: str | None = None
    is_linked: bool = True
    dependencies: set[str] = field(default_factory=set)

    @property
    def title(self):
        return f"{self.name} {self.version}" if self.version else self.name


def output_of(*command):
    environment = os.environ | {"PATH": f"{Path.home()}/.cargo/bin:{os.environ['PATH']}"}
    return subprocess.check_output(command, cwd=ROOT, env=environment, encoding="utf-8")


def read(path):
    return path.read_text(encoding="utf-8", errors="replace").strip("\n")


class Tree:
    """The output of `cargo tree`. A crate is a pair of its name and its version."""

    def __init__(self, arguments, edges):
        self.roots = []
        self.children = defaultdict(set)
        self.features = defaultdict(set)

        path = []
        listing = output_of("cargo", "tree", "-q", "--locked", *arguments, "-e", edges, "--prefix=depth", "-f{p}|{f}")
        for line in filter(None, listing.splitlines()):
            depth, name, version, features = TREE_LINE.match(line).groups()
            crate = (name, version)
            path[int(depth) :] = [crate]
            self.features[crate].update(filter(None, features.split(",")))
            if len(path) == 1:
                self.roots.append(crate)
            else:
                self.children[path[-2]].add(crate)

    def below(self, root):
        """Returns a crate with its direct and indirect dependencies."""
        found = {root}
        pending = [root]
        while pending:
            added = self.children[pending.pop()] - found
            found |= added
            pending += added
        return found


class Build:
    """One run of `cargo build`. Its packages share their features, so `cargo tree` gets all of them at once."""

    def __init__(self, packages=("server", "cli"), features=None, has_default_features=True, target=None, is_zig=False):
        self.rustc = dict(re.findall(r"(?m)^(\w+): (.+)", output_of("rustc", "-vV")))
        self.rust_documents = Path(output_of("rustc", "--print=sysroot").strip()) / "share/doc/rust"
        self.rust_libraries = Path(output_of("rustc", "--print=target-libdir").strip())
        self.target = target or self.rustc["host"]
        self.is_zig = is_zig

        if features is None:
            features = "server/local-embeddings" if LOCAL_EMBEDDINGS.exists() else ""
        self.arguments = [f"--package={name}" for name in packages]
        self.arguments += [f"--features={features}", f"--target={self.target}"]
        self.arguments += [] if has_default_features else ["--no-default-features"]
        self.used = Tree(self.arguments, "normal,build")
        self.linked = Tree(self.arguments, "normal,no-proc-macro")

        platforms = [f"--filter-platform={name}" for name in (self.target, self.rustc["host"])]
        metadata = output_of("cargo", "metadata", "-q", "--locked", "--format-version=1", "--all-features", *platforms)
        self.manifests = {(one["name"], one["version"]): one for one in json.loads(metadata)["packages"]}

    def directory(self, crate):
        return Path(self.manifests[crate]["manifest_path"]).parent

    def programs(self, root):
        return [target["name"] for target in self.manifests[root]["targets"] if "bin" in target["kind"]]

    def sources(self, linked):
        """Returns the directory of each name that `requires` in bundled.toml can have, if the program has it."""
        found = {"rust": self.rust_documents}
        if self.target.endswith("-musl"):
            found["musl"] = zig_directory()
        if self.is_zig:
            found["zig"] = zig_directory()
        for crate in linked:
            names = [crate[0], *(f"{crate[0]}/{feature}" for feature in self.linked.features[crate])]
            found |= dict.fromkeys(names, self.directory(crate))
        return found

    def components(self, root):
        """Returns the components of the programs of a package. The package itself comes first."""
        linked = self.linked.below(root)
        sources = self.sources(linked)
        crates = {crate: self.crate_component(crate, crate in linked) for crate in self.used.below(root)}
        program = crates.pop(root)

        libraries = [library for library in BUNDLED["library"] if sources.keys() >= set(library["requires"])]
        others = [self.library_component(library, sources[library["requires"][0]]) for library in libraries]
        if CONSOLE_FEATURE in sources:
            others += console_components()
        program.dependencies |= {component.title for component in others}

        # Cargo does not list the crates that are compiled into the standard library.
        (standard_library,) = [one for one in others if one.name == STANDARD_LIBRARY]
        for name, license in BUNDLED["standard_library_crates"].items():
            component = self.standard_library_crate(name, license)
            standard_library.dependencies.add(component.title)
            crates.setdefault((name, component.version), component).is_linked = True
        return [program, *others, *(crates[crate] for crate in sorted(crates))]

    def standard_library_crate(self, name, license):
        """Takes the version from the paths of the sources in the compiled crate. It is the same for all targets."""
        source = re.compile(rf"/{name}-(\d+\.\d+\.\d+)/src/".encode())
        compiled = self.rust_libraries.glob(f"lib{name.replace('-', '_')}-*.rmeta")
        found = source.search(b"".join(path.read_bytes() for path in compiled))
        if not found:
            sys.exit(f"notices.py: the standard library has no crate {name}. Correct packaging/bundled.toml.")

        version = found[1].decode()
        component = Component(name, version, license, [], purl=f"pkg:cargo/{name}@{version}")
        component.texts = self.standard_texts(component, authors=[])
        return component

    def library_component(self, library, directory):
        texts = [read(directory / name) for name in library.get("files", [])]
        for name, pattern in library.get("excerpts", {}).items():
            excerpts = ["".join(groups) for groups in matches(directory / name, pattern)]
            texts.append("\n".join(dict.fromkeys(excerpts)))
        if "text" in library:
            texts.append(library["text"])

        version = None
        if "version" in library:
            name, pattern = library["version"]
            version = ".".join(str(int(number)) for number in matches(directory / name, pattern)[0])
        elif library["name"] == STANDARD_LIBRARY:
            version = self.rustc["release"]
        purl = library["purl"] + (f"@{version}" if version else "")
        return Component(library["name"], version, library["license"], texts, library["url"], purl)

    def crate_component(self, crate, is_linked):
        name, version = crate
        manifest = self.manifests[crate]
        if not manifest["license"]:
            sys.exit(f"notices.py: {name} {version} declares no license. Replace this dependency.")

        compiles_c = any(child in C_BUILDERS for child, _ in self.used.children[crate])
        bundles_library = any(library["requires"][0] == name for library in BUNDLED["library"])
        if is_linked and compiles_c and not bundles_library and name not in BUNDLED["without_c_code"]:
            sys.exit(f"notices.py: {name} {version} compiles C code. Add its library to packaging/bundled.toml.")

        # Old manifests separate the alternatives with a slash.
        component = Component(name, version, re.sub(r" */ *", " OR ", manifest["license"]), [], manifest["repository"])
        component.is_linked = is_linked
        component.dependencies = {" ".join(child) for child in self.used.children[crate]}
        if not manifest["source"]:
            component.texts = [read(ROOT / "LICENSE")]
            return component

        component.purl = f"pkg:cargo/{name}@{quote(version)}"
        own, nested = license_files(self.directory(crate))
        component.texts = [read(path) for path in own] or self.standard_texts(component, manifest["authors"])
        # The directory of a bundled library also has the licenses of its unused parts, so bundled.toml selects them.
        if not bundles_library:
            component.texts += [read(path) for path in nested]
        if is_linked:
            component.texts += source_notices(self.directory(crate))
        return component

    def standard_texts(self, component, authors):
        """Returns the notices of a crate that was published without a license file."""
        paths = [self.rust_documents / f"licenses/{name}.txt" for name in component.license.split(" OR ")]
        texts = [read(path) for path in paths if path.exists()]
        if not texts:
            sys.exit(f"notices.py: {component.title} has no license file, and Rust has no text of {component.license}.")

        holders = ", ".join(authors) or f"The authors of {component.name}"
        return [f"Copyright (c) {holders}\n{component.url or ''}\nLicense: {component.license}", *texts]


def shipped_files(directory):
    """Yields the files of a crate, without its tests, benchmarks and examples."""
    for parent, directories, names in directory.walk():
        directories[:] = [name for name in directories if not UNSHIPPED_DIRECTORY.match(name)]
        yield from (parent / name for name in names)


def license_files(directory):
    """Returns the license files at the top of a crate, and those of the code that it has copied from elsewhere."""
    found = [
        path for path in shipped_files(directory) if LICENSE_FILE.fullmatch(path.name) or path.parent.name == "LICENSES"
    ]
    own = {path for path in found if path.parent in (directory, directory / "LICENSES")}
    return sorted(own), sorted(set(found) - own)


@functools.cache
def source_notices(directory):
    """Returns the licenses at the start of a crate's Rust files. Copied code often has its notice only there."""
    notices = {}
    for path in sorted(path for path in shipped_files(directory) if path.suffix == ".rs"):
        with path.open(encoding="utf-8", errors="replace") as file:
            comments = LEADING_COMMENTS.match(file.read(HEADER_CHARS_MAX))
        if comments and GRANT.search(comments[0]):
            notices[comments[0].strip("\n")] = None
    return list(notices)


def zig_directory():
    for directory in CACHE.glob("static/lib/python*/site-packages/ziglang"):
        return directory
    sys.exit("notices.py: the licenses of a static build come with Zig. Run `scripts/install-packers.sh static`.")


def matches(path, pattern):
    found = re.findall(pattern, read(path))
    return found or sys.exit(f"notices.py: {path} does not match {pattern}. Correct packaging/bundled.toml.")


def console_components():
    """Yields the packages of the console, with the notices that console/build/notices.ts has collected."""
    path = ROOT / "console/dist/third-party-notices.txt"
    if not path.exists():
        sys.exit(f"notices.py: {path} does not exist. Run `make console`.")
    for section in read(path).split(f"\n{'-' * 80}\n\n")[1:]:
        name, version, license, text = re.fullmatch(r"(?s)(\S+) (\S+) \((\S+)\)\n\n(.+)", section).groups()
        yield Component(name, version, license, [text], purl=f"pkg:npm/{quote(name)}@{version}")


def notices(components):
    """Lists the components, and then has each distinct text once, under the components to which it applies."""
    unique = {component.title: component for component in components}
    ordered = [unique[title] for title in sorted(unique, key=str.lower)]
    index = [f"{one.title} ({one.license}) {one.url or ''}".strip() for one in ordered]

    texts = {}
    for component in ordered:
        for text in component.texts:
            # Many copies of a license differ only in their line breaks.
            _, titles = texts.setdefault(" ".join(text.split()), (text, {}))
            titles[component.title] = None

    sections = ["The RobustMQ programs contain the following software, or were built with it.\n\n" + "\n".join(index)]
    for text, titles in texts.values():
        sections.append("".join(f"For {title}\n" for title in titles) + f"\n{text.rstrip()}")
    return f"\n\n{'=' * WIDTH}\n".join(sections) + "\n"


def bill_entry(component):
    entry = {
        "type": "library",
        "bom-ref": component.title,
        "name": component.name,
        "version": component.version,
        "scope": "required" if component.is_linked else "excluded",
        "licenses": [{"expression": component.license}],
        "purl": component.purl,
        "externalReferences": component.url and [{"type": "website", "url": component.url}],
    }
    return {key: value for key, value in entry.items() if value}


def bill_of_materials(program, components, build):
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": bill_entry(components[0]) | {"type": "application", "name": program},
            "properties": [{"name": "robustmq:cargo-arguments", "value": " ".join(build.arguments)}],
        },
        "components": [bill_entry(component) for component in components[1:]],
        "dependencies": [{"ref": one.title, "dependsOn": sorted(one.dependencies)} for one in components],
    }


def documents(build):
    """Returns the content of each document by its file name."""
    files = {"LICENSE": (ROOT / "LICENSE").read_text()}
    everything = []
    for root in build.used.roots:
        components = build.components(root)
        everything += components
        for program in build.programs(root):
            files[f"{program}.cdx.json"] = json.dumps(bill_of_materials(program, components, build), indent=1) + "\n"
    files["third-party-notices.txt"] = notices(everything)
    return {name: text.encode() for name, text in files.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("output", type=Path, help="the directory for the documents")
    parser.add_argument("-p", "--package", action="append", help="default: server and cli")
    parser.add_argument("--features", help="default: those of `make build`")
    parser.add_argument("--no-default-features", action="store_true")
    parser.add_argument("--target", help="default: this machine")
    parser.add_argument("--zig", action="store_true", help="Zig has linked the programs")
    options = parser.parse_args()

    packages = options.package or ("server", "cli")
    build = Build(packages, options.features, not options.no_default_features, options.target, options.zig)
    options.output.mkdir(parents=True, exist_ok=True)
    for name, content in documents(build).items():
        (options.output / name).write_bytes(content)


if __name__ == "__main__":
    main()
