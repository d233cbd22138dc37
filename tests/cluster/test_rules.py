"""Pipelines and connectors that are created at run time survive the loss of their node (ADR 145)."""

import contextlib

from harness.api import Api
from harness.cluster import Cluster
from harness.tasks import table
from harness.waiting import wait_until

ADMIN = {"user": "admin", "password": "correct horse"}
PIPELINE = table("pipeline", from_="in/#", to="out/all")
CONNECTOR = table("connector", type="sink", from_="none", url="http://127.0.0.1:1", authorization="sesame")


def test_rules_of_a_tenant_on_a_data_shard_fail_over(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=1)) as cluster:
        node = cluster.others(cluster.found().settle())[0]
        assert Api(node).request("POST", "setup", ADMIN)[0] == 201
        assert Api(node, **ADMIN).request("PUT", "tenants/acme")[1]["home_shard"] == 1

        def call(method, path, body=None):
            def attempt():
                status, answer = Api(node, **ADMIN).request(method, path, body, {"Tenant": "acme"})
                assert status < 300 or status == 503, answer
                return status < 300 and [answer]

            return wait_until(attempt, f"{method} {path} succeeds", 40, interval=0.2)[0]

        def copies():
            return [record["value"]["text"] for record in call("GET", "streams/out/records?offset=0")["items"]]

        def copy(text):
            call("POST", "messages", {"subject": "in/a", "value": {"text": text}})
            wait_until(lambda: text in copies(), f"{text} is copied", 40, interval=0.1)

        call("PATCH", "config", {"security.allowed_hosts": "127.0.0.1:1"})
        call("PUT", "streams/out", {"filters": ["out/#"]})
        call("PUT", "pipelines/copy", {"definition": PIPELINE})
        shown = call("PUT", "connectors/hook", {"definition": CONNECTOR})["definition"]
        call("POST", "connectors/hook/pause")
        copy("before")

        lost = cluster.shard_leader(1)
        lost.kill()
        node = cluster.others(lost)[0]
        wait_until(lambda: call("GET", "pipelines/copy")["state"] == "running", "the pipeline runs", 40, interval=0.2)
        copy("after")
        assert copies() == ["before", "after"]
        assert call("GET", "connectors/hook")["state"] == "paused"
        # This change fails unless the new leader has the secret.
        call("PUT", "connectors/hook", {"definition": shown})


def test_allowed_hosts_reach_the_node_that_runs_a_connector(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=2)) as cluster:
        leader = cluster.found().settle()
        other = cluster.others(leader)[0]
        leader.operate("/transfer-leader", {"node": other.name, "shard": 2})
        wait_until(lambda: cluster.shard_leader(2) is other, f"{other} leads shard 2", 40)
        assert Api(leader).request("POST", "setup", ADMIN)[0] == 201
        admin = Api(leader, **ADMIN)
        assert admin.request("PUT", "tenants/acme")[1]["home_shard"] == 2
        acme = Api(leader, **ADMIN)
        acme.headers["Tenant"] = "acme"
        wait_until(lambda: acme.request("GET", "connectors")[0] == 200, "the tenant is usable", 15, interval=0.1)

        def allow(hosts):
            assert admin.request("PATCH", "config", {"security.allowed_hosts": hosts})[0] == 200

        def save():
            return acme.request("PUT", "connectors/hook", {"definition": CONNECTOR})[0]

        assert save() == 400
        allow("127.0.0.1:1")
        wait_until(lambda: save() == 200, "the host is allowed")
        allow("")
        wait_until(lambda: acme.get("connectors/hook")["state"] == "invalid", "the connector stops")
        allow("127.0.0.1")
        wait_until(lambda: acme.get("connectors/hook")["state"] != "invalid", "the connector starts again")


def test_paused_rule_on_a_data_shard_does_not_block_the_name_of_its_deleted_tenant(tmp_path):
    with contextlib.closing(Cluster(tmp_path, data_shards=1)) as cluster:
        node = cluster.others(cluster.found().settle())[0]
        assert Api(node).request("POST", "setup", ADMIN)[0] == 201
        admin, acme = Api(node, **ADMIN), Api(node, **ADMIN)
        acme.headers["Tenant"] = "acme"
        assert admin.request("PUT", "tenants/acme")[1]["home_shard"] == 1
        assert acme.request("PUT", "pipelines/copy", {"definition": PIPELINE})[0] == 200
        wait_until(lambda: acme.get("pipelines/copy")["state"] == "running", "the pipeline runs", 20)
        assert acme.request("POST", "pipelines/copy/pause")[0] < 300
        assert admin.request("DELETE", "tenants/acme")[0] == 204
        assert admin.request("PUT", "tenants/acme")[1]["home_shard"] == 1
        wait_until(lambda: acme.request("GET", "pipelines")[0] == 200, "the new tenant is usable", 15, interval=0.1)
        assert acme.get("pipelines")["items"] == []
