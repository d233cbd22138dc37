"""Runs the integration tests of Kafka's Java clients against robust-server, with one server for each.

    scripts/install-peers.sh kafka-tests
    pytest tests/kafka-java -k Share
    KAFKA_TESTS='.*Re2J.*' pytest tests/kafka-java

`KAFKA_TESTS` is a regular expression for CLASS.METHOD. The tests mostly wait, so one JVM runs `KAFKA_THREADS` (8) of them
at once. `expected_failures.toml` lists the tests that fail. A listed test that passes is an error, so that the list shrinks.
Those with `skip` need several brokers or the inside of one, and are not run. Those with `flaky` can have either result.
"""

import os
import subprocess
import tomllib
from pathlib import Path

import pytest

from harness.kafka import JVM_OPTIONS, cache
from harness.server import binary

HERE = Path(__file__).parent
# The other classes of the jar test the inside of a Kafka broker, its plugins, or several brokers.
CLASSES = [
    "consumer.ShareConsumerTest",
    "consumer.ConsumerIntegrationTest",
    "consumer.PlaintextConsumerAssignTest",
    "consumer.PlaintextConsumerCallbackTest",
    "consumer.PlaintextConsumerCloseTest",
    "consumer.PlaintextConsumerCommitTest",
    "consumer.PlaintextConsumerFetchTest",
    "consumer.PlaintextConsumerPollTest",
    "consumer.PlaintextConsumerSubscriptionTest",
    "consumer.PlaintextConsumerTest",
    "producer.ProducerCompressionTest",
    "producer.ProducerFailureHandlingTest",
    "producer.ProducerIntegrationTest",
    "TransactionsExpirationTest",
    "TransactionsWithMaxInFlightOneTest",
    "admin.AdminFenceProducersTest",
    "admin.ConcurrentListOffsetsRequestTest",
    "admin.DynamicGroupConfigIntegrationTest",
]
# Only these tests of the following classes work with one broker and without its inside.
PARTIAL_CLASSES = {
    "admin.DeleteTopicTest": ["testDeleteTopicWithAllAliveReplicas", "testDeleteTopicAlreadyMarkedAsDeleted"],
    "admin.ListOffsetsIntegrationTest": ["testListMaxTimestampWithEmptyLog"],
    "producer.ProducerIdExpirationTest": [
        "testProducerIdExpirationWithNoTransactions",
        "testTransactionAfterTransactionIdExpiresButProducerIdRemains",
    ],
    "producer.ProducerSendWhileDeletionTest": ["testSendWhileTopicGetRecreated"],
}
SELECTION = os.environ.get("KAFKA_TESTS")
FAILURES = tomllib.loads((HERE / "expected_failures.toml").read_text()).get("failure", [])
EXPECTED = {name for failure in FAILURES for name in failure["tests"]}
SKIPPED = {name for failure in FAILURES if failure.get("skip") for name in failure["tests"]}
FLAKY = {name for failure in FAILURES if failure.get("flaky") for name in failure["tests"]}


@pytest.fixture(scope="session")
def results(request, tmp_path_factory):
    """Runs all selected classes, and returns the directory of their results."""
    directory = tmp_path_factory.mktemp("kafka-java")
    classes = [item.callspec.params["name"] for item in request.session.items]
    others = [rf"{name.rpartition('.')[2]}\.(?!(?:{'|'.join(tests)})$).*" for name, tests in PARTIAL_CLASSES.items()]
    selection = f"(?!(?:{'|'.join([*SKIPPED, *others])})$)(?:{SELECTION or '.*'})"
    command = ["java", *JVM_OPTIONS, "-Xmx2g", "-cp", f"{cache()}/peers/kafka-tests/*"]
    command += [HERE / "Runner.java", binary(), directory, os.environ.get("KAFKA_THREADS", "8"), selection]
    subprocess.run(command + classes, stdin=subprocess.DEVNULL, check=True)
    return directory


@pytest.mark.parametrize("name", [*CLASSES, *PARTIAL_CLASSES])
def test_class(name, results):
    prefix = name.rpartition(".")[2] + "."
    failures = {path.name: (path / "result").read_text() for path in sorted(results.glob(prefix + "*"))}
    problems = []
    for test, failure in failures.items():
        if "panicked at" in (results / test / "server.log").read_text():
            problems.append(f"{test}: the server panicked; see {results / test}")
        elif failure and test not in EXPECTED:
            problems.append(f"{test}: {failure}")
        elif not failure and test in EXPECTED - FLAKY:
            problems.append(f"{test} passes now: remove it from expected_failures.toml")
    if not SELECTION:
        assert failures, "the class has no tests"
        missing = EXPECTED - SKIPPED - failures.keys()
        problems += [f"{test} does not exist" for test in missing if test.startswith(prefix)]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
