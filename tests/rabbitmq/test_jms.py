"""Runs the uses of JMS against the other two brokers of the comparison in docs/reference/protocols/amqp10.md."""

import contextlib
import uuid
from pathlib import Path

from benchlib.environment import CACHE
from benchlib.servers import Server, free_ports

from harness import amqp
from harness.amqp10_clients import JMS_RESULTS, run_jms


class Artemis:
    """ActiveMQ Artemis, with the methods of a test server."""

    def __init__(self, directory):
        (port,) = free_ports(1)
        source = Path(__file__).with_name("artemis") / "Artemis.java"
        command = ["java", "-XX:TieredStopAtLevel=1", "-cp", CACHE / "peers/artemis/*", source, port, directory]
        self.server = Server("artemis", command, port, directory, start_timeout=120)

    def address(self, _protocol):
        return "127.0.0.1", self.server.port

    def kill_and_restart(self):
        self.server.process.kill()
        self.server.process.wait()
        self.server.start()

    def close(self):
        self.server.stop()


def test_artemis_gives_all_expected_results(tmp_path):
    with contextlib.closing(Artemis(tmp_path)) as artemis:
        assert run_jms(artemis.address("amqp"), "jms") == JMS_RESULTS


def test_rabbitmq_serves_only_queues_and_topics(rabbitmq):
    with amqp.connect(rabbitmq) as connection:
        queue = connection.channel().queue_declare(uuid.uuid4().hex, durable=True).method.queue
    results = run_jms(rabbitmq, queue, "/topic/")
    print(results)
    correct = [use for use in JMS_RESULTS if results[use] == JMS_RESULTS[use]]
    assert correct == ["queue", "plain-name", "temporary-queue", "topic", "changed-subscription"]
