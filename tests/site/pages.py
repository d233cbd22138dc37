"""Parses the documentation pages and their code blocks.

The language of a block decides how it is tested:

    console           A terminal session. Commands follow `$ ` and continue after `> `; other lines are output.
                      `...` matches any text within a line, or any number of lines if it stands alone.
    toml              A server configuration, which must be valid.
    sh                Build or installation commands, which tests/release runs.
    text, json, yaml  Not tested.
    any other         Must be a saved file or an example.

The line above a block can give it a role:

    Save ... as `NAME`:       The test writes the block to that file in the shell's current directory.
    <!-- example: PATH -->    The block is a copy of docs/examples/PATH, which is run as a program.

The line `<!-- screenshot: ROUTE -->` above an image makes it a picture of the web console at that point of the page.
ROUTE is a path such as `/queues?name=jobs`, or a full URL.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urljoin

DOCS = Path(__file__).resolve().parents[2] / "docs"
INSTALL_PAGE = "guides/deploy/install.md"
CONSOLE_URL = "http://127.0.0.1:8088"
UNTESTED_LANGUAGES = ("text", "json", "yaml")
FENCE = re.compile(r"^```([^\n`]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
EXAMPLE = re.compile(r"<!-- example: (\S+) -->\n\Z")
SAVED_FILE = re.compile(r"\b[Ss]ave\s[^:]*\sas\s`([^`]+)`:\n\n\Z")
SCREENSHOT = re.compile(r"^<!-- screenshot: (\S+) -->\n!\[[^\]]+\]\(([^)]+\.png)\)$", re.MULTILINE)


@dataclass
class Block:
    """A fenced code block with its language, its text, its first line number and the heading above it.

    `saved_as` is the name under which the reader saves the block, and `example` is a path in docs/examples.
    """

    language: str
    text: str
    line: int
    section: str
    saved_as: str | None
    example: str | None


@dataclass
class Step:
    """A command and its expected output."""

    command: str
    line: int
    output: list = field(default_factory=list)


@dataclass
class Screenshot:
    """An image file and the address in the web console that it shows."""

    url: str
    path: Path
    line: int


def pages():
    """Returns all pages in the order of the table of contents."""
    return re.findall(r"\]\(([^)]+\.md)\)", (DOCS / "SUMMARY.md").read_text())


def blocks(page):
    text = (DOCS / page).read_text()
    found = []
    for fence in FENCE.finditer(text):
        above = text[: fence.start()]
        headings = re.findall(r"^## (.+)", above, re.MULTILINE)
        roles = [role and role[1] for role in (SAVED_FILE.search(above), EXAMPLE.search(above))]
        found.append(Block(fence[1], fence[2], above.count("\n") + 2, headings[-1] if headings else "", *roles))
    return found


def screenshots(page):
    text = (DOCS / page).read_text()
    found = []
    for match in SCREENSHOT.finditer(text):
        path = (DOCS / page).parent.joinpath(match[2]).resolve()
        found.append(Screenshot(urljoin(CONSOLE_URL, match[1]), path, text.count("\n", 0, match.start()) + 1))
    return found


def steps(block):
    """Returns the commands of a console block."""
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
    """Replaces the expected output of a command on its page."""
    path = DOCS / page
    lines = path.read_text().splitlines()
    first = step.line + step.command.count("\n")
    lines[first : first + len(step.output)] = output
    path.write_text("\n".join(lines) + "\n")


def matches(expected, actual):
    """Returns whether the actual lines match the expected lines, which may contain `...`."""
    pattern = []
    for line in expected:
        if line.strip() == "...":
            pattern.append(r"(?:[^\n]*\n)*?")
        else:
            pattern.append(r"[^\n]*?".join(re.escape(part) for part in line.rstrip().split("...")) + r"[ ]*\n")
    text = "".join(line.rstrip() + "\n" for line in actual)
    return re.fullmatch("".join(pattern), text) is not None
