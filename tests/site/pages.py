"""The pages of the documentation, and what in them can be run.

A `console` block is a session at a terminal: lines after `$ ` are commands (`> ` goes on with one),
the others are what they print. `...` stands for anything: alone on a line for any lines, within one
for any text. A `toml` block is a configuration of the server. A `sh` block builds or installs:
tests/release runs it. A block in another language than these
is included from docs/examples, where it is run as a program, or it is only shown: `text`, and
`json` and `yaml` of other programs.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
INSTALLING = "operations/install.md"
SHOWN = ("text", "json", "yaml")
FENCE = re.compile(r"^```([^\n`]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INCLUDE = re.compile(r"\{\{#include ([^}]+)\}\}")


@dataclass
class Block:
    """A fenced block: its language, its text, the line that it begins on, and the heading above it."""

    language: str
    text: str
    line: int
    section: str


@dataclass
class Step:
    """A command and the lines that it should print."""

    command: str
    line: int
    output: list = field(default_factory=list)


def pages():
    """All pages, in the order of the table of contents."""
    return re.findall(r"\]\(([^)]+\.md)\)", (DOCS / "SUMMARY.md").read_text())


def blocks(page):
    text = (DOCS / page).read_text()
    found = []
    for fence in FENCE.finditer(text):
        above = text[: fence.start()]
        headings = re.findall(r"^## (.+)", above, re.MULTILINE)
        found.append(Block(fence[1], fence[2], above.count("\n") + 2, headings[-1] if headings else ""))
    return found


def steps(block):
    """The commands of a console block."""
    found = []
    for number, line in enumerate(block.text.splitlines(), block.line):
        if line.startswith("$ "):
            found.append(Step(line[2:], number))
        elif line.startswith("> ") and found and not found[-1].output:
            found[-1].command += "\n" + line[2:]
        else:
            assert found, f"line {number}: output before any command"
            found[-1].output.append(line)
    return found


def write_output(page, step, output):
    """Puts what a command printed in the place of what its page shows."""
    path = DOCS / page
    lines = path.read_text().splitlines()
    first = step.line + step.command.count("\n")
    lines[first : first + len(step.output)] = output
    path.write_text("\n".join(lines) + "\n")


def matches(expected, got):
    """Whether lines are as a page shows them."""
    pattern = []
    for line in expected:
        if line.strip() == "...":
            pattern.append(r"(?:[^\n]*\n)*?")
        else:
            pattern.append(r"[^\n]*?".join(re.escape(part) for part in line.rstrip().split("...")) + r"[ ]*\n")
    text = "".join(line.rstrip() + "\n" for line in got)
    return re.fullmatch("".join(pattern), text) is not None
