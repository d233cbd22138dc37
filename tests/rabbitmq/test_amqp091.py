"""Runs the unchanged test suite of amqp091-go, with one process for each Go test.

`expected_failures.toml` lists the tests that fail. A listed test that passes is an error, so that the list shrinks.
The recovery tests close connections through the management API, which they expect on port 15672.
"""

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from benchlib.environment import CACHE

HTTP_PORT = 15672
SUITE = CACHE / "bin/amqp091-go"
TESTS = re.findall(r"^Test\w+$", subprocess.check_output([SUITE, "-test.list", "^Test"], text=True), re.MULTILINE)
FAILURES = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text()).get("failure", [])
REASONS = {name: failure["reason"] for failure in FAILURES for name in failure["tests"]}


def run_go_test(name, address, directory):
    return subprocess.run(
        [SUITE, "-test.v", "-test.run", f"^{name}$", "-test.timeout", "90s"],
        cwd=directory,
        env=os.environ | {"AMQP_URL": "amqp://guest:guest@{}:{}/".format(*address)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )


@pytest.mark.parametrize("name", TESTS)
def test_suite(name, address, tmp_path, request):
    done = run_go_test(name, address, tmp_path)
    print(done.stdout[:10_000])
    if f"\n--- SKIP: {name} " in done.stdout:
        pytest.skip("amqp091-go skips this test")
    passed = done.returncode == 0 and f"--- PASS: {name} " in done.stdout
    if name in REASONS and not request.config.getoption("--reference"):
        assert not passed, "the test passes now: remove it from expected_failures.toml"
        pytest.xfail(REASONS[name])
    if not passed:
        pytest.fail("the Go test failed", pytrace=False)


def test_suite_fails_without_broker(tmp_path):
    assert "--- FAIL" in run_go_test("TestIntegrationOpenClose", ("127.0.0.1", 1), tmp_path).stdout


def test_expected_failures_exist():
    assert not REASONS.keys() - set(TESTS)
