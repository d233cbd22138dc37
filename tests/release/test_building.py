"""The commands of the documentation that build from the source or run tests; long runs are made short."""

import re
import subprocess

import pytest

from harness.server import plain_environment
from pages import DOCS, INSTALLING, blocks, pages

ROOT = DOCS.parent
INSTEAD = {
    r"SEEDS=\d+": "SEEDS=40",
    r"(--rounds |fuzz\.sh )\d+": r"\g<1>3",
    r"scripts/mutation_test\.py": "scripts/mutation_test.py --seeds 3 row-without-its-settle",
}
SHORT = {"FUZZ_SECONDS": "3", "KILL_ROUNDS": "3"}
SHOWN = {
    f"{page}:{block.line}": block.text
    for page in pages() if page != INSTALLING
    for block in blocks(page) if block.language == "sh"
}


@pytest.mark.parametrize("place", SHOWN)
def test_the_commands_of_a_block_succeed(place):
    commands = SHOWN[place]
    for pattern, instead in INSTEAD.items():
        commands = re.sub(pattern, instead, commands)
    subprocess.run(
        ["bash", "-exo", "pipefail", "-c", commands], cwd=ROOT, stdin=subprocess.DEVNULL, check=True, timeout=3600,
        env=plain_environment() | SHORT,
    )
