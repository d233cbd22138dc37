"""Dead letters that neither of their queues counts, because they are being written, survive crashes (ADR 104)."""

import contextlib

from harness import amqp, kafka
from harness.nats import with_nats
from harness.server import Server, preloaded
from harness.waiting import wait_until

BODIES = [b"%05d" % number for number in range(20_000)]
OVERFLOW = {
    "x-max-length": 0,
    "x-overflow": "reject-publish-dlx",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "dead",
}


def counted(server):
    with amqp.connect(server.address("amqp")) as connection:
        channel = connection.channel()
        return sum(channel.queue_declare(name, passive=True).method.message_count for name in ("dead", "full"))


def crash_after_some_progress(server):
    before = counted(server)
    wait_until(lambda: counted(server) > before + 2_000, "further dead letters are written", 60, 0.1)
    assert counted(server) < len(BODIES)
    server.kill()


def test_each_dead_letter_arrives_once_after_crashes_during_slow_syncs(tmp_path):
    slow = preloaded("slow_syncs", tmp_path) | {"SLOW_SYNCS_DIR": "/"}
    with contextlib.closing(Server(tmp_path)) as server:
        with_nats(server.address("nats"), lambda nats: nats.jetstream().add_stream(name="jobs", subjects=["jobs"]))
        with amqp.connect(server.address("amqp")) as connection:
            channel = connection.channel()
            channel.queue_declare("dead", durable=True)
            channel.queue_declare("full", durable=True, arguments=OVERFLOW)
            channel.queue_bind("full", "amq.topic", "jobs")
        server.stop()

        server.start(slow)
        with kafka.RawClient(server.address("kafka")) as wire:
            assert kafka.produce(wire, "jobs", kafka.batch([(None, body, []) for body in BODIES])).error_code == 0
        for environment in (slow, slow, None):
            crash_after_some_progress(server)
            server.start(environment)

        wait_until(lambda: counted(server) == len(BODIES), "no message is missing", 60, 0.1)
        with amqp.connect(server.address("amqp")) as connection:
            channel = connection.channel()
            assert sorted(iter(lambda: channel.basic_get("dead", auto_ack=True)[2], None)) == BODIES
