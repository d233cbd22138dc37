"""Runs the commands with which both READMEs send a first message, and compares their output."""

import pytest

from pages import blocks
from test_commands import READY


@pytest.mark.parametrize("name", ["README.md", "README.zh-CN.md"])
def test_first_message_arrives_through_every_protocol(name, terminal):
    build, commands, expected = (block.text for block in blocks(f"../{name}"))
    assert [line.partition("#")[0].strip() for line in build.splitlines()] == ["make run", "make test"]
    terminal.run("bin/robust-server start &")
    assert terminal.run(READY)[1] == 0
    # The subshell is the second terminal, whose `wait` does not wait for the server.
    output, status = terminal.run(f"(\nset -e\n{commands})")
    assert (sorted(output), status) == (sorted(expected.splitlines()), 0)
