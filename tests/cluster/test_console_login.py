"""Single sign-on and trusted proxies with the nodes of a cluster."""

from contextlib import closing

from harness.api import Api
from harness.cluster import Cluster
from harness.oidc import Browser, Provider


def test_single_sign_on_survives_a_failover_and_is_valid_on_every_node(tmp_path):
    with Provider() as provider, closing(Cluster(tmp_path, more=provider.config)) as cluster:
        first, second = cluster.others(cluster.found().settle())
        browser = Browser(first)
        callback = provider.authorize(browser.begin())
        cluster.fail_over()
        browser.server = second
        assert browser.finish(callback)[0] == 200
        for node in (first, second):
            browser.server = node
            assert browser.request("GET", "whoami")[1]["roles"] == ["admin"]
            assert browser.request("GET", "cluster")[0] == 200


def test_address_from_a_trusted_proxy_reaches_the_leader(tmp_path):
    with closing(Cluster(tmp_path, sections={"node": ['trusted_proxies = ["127.0.0.0/8"]']})) as cluster:
        follower = cluster.others(cluster.found().settle())[0]
        headers = {"X-Forwarded-For": "192.0.2.1", "Cluster-Secret": follower.secret}
        assert Api(follower).request("GET", "whoami", headers=headers)[1]["address"] == "192.0.2.1:0"
