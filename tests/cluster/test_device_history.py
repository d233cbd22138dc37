"""The history of a device collects the events of all nodes and shards, and survives the loss of its leader."""

from contextlib import closing

import pytest

from harness import devices, nats
from harness.api import Api
from harness.cluster import Cluster
from harness.ctl import Ctl
from harness.devices import PASSWORD, USER, page, reasons
from harness.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("home", [1, 2])
def test_device_history_survives_failover(tmp_path, home):
    with closing(Cluster(tmp_path, data_shards=home, settings={"election_timeout": "2s"})) as cluster:
        cluster.found().balance()
        leader = cluster.shard_leader(home)
        first, second = cluster.others(leader)
        Ctl(tmp_path, first).run("setup", "--password-stdin", text="admin-password\n")
        admin = Api(second, "admin", "admin-password")
        assert admin.request("PUT", f"tenants/acme?shard={home}")[0] == 200
        devices.create_user(admin, tenant="acme")
        admin.headers["Tenant"] = "acme"

        with (
            devices.connect(leader.address("mqtt"), "lost"),
            devices.connect(first.address("mqtt"), "kept") as kept,
            nats.RawClient(first.address("nats"), name="billing", user=USER, **{"pass": PASSWORD}).ping(),
        ):
            kept.sendall(devices.publish("plant/temp"))
            devices.make_mistakes(first.address("mqtt"))
            devices.wait_for_reasons(admin)
            # A crash loses the events of its last second, and a keep-alive of 2 seconds expires after 3.
            devices.finish(devices.connect(first.address("mqtt"), "last", keep_alive=2))
            leader.kill()
            cluster.shard_leader(home)

            devices.wait_for_reasons(admin)
            assert reasons(admin, "lost") == ["server_failure", "accepted"]
            for name in ("kept", "billing"):
                wait_until(lambda name=name: page(admin, name).get("connections"), f"{name} is online")
                assert reasons(admin, name) == ["accepted"]
            wait_until(lambda: page(admin, "kept")["published"] == 1, "the node of the device has reported its count")
