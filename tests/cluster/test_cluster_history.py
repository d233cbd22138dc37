"""Every node returns the history of all nodes and tenants, and a new leader continues it (ADR 133)."""

import contextlib
import time

import pytest

from harness import mqtt
from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.history import FREQUENT, total, values, wait_for_value
from harness.tasks import send, stream, table, wait_for_status
from harness.waiting import let_time_pass, wait_until
from harness.webhook import Receiver


def test_history_is_the_same_through_each_node_and_survives_a_failover(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=2, more=FREQUENT)) as cluster:
        leader = cluster.found().settle()
        follower = cluster.others(leader)[0]
        Ctl(tmp_path, leader).run("setup", "--password-stdin", text="admin-password\n")
        admin, in_acme = (Api(follower, "admin", "admin-password") for _ in range(2))
        in_acme.headers["Tenant"] = "acme"
        assert admin.request("PUT", "tenants/acme?shard=2")[0] == 200
        assert in_acme.request("PUT", "queues/jobs", {})[0] == 200
        assert in_acme.request("POST", "messages", {"queue": "jobs", "value": {"text": "x"}})[0] < 300
        wait_for_value(in_acme, "queues/jobs/history", "ready", 1)

        # The partitions of this stream are on the data shards.
        assert admin.request("PUT", "streams/plant", {"filters": ["plant/#"], "partitions": 4})[0] < 300
        wait_for_value(admin, "streams/plant/history", "records", 0)
        client = mqtt.Client(follower.address("mqtt"), client_id="oven")
        client.paho.username_pw_set("admin", "admin-password")
        with client:
            for number in range(8):
                client.publish(f"plant/{number}", "x", 1)
            (connection,) = admin.all("connections?match=oven")
            for node in cluster.nodes:
                api = Api(node, "admin", "admin-password")
                history = wait_for_value(api, "streams/plant/history", "records", 8)
                # After three seconds, the samples before the first records can have been thinned out.
                assert values(history, "records")[0] + total(history, "appended") == 8
                wait_for_value(api, f"connections/{connection['id']}/history", "pending_bytes", 0)
                wait_for_value(api, f"nodes/{follower.name}/history", "connections", 1)

        let_time_pass(1, "the samples are stored")
        killed_ms = time.time() * 1000
        leader.kill()
        for path, figure, value in ("streams/plant", "records", 8), ("overview", "delayed", 0):
            history = wait_for_value(admin, f"{path}/history", figure, value, seconds=60)
            assert value in [old for ms, old in zip(history["times_ms"], values(history, figure)) if ms < killed_ms]


@pytest.mark.slow
def test_alarms_of_all_nodes_reach_a_webhook_and_survive_a_failover(tmp_path):
    with Receiver() as hook, contextlib.closing(Cluster(tmp_path, more=hook.alarm_sink())) as cluster:
        leader = cluster.found().settle()
        follower = cluster.others(leader, cluster.shard_leader(1))[0]
        follower.stop()
        follower.start({"ROBUST_SERVER_ALARMS_MAX_FSYNC_LATENCY": "0ms"})
        assert hook.next_alarm("slow_syncs")["node"] == follower.name

        cluster.settle()
        failed = cluster.shard_leader(1)
        failed.kill()
        while (alarm := hook.next_alarm("node_offline"))["message"] != f"The node {failed.name} is offline.":
            pass
        assert alarm["state"] == "raised"

        api = Api(cluster.others(failed)[0])
        assert len(wait_until(lambda: api.all("alarms?raised=true&match=node_offline"), "it is listed")) == 1
        marks = api.get("overview/marks")["marks"]
        assert [mark["node"] for mark in marks if mark.get("shard") == 1][-2] == failed.name
        assert [mark["node"] for mark in marks if mark["kind"] == "start"].count(follower.name) == 2
        assert follower.name in [alarm["node"] for alarm in api.all("alarms?match=slow_syncs")]


@pytest.mark.slow
def test_isolated_leader_tells_the_chat_nothing_that_its_successor_would_not_resolve(tmp_path):
    options = {"settings": {"election_timeout": "2s"}}
    with Receiver() as hook, contextlib.closing(Cluster(tmp_path, more=hook.alarm_sink(), **options)) as cluster:
        wait_for_status(cluster.found().settle(), "connectors/chat", state="running")
        others = cluster.others(cluster.shard_leader(1))
        for node in others:
            node.pause()
        try:
            let_time_pass(16, "the leader raises its alarms, and then gives up its epoch")
            changes = [body for _, _, body in hook.requests.queue]
        finally:
            for node in others:
                node.resume()
        assert not [one for one in changes if one["kind"] in ("quorum_lost", "shard_leader", "node_offline")]


@pytest.mark.slow
def test_alarm_moves_with_its_leader_and_is_not_cleared(tmp_path):
    watch = stream("plant") + table("pipeline", name="watch", from_="plant/+", silent_after="100ms")
    with Receiver() as hook, contextlib.closing(Cluster(tmp_path, more=watch + hook.alarm_sink())) as cluster:
        leader = cluster.found().settle()
        wait_for_status(leader, "pipelines/watch", state="running")
        send(leader, [("plant/oven", "on")])
        assert hook.next_alarm("silence")["state"] == "raised"

        for end_leadership in lambda node: cluster.hand_over(cluster.others(node)[0]), lambda node: node.kill():
            old = cluster.shard_leader(1)
            end_leadership(old)
            while ((change := hook.next_alarm("silence"))["state"], change["node"]) != ("moved", old.name):
                assert change["state"] != "cleared", change
            assert "plant/oven" in change["text"]
