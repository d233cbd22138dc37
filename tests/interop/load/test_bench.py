"""Tests robust-bench: each bundled scenario and each protocol runs without lost or corrupt messages."""

import json
import subprocess

import pytest

from harness.certificates import CertificateAuthority
from harness.config import PROTOCOLS
from harness.paths import ROOT
from harness.server import HOST, Server, binary, run_cli
from harness.terminal import Terminal

SCENARIOS = ROOT / "bench/scenarios"
# Short, light runs: these tests check correctness, not speed.
SHORT = ["--duration", "0.5", "--warmup", "0.2", "--drain", "20"]


def bench(*arguments, env=None):
    return subprocess.run(
        [binary().with_name("robust-bench"), *map(str, arguments)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        env=env,
    )


def result(*arguments):
    done = bench(*arguments, "--json")
    assert done.returncode == 0, done.stderr
    assert done.stderr == "", "--json must not print progress"
    return json.loads(done.stdout)


def target(server, protocol, consume=None):
    """Returns the options that point robust-bench at the server."""
    host, port = server.address(protocol)
    found = ["--protocol", protocol, "--address", f"{host}:{port}"]
    if consume:
        host, port = server.address(consume)
        found += ["--consume", consume, "--consume-address", f"{host}:{port}"]
    return found


def assert_no_errors(traffic):
    assert traffic["published"] > 0
    assert [traffic[key] for key in ("lost", "duplicates", "reordered", "corrupt", "foreign")] == [0] * 5, traffic


def protocols_of(scenario):
    settings = dict(line.split(" = ") for line in scenario.read_text().splitlines() if " = " in line)
    return [json.loads(settings[key]) if key in settings else None for key in ("protocol", "consume")]


@pytest.mark.parametrize("name", sorted(path.stem for path in SCENARIOS.glob("*.toml")))
def test_bundled_scenario_runs_without_errors(robustmq, name):
    scenario = SCENARIOS / f"{name}.toml"
    protocol, consume = protocols_of(scenario)
    if name == "connect-storm":
        found = result("run", scenario, *target(robustmq, "mqtt"), *SHORT, "--connections", 1500)
        assert found["ready"]["count"] == 1500
        return
    load = [] if "rate = " not in scenario.read_text() else ["--rate", 500]
    found = result("run", scenario, *target(robustmq, protocol or "mqtt", consume), *SHORT, *load)
    assert_no_errors(found["traffic"])
    assert found["machine"]["cores"] > 0 and found["version"]


@pytest.mark.parametrize("consume", PROTOCOLS)
@pytest.mark.parametrize("publish", PROTOCOLS)
def test_messages_arrive_across_protocols(robustmq, publish, consume):
    load = ["--publishers", 2, "--messages", 200, "--window", 50]
    for workload in ("pairs", "fan-in"):
        found = result(workload, *target(robustmq, publish, consume), *load)
        assert_no_errors(found["traffic"])
        assert found["traffic"]["published"] == found["traffic"]["latency"]["count"] == 200


@pytest.mark.parametrize("protocol", ["mqtt", "nats", "amqp"])
def test_queue_workload_load_balances(robustmq, protocol):
    load = ["--publishers", 2, "--subscribers", 3, "--messages", 300, "--window", 50]
    found = result("queue", *target(robustmq, protocol), *load)
    assert_no_errors(found["traffic"])
    assert found["traffic"]["latency"]["count"] == 300, "each message is delivered once"


def test_server_usage_is_read_from_metrics_and_proc(robustmq):
    metrics = f"{HOST}:{robustmq.ports['http']}"
    load = ["--publishers", 4, "--duration", 1, "--warmup", 0]
    from_metrics = result("pairs", *target(robustmq, "mqtt"), *load, "--server-metrics", metrics)["server"]
    from_proc = result("pairs", *target(robustmq, "mqtt"), *load, "--server-pid", robustmq.process.pid)["server"]
    for one in (from_metrics, from_proc):
        assert one["cpu_seconds_per_million"] > 0 and one["rss_bytes"] > 1 << 20
    assert 0.5 < from_metrics["rss_bytes"] / from_proc["rss_bytes"] < 2


def test_fail_if_exits_with_code_8(robustmq, tmp_path):
    load = ["pairs", *target(robustmq, "nats"), "--messages", 100]
    done = bench(*load, "--fail-if", "p50>0.1us", "--fail-if", "lost>0")
    assert done.returncode == 8
    assert "p50>0.1us" in done.stderr and "lost>0" not in done.stderr
    one, two = tmp_path / "one.json", tmp_path / "two.json"
    for path in (one, two):
        path.write_text(json.dumps(result(*load)))
    slower = json.loads(two.read_text())
    slower["traffic"]["latency"]["p99_us"] = json.loads(one.read_text())["traffic"]["latency"]["p99_us"] * 1.2
    two.write_text(json.dumps(slower))
    assert bench("compare", one, two, "--fail-if", "p99>+30%").returncode == 0
    done = bench("compare", one, two, "--fail-if", "p99>+10%")
    assert done.returncode == 8 and "+20.0%" in done.stdout


def test_progress_lines_and_latency_log_are_written_each_second(robustmq, tmp_path):
    log = tmp_path / "run.hlog"
    load = ["--rate", 1000, "--duration", 3, "--warmup", 0, "--hlog", log]
    done = bench("pairs", *target(robustmq, "mqtt"), *load)
    assert done.returncode == 0, done.stderr
    assert len([line for line in done.stderr.splitlines() if "arrived" in line and "p99" in line]) >= 2
    intervals = [line for line in log.read_text().splitlines() if line[:1].isdigit()]
    assert len(intervals) >= 2, log.read_text()
    assert all(line.split(",")[-1].startswith("HIST") for line in intervals)


def test_progress_bar_is_shown_on_terminal(robustmq):
    load = ["pairs", *target(robustmq, "mqtt"), "--rate", 1000, "--duration", 3, "--warmup", 0]
    with Terminal([binary().with_name("robust-bench"), *map(str, load)]) as terminal:
        terminal.wait_for("measuring", "of 3 s", "arrived", "p99")
        assert terminal.end() == 0
        assert "lost" in terminal.text(), "the report follows the progress bar"


def test_password_comes_only_from_file_or_environment(robustmq, tmp_path):
    load = ["pairs", *target(robustmq, "nats"), "--messages", 1, "--user", "ann"]
    done = bench(*load, env={})
    assert done.returncode == 1 and "--password-file" in done.stderr
    (tmp_path / "password").write_text("secret\n")
    assert bench(*load, "--password", "secret").returncode == 2
    done = bench(*load, "--password-file", tmp_path / "password")
    assert "secret" not in done.stdout + done.stderr


def test_tls_works_with_each_protocol(tmp_path):
    authority = CertificateAuthority(tmp_path / "certificates")
    certificate, key = authority.sign("server", "localhost", "DNS:localhost")
    server = Server(tmp_path, more=f'[tls]\ncertificates = ["{certificate}"]\nkeys = ["{key}"]\n', tls=True)
    try:
        for protocol in PROTOCOLS:
            address = "{}:{}".format(*server.tls_address(protocol))
            load = ["--protocol", protocol, "--address", address, "--publishers", 3, "--messages", 500]
            assert_no_errors(result("pairs", *load, "--tls-ca", authority.ca)["traffic"])
    finally:
        server.close()


@pytest.mark.parametrize("option", ["--server-pid", "--server-metrics"])
def test_report_warns_only_about_the_quick_build(robustmq, option):
    is_quick = "quick build" in run_cli("--version").stdout
    assert is_quick == {"debug": True, "release": False}.get(binary().parent.name, is_quick)
    server = robustmq.process.pid if option == "--server-pid" else f"{HOST}:{robustmq.ports['http']}"
    done = bench("pairs", *target(robustmq, "nats"), *SHORT, option, server)
    assert done.returncode == 0, done.stderr
    assert ("is the quick build" in done.stdout) == is_quick
