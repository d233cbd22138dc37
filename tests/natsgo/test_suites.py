"""Runs the test suites of nats.go against robust-server, with one process for each Go test.

    scripts/install-clients.sh natsgo
    pytest tests/natsgo -k 'jetstream and TestCreateStream'
    pytest tests/natsgo --nodes 3

The suites request their servers from the program in `tester`, which translates the configuration of nats-server and
starts robust-server. `expected_failures.toml` lists the tests that fail. A listed test that passes is an error, so
that the list shrinks.
"""

import contextlib
import fcntl
import os
import signal
import subprocess
import tempfile
import tomllib
from pathlib import Path

import pytest

from harness.config import WORKERS
from harness.server import binary, plain_environment

PROGRAMS = Path(os.environ.get("ROBUSTMQ_CACHE", Path.home() / ".cache/robustmq")) / "natsgo"
# The directory of each suite in the nats.go module.
SUITES = {"core": "test", "micro": "micro/test", "jetstream": "jetstream/test"}
# nats-server acknowledges a message before it syncs it, so the time limits of the tests leave no room for a sync of
# each publish. The servers therefore store their data in memory where the system has such a file system.
DATA_ROOT = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
# Further arguments of the tester for single tests.
TESTER_ARGUMENTS = {
    # The test expects a restart to delete a consumer in memory, which survives the restart of one node of a cluster.
    "core/TestJetStreamOrderedConsumerRecreateAfterReconnect": ["-restart-all"],
    # These tests expect a restart within 100 ms, which is less than the start of a cluster node's process takes.
    "core/TestOptions": ["-relay"],
    "core/TestReconnectWaitJitter": ["-relay"],
    # The test limits its buffer only after it has subscribed, and fails if all messages have arrived by then. Without
    # the pause, that happens in a few of every hundred runs, also with nats-server.
    "core/TestJetStreamOrderedConsumerSlowConsumer": ["-relay", "-pause-after", "consumer_create_response"],
    # The test cancels its context at the 50th message, and fails if `Subscribe` has not returned by then. That also
    # happens with nats-server.
    "core/TestJetStreamSubscribeContextCancel": ["-relay", "-pause-after", "consumer_create_response"],
}
# No other test runs at the same time as one of these. They need a reply within a few milliseconds, or thousands of
# round trips within a few seconds.
RUN_ALONE = {
    "core/TestContextEncodedRequestWithTimeout",
    "core/TestContextRequestWithCancel",
    "core/TestContextRequestWithDeadline",
    "core/TestJetStreamOrderedConsumerSlowConsumer",
    "core/TestJetStreamStreamInfoWithSubjectDetails",
    "core/TestJetStreamSubscribeContextCancel",
    "core/TestKeyValueWatcherStopTimer",
    "core/TestOldContextRequestWithCancel",
    "core/TestOldContextRequestWithDeadline",
    "core/TestPullSubscribeConsumerDeleted",
    "jetstream/TestConsumerNames",
    "jetstream/TestConsumerOverflow",
    "jetstream/TestConsumerUnpin",
    "jetstream/TestConsumerPinned",
    "jetstream/TestConsumerPrioritized",
    "jetstream/TestListConsumers",
    "jetstream/TestObjectStoreGetObjectContextTimeout",
    "jetstream/TestPublishWithScheduleRollup",
    "jetstream/TestPullConsumerFetchBytesCancelBuffered",
    "jetstream/TestPullConsumerFetchDelayedReader",
    "jetstream/TestPullConsumerMessages",
    "jetstream/TestSubjectsFilterPaging",
}


def list_tests(suite):
    # Without TESTER_NATS_URL, the program would start a service of its own.
    environment = os.environ | {"TESTER_NATS_URL": "unused"}
    names = subprocess.check_output([PROGRAMS / suite, "-test.list", "^Test"], env=environment, text=True)
    return [f"{suite}/{name}" for name in names.split()]


TESTS = sorted((name for suite in SUITES for name in list_tests(suite)), key=RUN_ALONE.__contains__)
FAILURES = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text())["failure"]
REASONS = {name: failure["reason"] for failure in FAILURES for name in failure["tests"]}


@contextlib.contextmanager
def running_tester(directory, *arguments):
    """Yields the URL of a new tester, whose output and that of its servers go to `servers.log`."""
    with tempfile.TemporaryDirectory(prefix="natsgo", dir=DATA_ROOT, ignore_cleanup_errors=True) as data:
        with (directory / "servers.log").open("w") as log:
            tester = subprocess.Popen(
                [PROGRAMS / "tester", "-dir", data, *arguments],
                env=plain_environment() | {"ROBUST_SERVER_NODE_WORKERS": str(WORKERS)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )
        with tester:
            try:
                url = tester.stdout.readline().strip()
                # With an empty URL, the suites would silently test their embedded nats-server.
                assert url.startswith("nats://"), (directory / "servers.log").read_text()
                yield url
            finally:
                os.killpg(tester.pid, signal.SIGKILL)


def run_go_test(name, directory, seconds, *tester_arguments):
    """Returns whether a Go test passed, its output, and the log of its servers."""
    suite, test = name.split("/")
    with running_tester(directory, *tester_arguments) as url:
        done = subprocess.run(
            [PROGRAMS / suite, "-test.v", "-test.run", f"^{test}$", "-test.timeout", f"{seconds}s"],
            cwd=PROGRAMS / "source" / SUITES[suite],
            env=os.environ | {"TESTER_NATS_URL": url},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
    passed = done.returncode == 0 and f"--- PASS: {test} " in done.stdout
    return passed, done.stdout, (directory / "servers.log").read_text()


@pytest.fixture
def cpu_lock(name, tmp_path_factory):
    """Holds a lock that all workers of pytest share. A test that runs alone holds it exclusively."""
    directory = tmp_path_factory.getbasetemp().parent
    with (directory / "cpu.lock").open("w") as lock:
        # The second lock keeps other tests from overtaking one that waits.
        with (directory / "queue.lock").open("w") as queue:
            fcntl.flock(queue, fcntl.LOCK_EX)
            fcntl.flock(lock, fcntl.LOCK_EX if name in RUN_ALONE else fcntl.LOCK_SH)
        yield


@pytest.mark.usefixtures("cpu_lock")
@pytest.mark.parametrize("name", TESTS)
def test_suite(name, tmp_path, request):
    reference, seconds = request.config.getoption("--reference"), request.config.getoption("--seconds")
    arguments = ["-server", binary(), "-nodes", str(request.config.getoption("--nodes"))]
    arguments += TESTER_ARGUMENTS.get(name, [])
    passed, output, log = run_go_test(name, tmp_path, seconds, *(["-reference"] if reference else arguments))
    print(output[:20_000], log[-10_000:], sep="\n")
    if f"\n--- SKIP: {name.partition('/')[2]} " in output:
        pytest.skip("nats.go skips this test")
    assert "panicked at" not in log, "the server panicked"
    if name in REASONS and not reference:
        assert not passed, "the test passes now: remove it from expected_failures.toml"
        pytest.xfail(REASONS[name])
    if not passed:
        pytest.fail("the Go test failed", pytrace=False)
    # A few tests check only the client and never contact the tester.
    assert reference or "tester at " not in output or "started robust-server" in log


@pytest.mark.parametrize("name", ["core/TestSimplePublish", "micro/TestServiceBasics", "jetstream/TestCreateStream"])
def test_suite_fails_without_robust_server(name, tmp_path):
    """Proves that no suite falls back to the nats-server that is linked into it."""
    passed, output, _ = run_go_test(name, tmp_path, 60, "-server", "/bin/false")
    assert not passed and "robust-server exited during its start" in output, output


def test_listed_tests_exist():
    assert not (REASONS.keys() | TESTER_ARGUMENTS.keys() | RUN_ALONE) - set(TESTS)
