"""Runs every command and validates every configuration in the documentation.

A command may fail only if its page shows the error message. With SITE_WRITE=1, the test updates outdated output on
the pages instead of failing. With SITE_PICTURES=1, it also takes the screenshots of the pages.
"""

import os
import re

import pytest

from harness.server import run_cli
from pages import UNTESTED_LANGUAGES, Screenshot, blocks, matches, pages, screenshots, steps, write_output

STARTS_SERVER = re.compile(r"^(\S*/)?(robust-server start|cluster\.sh)")
READY = "curl -s --retry 50 --retry-delay 1 --retry-connrefused http://127.0.0.1:8088/health/ready"


def test_ellipsis_matches_variable_output():
    assert matches(["a ... c", "...", "z"], ["a b c", "1", "2", "z "])
    assert matches(["a", "..."], ["a"])
    assert not matches(["a"], ["a", "b"])
    assert not matches(["a ... c"], ["a b d"])


def follow(page, terminal):
    """Yields the commands of a page in order, and saves its files and screenshots between them."""
    pictures = screenshots(page) if os.environ.get("SITE_PICTURES") else []
    for part in sorted(blocks(page) + pictures, key=lambda part: part.line):
        if isinstance(part, Screenshot):
            terminal.capture(part)
        elif part.saved_as:
            (terminal.directory / part.saved_as).write_text(part.text)
        elif part.language == "console":
            yield from steps(part)


def pages_with_commands():
    for page in pages():
        if screenshots(page):
            yield pytest.param(page, marks=pytest.mark.screenshots)
        elif any(block.language == "console" for block in blocks(page)):
            yield page


@pytest.mark.parametrize("page", list(pages_with_commands()))
def test_commands_print_documented_output(page, terminal):
    commands = [step.command for block in blocks(page) if block.language == "console" for step in steps(block)]
    if not any(STARTS_SERVER.search(command) for command in commands):
        terminal.run("robust-server start --set node.log_level=warn &")
        assert terminal.run(READY)[1] == 0
    if page.startswith("tutorials/"):
        # A tutorial must tell its reader how to find the programs.
        terminal.run("PATH=/usr/local/bin:/usr/bin:/bin")
    moved = 0
    for step in follow(page, terminal):
        output, status = terminal.run(step.command)
        if os.environ.get("SITE_WRITE") and not matches(step.output, output):
            step.line += moved
            moved += len(output) - len(step.output)
            write_output(page, step, output)
            continue
        expected, actual = "\n".join(step.output), "\n".join(output)
        assert matches(step.output, output), (
            f"docs/{page}:{step.line}: {step.command}\n--- expected\n{expected}\n--- actual\n{actual}"
        )
        assert status == 0 or any(line.strip() != "..." for line in step.output), (
            f"docs/{page}:{step.line}: {step.command}\nexited with {status}, and the page does not show why:\n{actual}"
        )


@pytest.mark.parametrize("page", pages())
def test_configurations_are_valid(page, tmp_path):
    for block in blocks(page):
        # The commands of the page check a saved file, which can refer to other files.
        if block.language == "toml" and not block.saved_as:
            path = tmp_path / "robust.toml"
            path.write_text(block.text)
            # A profile has defaults for features that are off, which a configuration file must not set.
            is_profile = block.text.startswith("# Defaults for small devices")
            done = run_cli("config", "check", *(["--profile", "edge"] if is_profile else ["--config", path]))
            assert done.returncode == 0, f"docs/{page}:{block.line}: {done.stderr}"


@pytest.mark.parametrize("page", pages())
def test_every_code_block_has_a_known_language(page):
    for block in blocks(page):
        assert block.language in ("console", "sh", "toml", *UNTESTED_LANGUAGES) or block.saved_as or block.example, (
            f"docs/{page}:{block.line}: no test runs blocks of language {block.language!r}"
        )
