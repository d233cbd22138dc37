"""`cluster status` and `doctor` show the standby, and the settings that differ between nodes."""

import contextlib
import re
import signal

import pytest

from harness.api import Api
from harness.cluster import SECRET, SETTLE_TIMEOUT
from harness.ctl import Ctl
from harness.waiting import wait_until
from sites import Sites
from test_totals import doctor, found

LIMIT = "limits.max_message_bytes"
SMALL_MESSAGES = "\n[limits]\nmax_message_bytes = 500000\n"


@pytest.fixture
def ctl(tmp_path, monkeypatch):
    monkeypatch.setenv("ROBUST_CLUSTER_SECRET", SECRET)
    return lambda node: Ctl(tmp_path, node)


@pytest.fixture
def sites(tmp_path):
    with contextlib.closing(Sites(tmp_path, settings={"election_timeout": "2s"})) as sites:
        yield sites.start()


def restart(node, more):
    assert node.stop() == 0
    node.more = more
    node.start()


def differences(status):
    """Returns the values of each setting that differs, with their nodes."""
    return {
        difference["key"]: [(variant["value"], variant["nodes"]) for variant in difference["variants"]]
        for difference in status["settings"]["differences"]
    }


def test_differing_limit_is_named_until_it_is_reloaded(cluster, ctl):
    first, _, odd = cluster.nodes
    assert found(doctor(ctl(first)), "settings") == [("ok", "equal on n1, n2, n3")]
    assert found(doctor(ctl(first)), "standby") == []
    usual = Api(first).get(f"config?match={LIMIT}")["items"][0]["value"]

    restart(odd, SMALL_MESSAGES)
    cluster.settle()
    for node in cluster.nodes:
        status = ctl(node).json("cluster", "status")
        assert differences(status) == {LIMIT: [(usual, ["n1", "n2"]), ("500000", ["n3"])]}
    assert re.search(rf"{LIMIT} +500000 +n3\n", ctl(first).run("cluster", "status"))
    assert found(doctor(ctl(first)), "settings") == [("problem", f"{LIMIT}: {usual} on n1, n2; 500000 on n3")]

    odd.config.write_text(odd.config.read_text().replace(SMALL_MESSAGES, ""))
    odd.process.send_signal(signal.SIGHUP)
    wait_until(lambda: not differences(ctl(first).json("cluster", "status")), "the limits are equal", interval=0.2)


def test_secrets_are_compared_by_their_content_and_never_shown(cluster, ctl, tmp_path):
    usual, odd = "usual-" + "k" * 32, "odd-" + "k" * 32
    (tmp_path / "key").write_text(usual)
    for node, value in zip(cluster.nodes, (usual, f"file:{tmp_path / 'key'}", odd)):
        restart(node, f'\n[object_store]\nencryption_key = "{value}"\n')
        cluster.settle()

    first = ctl(cluster.nodes[0])
    expected = {"object_store.encryption_key": [("***", ["n1", "n2"]), ("***", ["n3"])]}
    assert differences(first.json("cluster", "status")) == expected
    assert "k" * 32 not in first.run("cluster", "status", "-o", "json") + str(doctor(first))


def test_values_need_the_grant_for_the_configuration(cluster, tmp_path):
    first, _, odd = cluster.nodes
    restart(odd, SMALL_MESSAGES)
    cluster.settle()
    password = "a password for tests"
    Ctl(tmp_path, first).run("setup", "admin", "--password-stdin", text=password)
    admin = Api(first, "admin", password)
    assert admin.request("PUT", "users/watcher", {"grants": ["allow describe admin cluster"]})[0] == 200
    assert admin.request("PUT", "users/watcher/password", {"password": password})[0] == 204

    assert ("500000", ["n3"]) in differences(admin.get("cluster?details=true"))[LIMIT]
    hidden = differences(Api(first, "watcher", password).get("cluster?details=true"))
    assert hidden == {LIMIT: [(None, ["n1", "n2"]), (None, ["n3"])]}


def test_primary_shows_the_state_and_the_faults_of_its_standby(sites, ctl):
    primary, standby = sites.nodes
    status = ctl(primary).json("cluster", "status")["standby"]
    assert status["state"] == "following" and status["lag_ms"] < 30_000
    assert [(node["name"], node["fault"]) for node in status["nodes"]] == [("b1", None)]
    assert re.search(r"standby\.state +following", ctl(primary).run("cluster", "status"))
    ((result, text),) = found(doctor(ctl(primary)), "standby")
    assert result == "ok" and text.startswith("following; ")

    # A frozen node accepts connections, and must not make the commands hang.
    standby.pause()
    try:
        status = ctl(primary).json("cluster", "status")["standby"]
        ((result, text),) = found(doctor(ctl(primary)), "standby")
    finally:
        standby.resume()
    assert (status["state"], status["lag_ms"]) == ("interrupted", None) and status["nodes"][0]["fault"]
    assert result == "problem" and text.startswith(f"interrupted; {primary.settings['other_site'][0]}: ")


@pytest.mark.slow
def test_alarm_and_health_of_the_standby_name_the_same_cause(sites):
    primary, standby = sites.nodes

    def expect(cause):
        def causes():
            alarms = Api(primary).all("alarms?raised=true&match=standby_lag")
            health = Api(primary).get("cluster?details=true")["standby"]["health"]
            return [one.get("cause", {}).get("type") for one in (health, *alarms)]

        wait_until(lambda: causes() == ([cause] * 2 if cause else [None]), f"the cause is {cause}", 60, 0.5)

    directory = standby.data / "shards/standby"
    lost = directory.rename(standby.data / "lost")
    expect("standby_disk_failed")
    standby.kill()
    lost.rename(directory)
    expect("standby_silent")

    standby.secret = "another secret, which is also long enough"
    standby.start()
    expect("denied")
    standby.kill()
    standby.secret = SECRET
    standby.start()
    expect(None)
    assert len(Api(primary).all("alarms?match=standby_lag")) == 1


@pytest.mark.slow
def test_standby_that_loses_one_of_three_nodes_is_degraded(tmp_path):
    with contextlib.closing(Sites(tmp_path, (1, 3), settings={"election_timeout": "2s"})) as sites:
        primary, lost, *_ = sites.start().nodes
        lost.kill()
        (alarm,) = wait_until(lambda: Api(primary).all("alarms?match=standby_lag"), "the alarm is raised", 60, 0.5)
        health = Api(primary).get("cluster?details=true")["standby"]["health"]
        assert alarm["cause"]["type"] == health["cause"]["type"] == "standby_node_failed"
        assert health["state"] == "degraded"


def test_settings_of_the_standby_are_compared(sites, ctl):
    primary, standby = sites.nodes
    assert found(doctor(ctl(primary)), "settings") == [("ok", "equal on a1, b1 (standby)")]

    restart(standby, SMALL_MESSAGES)
    found_differences = wait_until(
        lambda: differences(ctl(primary).json("cluster", "status")), "the standby answers", SETTLE_TIMEOUT, 0.2
    )
    assert list(found_differences) == [LIMIT] and found_differences[LIMIT][1] == ("500000", ["b1 (standby)"])

    # The standby gets this value with the data, so its file no longer matters.
    operator = ctl(primary)
    operator.run("setup", "admin", "--password-stdin", text="a password for tests")
    operator.run("config", "set", f"{LIMIT}=600000")
    assert differences(operator.json("cluster", "status")) == {}


def test_standby_node_says_where_to_ask(sites, ctl):
    _, standby = sites.nodes
    for command in (["cluster", "status"], ["doctor"]):
        output = ctl(standby).run(*command, code=6)
        assert "this is a standby node" in output and "robust-server standby status" in output
    assert '"reason":"standby"' in standby.http("/health/ready")[1]
