"""Fixtures for the documentation tests."""

import os
import sys
from pathlib import Path

import pytest

from terminal import Terminal


@pytest.fixture(scope="session")
def cache():
    """Returns the directory into which `scripts/install-clients.sh docs` installs mdBook and the example clients."""
    directory = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq")
    assert (directory / "go-examples.stamp").exists(), "run `scripts/install-clients.sh docs`, or use `make site`"
    return directory


@pytest.fixture
def terminal(tmp_path):
    opened = Terminal(tmp_path, Path(sys.executable))
    yield opened
    opened.close()
