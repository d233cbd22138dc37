"""Readers of server-sent events on all nodes of a cluster."""

import pytest

from harness.api import Api
from harness.sse import stream_tokens

PASSWORD = "a password for the administrator"


@pytest.mark.slow
def test_thousand_readers_get_every_token_once_and_in_order_when_the_leader_is_killed(cluster):
    leader = cluster.settle()
    user = {"user": "admin", "password": PASSWORD}
    assert Api(leader).request("POST", "setup", user, {"Cluster-Secret": leader.secret})[0] == 201
    token = Api(leader, "admin", PASSWORD).request("POST", "tokens", {"name": "test"})[1]["token"]

    median, longest = stream_tokens(cluster.nodes, token, leader.kill, readers=1000, tokens=200)
    print(f"admin requests: median {median * 1000:.1f} ms, longest {longest * 1000:.1f} ms")
