"""Spring JMS, Spring Integration and Camel give the same results on one node, on a cluster and on ActiveMQ Artemis."""

import contextlib
import subprocess
from pathlib import Path

import pytest
from benchlib.environment import CACHE

from harness.cluster import BalancedCluster
from harness.kafka import JVM_OPTIONS
from harness.management import Management
from harness.server import Server
from test_jms import Artemis

BROKERS = {"node": Server, "cluster": BalancedCluster, "artemis": Artemis}
RESULTS = {
    "spring-request-temporary": "re:a",
    "spring-request-reply-queue": "re:a",
    "spring-receive-selected": "a",
    "spring-listener-selector": "[a]",
    "spring-topic-selector": "[a]",
    "spring-browse": "[2500, 0]",
    "spring-poison": "10 attempts, 20 others, kept",
    "spring-poison-prefetch-1": "10 attempts, 20 others, kept",
    # No broker learns of these failures: Spring acknowledges first, and Qpid JMS recovers a session by itself.
    "spring-poison-auto": "1, lost",
    "spring-poison-recover": "endless",
    "spring-poison-recover-limited": "10, kept",
    "listener-poison": "10, kept",
    "listener-poison-prefetch-0": "10, kept",
    "listener-poison-dups-ok": "10, kept",
    "close-before-acknowledge": str(list(range(12))),
    "group-with-selectors": "[0, 2, null, 1]",
    "spring-rollback-order": "[0, 1, 1r, 2, 3, 4, 5]",
    "spring-template-uncached": str(list(range(12))),
    "spring-template-nowait": str(list(range(20))),
    "spring-transaction-manager": str(list(range(15))),
    "spring-priority": "[9, 4, 1]",
    "spring-message-groups": "0 out of order",
    "spring-body-types": "[String, byte[], HashMap, Date, String]",
    "spring-names": "[]",
    "spring-large-transaction": "20000",
    "spring-shared-durable": "30",
    "spring-pooled": "a",
    "integration-gateway-temporary": "re:a",
    "integration-gateway-reply-queue": "re:a",
    "camel-request-temporary": "re:a",
    "camel-request-reply-queue": "re:a",
    "camel-request-exclusive": "re:a",
    "camel-browse": "1",
    "camel-dead-letter": "a",
    "crash-spring": "1000 results, 1000 distinct",
    "crash-spring-failover": "1000 results, 1000 distinct",
    "crash-camel": "1000 results, 1000 distinct",
    "crash-camel-between-commits": "[not committed], 0 orders, 0 results",
    "crash-camel-request": "[re:a, re:b]",
}
# Artemis gives "::" and "#" in a name a meaning of its own.
ARTEMIS_RESULTS = RESULTS | {"spring-names": "[orders::billingTopic, price#1Queue, price#1Topic]"}
# Artemis counts no attempt for a released message.
ARTEMIS_RESULTS |= {name: "endless" for name in RESULTS if name.startswith("listener-poison")}


@pytest.fixture(scope="module", params=BROKERS)
def broker(request, tmp_path_factory):
    with contextlib.closing(BROKERS[request.param](tmp_path_factory.mktemp(request.param))) as broker:
        if not isinstance(broker, Artemis):
            # With the default delay, each of these scenarios would take more than two minutes.
            policy = {"pattern": "poison", "definition": {"delayed-retry-max": 50}}
            assert Management.of(broker).request("PUT", "policies/%2F/poison", policy)[0] == 201
        yield broker


@pytest.fixture(scope="module")
def applications(broker):
    source = Path(__file__).with_name("jms") / "Applications.java"
    url = "amqp://{}:{}".format(*broker.address("amqp"))
    command = ["timeout", "1800", "java", *JVM_OPTIONS, "-cp", CACHE / "peers/jms-applications/*", source, url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process
        process.terminate()


@pytest.mark.parametrize("scenario", RESULTS)
def test_scenario_gives_its_result(broker, applications, scenario):
    print(scenario, file=applications.stdin, flush=True)
    while (result := applications.stdout.readline().strip()) == "CRASH":
        broker.kill_and_restart()
        print(file=applications.stdin, flush=True)

    expected = [(ARTEMIS_RESULTS if isinstance(broker, Artemis) else RESULTS)[scenario]]
    if isinstance(broker, BalancedCluster) and scenario == "crash-camel-between-commits":
        # Only the leader is killed, and a connection to another node keeps its transaction.
        expected.append("[committed], 0 orders, 1 results")
    assert result in expected
