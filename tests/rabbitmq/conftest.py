"""Command-line options, and the two brokers. `make rabbitmq` installs the programs and runs these tests."""

import contextlib

import pytest
from benchlib.servers import start_rabbitmq

from harness.server import Server


def pytest_addoption(parser):
    parser.addoption("--reference", action="store_true", help="run the applications against RabbitMQ instead")
    parser.addoption("--rabbitmq", metavar="HOST:PORT", help="use this RabbitMQ instead of starting one")
    parser.addoption("--seeds", type=int, default=30, help="the number of random command sequences")


@pytest.fixture(scope="session")
def rabbitmq(request, tmp_path_factory):
    """The address of a real RabbitMQ."""
    if given := request.config.getoption("--rabbitmq"):
        host, port = given.rsplit(":", 1)
        yield host, int(port)
        return
    plugins = "rabbitmq_management" if request.config.getoption("--reference") else ""
    server = start_rabbitmq(tmp_path_factory.mktemp("rabbitmq"), plugins=plugins)
    yield "127.0.0.1", server.port
    server.stop()


@pytest.fixture(scope="module")
def address(request, tmp_path_factory):
    """The AMQP address of the broker under test. A module can set `HTTP_PORT`."""
    if request.config.getoption("--reference"):
        yield request.getfixturevalue("rabbitmq")
        return
    sections = {"http": [f'listen = ["127.0.0.1:{getattr(request.module, "HTTP_PORT", 0)}"]']}
    with contextlib.closing(Server(tmp_path_factory.mktemp("server"), 2, sections=sections)) as server:
        yield server.address("amqp")
        assert server.process.poll() is None and "panicked at" not in server.log(), server.log()[-6000:]
