"""Rules whose destination refuses records, their alarms, and the replay of their dead letters."""

import contextlib

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from harness import librdkafka, mqtt
from harness.differential import Mosquitto
from harness.tasks import payloads, replay, send, set_up, stream, table, wait_for_alarms, wait_for_status

LARGE = "x" * 300
STREAMS = stream("in") + stream("dead-letter")


def limit_output(server, size):
    entry = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
    admin, topic = AdminClient(librdkafka.settings(server)), ConfigResource("topic", "out", incremental_configs=[entry])
    admin.incremental_alter_configs([topic])[topic].result()


@pytest.fixture(params=["pipeline", "mqtt", "kafka"])
def rule(request, configured, tmp_path):
    """A server whose stream `out` refuses large records, the path of its rule, and a function that feeds it."""
    streams, keys = STREAMS + stream("out", max_message_bytes=200), {"name": "r", "from_": "in/#", "to": "out/a"}

    def feed(values):
        send(origin, [("in/a", value) for value in values])

    with contextlib.ExitStack() as stack:
        if request.param == "pipeline":
            server = origin = configured(streams + table("pipeline", **keys))
        elif request.param == "kafka":
            origin = configured(stream("in"))
            keys |= {"from_": "in", "url": "kafka://{}:{}".format(*origin.address("kafka"))}
            server = configured(streams + table("connector", type="source", **keys))
        else:
            address = stack.enter_context(contextlib.closing(Mosquitto(tmp_path))).address
            client = stack.enter_context(mqtt.Client(address))
            server = configured(
                streams + table("connector", type="source", url="mqtt://{}:{}".format(*address), **keys)
            )

            def feed(values):
                for value in values:
                    client.publish("in/a", value, 1)

        path = "pipelines/r" if request.param == "pipeline" else "connectors/r"
        wait_for_status(server, path, state="running")
        yield server, path, feed


def test_rule_keeps_its_position_until_its_destination_is_repaired(rule):
    server, path, feed = rule
    values = [f"{number}{LARGE}" for number in range(5)]
    feed(values)
    assert "refuses every record" in wait_for_status(server, path, state="retrying")["error"]
    server.kill_and_restart()
    wait_for_alarms(server, "rule_failing")
    limit_output(server, 1000)
    wait_for_status(server, path, state="running", sent=5)
    # A source cannot take back a record that overtakes a refused one at the moment of the repair.
    order = list if path == "pipelines/r" else sorted
    assert (order(payloads(server, "out")), payloads(server, "dead-letter")) == (values, [])


@pytest.mark.parametrize(
    ("rule", "count"), [("pipeline", 5), ("mqtt", 5), ("pipeline", 4500), ("kafka", 4500)], indirect=["rule"]
)
def test_refused_records_become_dead_letters_after_a_success_and_can_be_replayed(rule, count):
    server, path, feed = rule
    feed([LARGE] * (count - 1) + [LARGE * 4])
    wait_for_status(server, path, state="retrying", dead_lettered=0)
    feed(["small"])
    wait_for_status(server, path, state="rejecting", sent=1, dead_lettered=count)
    wait_for_alarms(server, "rule_dead_letters")
    limit_output(server, 1000)
    api = set_up(server)
    # Only the last record fails again, so the second replay has no other one.
    for again in (0, 1):
        status = replay(api, path)
        assert (status["replayed"], status["dead_lettered"]) == (count + again, count + again + 1)
    assert payloads(api, "out").count(LARGE) == count - 1


def test_corrected_pipeline_gets_its_dead_letters_with_their_senders(configured):
    def pipeline(condition):
        select = {"sender": "client_id", "t": "value.t"}
        return table("pipeline", name="r", from_="in/#", to="out/a", filter=condition, select=select)

    server = configured(STREAMS + stream("out") + pipeline("value.temp > 0"))
    with mqtt.Client(server.address("mqtt"), client_id="pump") as client:
        client.publish("in/a", '{"t": 1}', 1)
    wait_for_status(server, "pipelines/r", dead_lettered=1)
    server.stop()
    server.more = STREAMS + stream("out") + pipeline("value.t > 0")
    server.start()
    api = set_up(server)
    replay(api, "pipelines/r")
    assert payloads(api, "out") == ['{"sender":"pump","t":1}']
    assert len(payloads(api, "in")) == 1
