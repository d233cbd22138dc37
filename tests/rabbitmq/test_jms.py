"""Runs the uses of JMS against the other two brokers of the comparison in docs/reference/protocols/amqp10.md."""

import uuid
from pathlib import Path

from benchlib.environment import CACHE
from benchlib.servers import Server, free_ports

from harness import amqp
from harness.amqp10_clients import JMS_RESULTS, run_jms


def test_artemis_gives_all_expected_results(tmp_path, request):
    (port,) = free_ports(1)
    source = Path(__file__).with_name("artemis") / "Artemis.java"
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", CACHE / "peers/artemis/*", source, port]
    request.addfinalizer(Server("artemis", command, port, tmp_path, start_timeout=120).stop)
    assert run_jms(("127.0.0.1", port), "jms") == JMS_RESULTS


def test_rabbitmq_serves_only_queues_and_topics(rabbitmq):
    with amqp.connect(rabbitmq) as connection:
        queue = connection.channel().queue_declare(uuid.uuid4().hex, durable=True).method.queue
    results = run_jms(rabbitmq, queue, "/topic/")
    print(results)
    correct = [use for use in JMS_RESULTS if results[use] == JMS_RESULTS[use]]
    assert correct == ["queue", "plain-name", "temporary-queue", "topic", "changed-subscription"]
