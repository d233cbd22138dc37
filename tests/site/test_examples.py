"""Runs the programs in docs/examples and compares their output with the pages that include them."""

import os
import re
import select
import shutil
import subprocess

import pytest

from harness.config import PROTOCOLS
from harness.server import Server
from harness.waiting import wait_until
from pages import DOCS, blocks, pages

EXAMPLES = DOCS / "examples"
EXPECTED_OUTPUT = {
    "mqtt": "factory/line1/temp 21.5",
    "kafka": "42 one shirt",
    "nats": "hello anna",
    "amqp": "resize cat.png",
}
DEFAULT_PORTS = {"1883": "mqtt", "9092": "kafka", "4222": "nats", "5672": "amqp", "8081": "rocketmq", "8088": "http"}


def to_free_ports(text, ports):
    """Replaces the default ports in a program with the ports of a test server."""
    return re.sub(rf"\b({'|'.join(DEFAULT_PORTS)})\b", lambda found: str(ports[DEFAULT_PORTS[found[1]]]), text)


def command(language, directory, cache):
    """Returns the command that runs the example in this language."""
    clients = cache / "examples"
    return {
        "py": [cache / "venv/bin/python", directory / "example.py"],
        "go": [go(cache), "run", "./" + directory.name],
        "java": ["java", "-cp", f"{clients}/jars/*", directory / "Example.java"],
        "js": ["node", directory / "example.js"],
    }[language]


def go(cache):
    """Returns the Go toolchain that install-clients.sh downloaded if the system's Go is too old, or else `go`."""
    found = sorted((cache / "bin").glob("go1.*"))
    return found[-1] if found else "go"


@pytest.mark.parametrize("language", ["py", "go", "java", "js"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_example_prints_expected_output(protocol, language, cache, tmp_path):
    server = Server(tmp_path)
    try:
        examples = tmp_path / "examples"
        shutil.copytree(EXAMPLES, examples)
        for path in (examples / protocol).iterdir():
            path.write_text(to_free_ports(path.read_text(), server.ports))
        done = subprocess.run(
            [str(part) for part in command(language, examples / protocol, cache)],
            cwd=examples,
            env=os.environ | {"NODE_PATH": str(cache / "examples/node_modules")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert (done.returncode, done.stdout.strip()) == (0, EXPECTED_OUTPUT[protocol]), done.stderr
    finally:
        server.close()


def test_share_group_example_gets_an_order_of_the_transaction_example(cache, tmp_path):
    server = Server(tmp_path)

    def program(name):
        source = to_free_ports((EXAMPLES / name / "example.py").read_text(), server.ports)
        return [cache / "venv/bin/python", "-u", "-c", source]

    consumer = subprocess.Popen(program("kafka-share-group"), stdout=subprocess.PIPE, text=True)

    def has_output():
        # The group gets only the records that follow its start.
        subprocess.run(program("kafka-transactions"), check=True, timeout=60)
        return select.select([consumer.stdout], [], [], 2)[0]

    try:
        wait_until(has_output, "the share group has a record", 60)
        assert consumer.stdout.readline().strip() in ("b'one shirt' 1", "b'two hats' 1")
    finally:
        consumer.kill()
        consumer.wait()
        server.close()


@pytest.mark.parametrize(
    ("protocol", "output"),
    [
        ("amqp10", "resize cat.png"),
        ("rocketmq", "hello"),
        ("mq9", "hello"),
        ("mcp", "hello"),
        ("mcp-worker", "HELLO"),
        ("a2a", "For how many?\nBooked for four."),
    ],
)
def test_python_example_prints_expected_output(protocol, output, cache, tmp_path):
    server = Server(tmp_path, more='[agents]\nmcp_endpoints = ["mail -> mq9_* shout"]\n')
    try:
        program = to_free_ports((EXAMPLES / protocol / "example.py").read_text(), server.ports)
        done = subprocess.run([cache / "venv/bin/python", "-c", program], capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stdout.strip()) == (0, output), done.stderr
    finally:
        server.close()


def test_jms_example_prints_expected_output(cache, tmp_path):
    server, source = Server(tmp_path), tmp_path / "Example.java"
    try:
        source.write_text(to_free_ports((EXAMPLES / "jms/Example.java").read_text(), server.ports))
        program = ["java", "-cp", cache / "peers/amqp10-java/*", source]
        done = subprocess.run(program, capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stdout.strip()) == (0, "invoice for one shirt"), done.stderr
    finally:
        server.close()


def test_every_example_is_shown_on_a_page():
    shown = {EXAMPLES / block.example for page in pages() for block in blocks(page) if block.example}
    assert set(EXAMPLES.glob("*/?xample.*")) <= shown


@pytest.mark.parametrize("page", [page for page in pages() if any(one.example for one in blocks(page))])
def test_page_shows_current_examples(page):
    for block in (one for one in blocks(page) if one.example):
        source = (EXAMPLES / block.example).read_text()
        if os.environ.get("SITE_WRITE"):
            (DOCS / page).write_text((DOCS / page).read_text().replace(block.text, source))
        else:
            assert block.text == source, f"docs/{page}:{block.line} is outdated; run the test with SITE_WRITE=1"


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_protocol_page_shows_example_output(protocol):
    assert EXPECTED_OUTPUT[protocol] in (DOCS / "guides/clients" / f"{protocol}.md").read_text()
