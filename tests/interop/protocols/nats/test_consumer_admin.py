"""Shared consumers in the admin API, robust-ctl, the metrics and /jsz."""

import json

from harness.api import Api
from harness.ctl import Ctl
from harness.servers import ADMIN_PASSWORD, start_with_admin
from test_jetstream_consumers import Wire


def test_consumer_is_shown_paused_resumed_and_deleted(robustmq, token, tmp_path):
    wire, ctl = Wire(robustmq), Ctl(tmp_path, robustmq)
    wire.stream(token, 5)
    wire.put(token)
    wire.pull(token, batch=2)
    first, _ = wire.next(), wire.next()
    wire.request(first[2], b"+ACK")
    wire.request(f"{token}.a", b"5")

    # The metric is read first, because a description makes the broker count the backlog.
    labels = f'stream="{token}",partition="0",consumer="c"'
    metrics = robustmq.http("/metrics")[1]
    assert f'robust_shared_consumer_records{{{labels},state="pending"}} 4' in metrics
    assert f'robust_shared_consumer_records{{{labels},state="unacked"}} 1' in metrics
    shown = ctl.json("consumer", "show", token, "c")
    assert (shown["pending"], shown["unacked"], shown["paused_until_ms"]) == (4, 1, None)
    assert len(shown.pop("clients")) == 1
    assert ctl.json("consumer", "list", token) == [shown]
    [account] = json.loads(robustmq.http("/jsz?consumers=true&config=true&raft=true")[1])["account_details"]
    [stream] = [stream for stream in account["stream_detail"] if stream["name"] == token]
    [info] = stream["consumer_detail"]
    assert (info["num_pending"], info["num_ack_pending"], info["config"]["durable_name"]) == (4, 1, "c")
    assert stream["config"]["subjects"] == [f"{token}.>"]

    ctl.run("consumer", "pause", token, "c")
    wire.pull(token, batch=1)
    info = wire.ok(f"CONSUMER.INFO.{token}.c")
    assert (info["paused"], info["num_waiting"]) == (True, 1)
    ctl.run("consumer", "resume", token, "c")
    assert wire.next()[3] == b"2"
    ctl.run("consumer", "delete", token, "c", "--yes")
    assert "not found" in ctl.run("consumer", "show", token, "c", code=5)
    actions = [event["action"] for event in Api(robustmq).all("audit")]
    assert {f"{action} consumer c of stream {token}" for action in ("pause", "resume", "delete")} <= set(actions)


def test_consumer_list_has_pages_and_follows_grants(tmp_path):
    password = ADMIN_PASSWORD
    server = start_with_admin(tmp_path)
    try:
        admin, ada = Api(server, "admin", password), Api(server, "ada", "passphrase")
        wire = Wire(server, **{"user": "admin", "pass": password})
        expected = [(stream, name) for stream in ("a", "a-b", "c") for name in "xyz"]
        for stream in ("a", "a-b", "b", "c"):
            wire.stream(stream)
        for stream, name in expected:
            wire.put(stream, name)

        def listed(api, query="", limit=2):
            return [(item["stream"], item["name"]) for item in api.all(f"consumers{query}", limit)]

        assert listed(admin) == listed(admin, limit=3) == expected
        assert listed(admin, "?match=y", 1) == expected[1::3]
        assert listed(admin, "?stream=a-b") == expected[3:6]
        admin.request("PUT", "users/ada", {"grants": ["allow describe stream c", "allow describe group y"]})
        admin.request("PUT", "users/ada/password", {"password": "passphrase"})
        assert listed(ada) == [("c", "y")]
        assert ada.request("GET", "consumers/c/x")[0] == 403
        assert ada.request("POST", "consumers/c/y/pause", {})[0] == ada.request("DELETE", "consumers/c/y")[0] == 403
    finally:
        server.close()
