"""Qpid JMS, rhea, and RabbitMQ's AMQP 1.0 clients for Java, Go and Python."""

import uuid

import pytest

from harness import amqp
from harness.amqp10_clients import JMS_RESULTS, run, run_jms

pytestmark = pytest.mark.on_cluster

PROTOCOL = "amqp"
# The uses that RobustMQ refuses, each with a word of its error.
REFUSED = {"no-local": "no-local"}


def new_queue(server):
    with amqp.connect(server.address("amqp")) as connection:
        return connection.channel().queue_declare(uuid.uuid4().hex, durable=True).method.queue


@pytest.fixture(scope="module")
def jms(module_server):
    if not module_server.is_robustmq:
        pytest.skip("tests/rabbitmq/test_jms.py has the results of other brokers")
    return run_jms(module_server.address("amqp"), new_queue(module_server))


@pytest.mark.parametrize("use", [use for use in JMS_RESULTS if use not in REFUSED])
def test_jms_use_works(server, jms, use):
    assert jms[use] == JMS_RESULTS[use]


@pytest.mark.parametrize("use", REFUSED)
def test_jms_use_is_refused(server, jms, use):
    assert jms[use].startswith("refused: ") and "amqp:not-implemented" in jms[use]
    assert REFUSED[use] in jms[use]


@pytest.mark.parametrize("language", ["java", "go", "python"])
def test_rabbitmq_client_declares_publishes_and_consumes(server, token, language):
    assert run(language, server.address("amqp"), token) == [
        "accepted book",
        "accepted lamp",
        "released vase",
        "queued 2",
        "received book",
        "received lamp",
        "received lamp",
    ]


def test_rhea_gets_its_replies_in_order(server):
    assert run("rhea", server.address("amqp"), new_queue(server)) == ["5000 replies"]
