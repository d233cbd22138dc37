"""A limit that is reached is reported with its setting, and the reference lists it."""

import json
import re

from harness import kafka, mqtt
from harness.api import Api
from harness.nats import RawClient
from harness.paths import ROOT
from harness.waiting import wait_until

REFERENCE = ROOT / "docs/reference/limits.md"
# The ways in which the source names a limit for an error, the log and the metric.
NAMED_LIMIT = re.compile(r'(?:Error::limit|\bexceeds|reached_limits::report)\(\s*"([^";]+)')


def settings():
    source = (ROOT / "crates/shared/model/src/reached_limits.rs").read_text()
    return re.findall(r'\(\s*"([^"]+)",\s*"([^"]+)",?\s*\)', source)


def test_reference_lists_all_named_limits():
    page = REFERENCE.read_text().replace("`", "")
    sources = (path.read_text().split("\nmod tests {")[0] for path in ROOT.glob("crates/*/*/src/**/*.rs"))
    named = {f"| {limit} |" for source in sources for limit in NAMED_LIMIT.findall(source)}
    variants = re.findall(r'=> "([^";]+)', (ROOT / "crates/shared/broker-api/src/limit.rs").read_text())
    assert named
    assert variants
    named |= {f"| {limit} |" for limit in variants}
    rows = [*sorted(named), *(f"| {limit} | {setting} |" for limit, setting in settings())]
    assert [row for row in rows if row not in page] == [], "add these rows to docs/reference/limits.md"


def test_named_settings_exist():
    reference = (ROOT / "docs/reference/config.md").read_text()
    for _, setting in settings():
        for section, key in re.findall(r"(\w+)\.(\w+)", setting):
            assert f"`ROBUST_SERVER_{section}_{key}`".upper() in reference, setting


def test_reached_limits_are_logged_and_counted_with_their_settings(configured):
    server = configured("[limits]\nmax_subscriptions = 1\nmax_tenants = 0\n[mq9]\nmax_groups_per_mailbox = 1\n")
    with RawClient(server.address("nats")) as client:

        def call(operation, **fields):
            body = json.dumps(fields)
            return client.send(f"PUB $mq9.AI.{operation} _INBOX.a {len(body)}\r\n{body}\r\n").message()[4]

        client.send("SUB _INBOX.a 1\r\n")
        call("MAILBOX.CREATE", name="box")
        assert b'"code"' not in call("MSG.FETCH.box", group_name="one")
        assert b"raise mq9.max_groups_per_mailbox" in call("MSG.FETCH.box", group_name="two")
        assert client.send("SUB other 2\r\n").next_line().startswith(b"-ERR")
    assert Api(server).request("POST", "setup", {"user": "admin", "password": "admin-password"})[0] < 300
    admin = Api(server, "admin", "admin-password")
    assert "raise limits.max_tenants" in str(admin.request("PUT", "tenants/other", {}))
    assert_reported(server, "groups per mailbox", "subscriptions per connection", "tenants")


def test_limits_of_groups_partitions_and_stream_subscriptions_are_settings(configured):
    limits = "max_partitions = 1100\nmax_stream_subscriptions = 20\nmax_group_members = 1\nmax_group_offsets = 2\n"
    server = configured("[limits]\n" + limits)
    with kafka.RawClient(server.address("kafka")) as wire:
        kafka.create_topic(wire, "small")
        kafka.create_topic(wire, "large", 1_100)
        assert kafka.produce(wire, "large", kafka.batch([(None, b"x", [])]), partition=1_099).error_code == 0
        topics = [("large", 1_101, None)]
        (result,) = wire.call("CreatePartitions", 1, topics=topics, timeout_ms=10_000, validate_only=False).results
        assert "raise limits.max_partitions" in result.error_message

        join = {"group_id": "members", "session_timeout_ms": 10_000, "protocol_type": "x", "protocols": [("x", b"")]}
        member_id_required, group_max_size_reached = 79, 81
        for code in member_id_required, group_max_size_reached:
            assert wire.call("JoinGroup", 4, **join).error_code == code
        topics = [("large", [(partition, 0, "") for partition in range(3)])]
        (result,) = wire.call("OffsetCommit", 5, group_id="offsets", topics=topics).topics
        assert [partition.error_code == 0 for partition in result.partitions] == [True, True, False]
    with mqtt.Client(server.address("mqtt")) as client:
        assert [client.subscribe(f"$stream/small/{n}").is_failure for n in range(21)] == [False] * 20 + [True]
    assert_reported(server, "partitions per stream", "stream subscriptions per connection")
    assert_reported(server, "members per consumer group", "committed offsets per group")


def assert_reported(server, *limits):
    for limit in limits:
        setting = dict(settings())[limit]
        assert f'robust_limits_reached_total{{limit="{limit}",setting="{setting}"}} 1\n' in server.http("/metrics")[1]
        line = f"limit of {limit} reached; use fewer or raise {setting}"
        wait_until(lambda line=line: line in server.log(), line)
