"""Every command and every configuration of the documentation does what its page says.

A command may fail only where the page shows what it says then.
With SITE_WRITE=1 a page that shows something else is corrected instead.
"""

import os

import pytest

from harness.server import run_cli
from pages import SHOWN, blocks, matches, pages, steps, write_output

READY = "curl -s --retry 50 --retry-delay 1 --retry-connrefused http://127.0.0.1:8088/health/ready"


def test_lines_are_compared_with_room_for_what_changes():
    assert matches(["a ... c", "...", "z"], ["a b c", "1", "2", "z "])
    assert matches(["a", "..."], ["a"])
    assert not matches(["a"], ["a", "b"])
    assert not matches(["a ... c"], ["a b d"])


@pytest.mark.parametrize("page", pages())
def test_the_commands_of_a_page_print_what_it_shows(page, terminal):
    found = [step for block in blocks(page) if block.language == "console" for step in steps(block)]
    if not found:
        return
    if not any(step.command.startswith("robust-server start") for step in found):
        terminal.run("robust-server start --set node.log=warn &")
        assert terminal.run(READY)[1] == 0
    moved = 0
    for step in found:
        output, status = terminal.run(step.command)
        if os.environ.get("SITE_WRITE") and not matches(step.output, output):
            step.line += moved
            moved += len(output) - len(step.output)
            write_output(page, step, output)
            continue
        shown, printed = "\n".join(step.output), "\n".join(output)
        assert matches(step.output, output), (
            f"docs/{page}:{step.line}: {step.command}\n--- shown\n{shown}\n--- printed\n{printed}"
        )
        assert status == 0 or any(line.strip() != "..." for line in step.output), (
            f"docs/{page}:{step.line}: {step.command}\nended with {status}, and the page does not show why:\n{printed}"
        )


@pytest.mark.parametrize("page", pages())
def test_the_configurations_of_a_page_are_valid(page, tmp_path):
    for block in blocks(page):
        if block.language == "toml":
            path = tmp_path / "robust.toml"
            path.write_text(block.text)
            done = run_cli("config", "check", "--config", path)
            assert done.returncode == 0, f"docs/{page}:{block.line}: {done.stderr}"


@pytest.mark.parametrize("page", pages())
def test_nothing_on_a_page_is_left_untested(page):
    for block in blocks(page):
        included = block.text.startswith("{{#include ../examples/")
        assert block.language in ("console", "sh", "toml", *SHOWN) or included, (
            f"docs/{page}:{block.line}: a block of {block.language or 'no language'} that no test runs"
        )
