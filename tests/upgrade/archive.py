"""Packs directories into a fixture, together with notes about their content."""

import io
import json
import tarfile
import time
from pathlib import Path

FIXTURES = Path(__file__).with_name("fixtures")
# Every release adds its archives to the repository.
MAX_BYTES = 1 << 20


def pack(path, root, directories, notes):
    """Writes the notes and these directories below `root`, without owners and times."""
    found = [file for directory in directories for file in directory.rglob("*") if file.is_file()]
    files = {str(file.relative_to(root)): file.read_bytes() for file in found}
    files["notes.json"] = json.dumps(notes | {"written_at": int(time.time())}, indent=2).encode()
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as archive:
        for name, content in sorted(files.items()):
            assert bytes(root) not in content, f"{name} contains the path of the data directory"
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(content), 0o600
            archive.addfile(member, io.BytesIO(content))
    assert packed.tell() <= MAX_BYTES, f"{path.name} has {packed.tell()} bytes; write less state"
    with path.open("xb") as file:
        file.write(packed.getvalue())


def unpack(path, root):
    """Extracts an archive, and returns its notes."""
    with tarfile.open(path) as archive:
        archive.extractall(root, filter="data")
    return json.loads((root / "notes.json").read_text())


def names(*kinds):
    """Returns the names of these kinds of archives. The version `current` stands in while a kind has none."""
    found = []
    for kind in kinds:
        released = sorted(path.name.removesuffix(".tar.xz") for path in FIXTURES.glob(f"*-{kind}.tar.xz"))
        found += released or [f"current-{kind}"]
    return found
