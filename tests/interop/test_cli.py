"""The robust-server command line: configuration and its errors, startup, shutdown and the HTTP endpoints."""

import json
import re
import socket
import tomllib

import pytest

from harness.config import PROTOCOLS, render
from harness.server import HOST, Server, run_cli


@pytest.fixture
def directory(tmp_path):
    return tmp_path


def write(directory, text):
    path = directory / "robust.toml"
    path.write_text(text)
    return path


def one_line(done, *words):
    """Asserts that the command failed with a one-line error that contains `words`, and returns that line."""
    assert done.returncode != 0, done.stdout
    # Log lines may precede the error.
    lines = [line for line in done.stderr.splitlines() if line.strip() and " INFO " not in line]
    assert len(lines) == 1, done.stderr
    for word in words:
        assert str(word) in lines[0], lines[0]
    assert "panicked" not in lines[0]
    return lines[0]


def test_version_flag_prints_version():
    done = run_cli("--version")
    assert done.returncode == 0
    assert re.fullmatch(r"robust-server \d+\.\d+\.\d+\S*", done.stdout.strip()), done.stdout


def test_empty_configuration_is_valid(directory):
    assert run_cli("config", "check", "--config", write(directory, "")).returncode == 0
    done = run_cli("config", "show", cwd=directory)
    assert done.returncode == 0, done.stderr
    shown = tomllib.loads(done.stdout)
    for protocol, port in (("mqtt", 1883), ("kafka", 9092), ("nats", 4222), ("amqp", 5672), ("http", 8088)):
        assert shown[protocol]["listen"] == [f"127.0.0.1:{port}", f"[::1]:{port}"]
    assert shown["limits"]["message_bytes"] == 1 << 20
    # The output is itself a valid configuration.
    assert run_cli("config", "check", "--config", write(directory, done.stdout)).returncode == 0


def test_flags_override_environment_and_environment_overrides_file(directory):
    path = write(directory, "[kafka]\ndefault_partitions = 2\n[limits]\nmessage_bytes = 2048\n")

    def shown(*arguments, env=None):
        done = run_cli("config", "show", "--config", path, *arguments, env=env)
        assert done.returncode == 0, done.stderr
        return tomllib.loads(done.stdout)

    assert shown()["kafka"]["default_partitions"] == 2
    env = {"ROBUST_SERVER_KAFKA_DEFAULT_PARTITIONS": "3", "ROBUST_SERVER_LIMITS_MESSAGE_BYTES": "4096"}
    assert shown(env=env)["kafka"]["default_partitions"] == 3
    both = shown("--set", "kafka.default_partitions=4", env=env)
    assert both["kafka"]["default_partitions"] == 4
    assert both["limits"]["message_bytes"] == 4_096


MISTAKES = {
    "unknown key": ('data = "./data"\n[mqtt]\nlissten = []\n', 3, "lissten"),
    "unknown section": ('data = "./data"\n\n[mqqt]\nlisten = []\n', 3, "mqqt"),
    "wrong type": ('[limits]\nmessage_bytes = "many"\n', 2, "message_bytes"),
    "bad address": ('[nats]\n\nlisten = ["nowhere"]\n', 3, "listen"),
    "bad duration": ('[default_stream]\nmax_age = "7 moons"\n', 2, "max_age"),
    "bad engine": ('[storage]\nengine = "rocks"\n', 2, "engine"),
    "segments too short": ('[storage]\nsegment_bytes = "1KiB"\n', 2, "segment_bytes"),
    "flush rate too low": ('[storage]\n\ndrain_bytes_per_second = 0\n', 3, "drain_bytes_per_second"),
    "ack interval too long": ('[storage]\nlazy_interval = "1h"\n', 2, "lazy_interval"),
    "stream without a name": ('\n[[stream]]\nfilters = ["a/#"]\n', 2, "name"),
    "bad filter": ('[[stream]]\nname = "s"\nfilters = ["a/#/b"]\n', 3, "filters"),
    "invalid TOML": ("[mqtt\n", 1, ""),
}


@pytest.mark.parametrize("what", MISTAKES)
def test_config_error_names_file_line_and_key(directory, what):
    text, line, key = MISTAKES[what]
    path = write(directory, text)
    for command in (("config", "check"), ("start",)):
        said = one_line(run_cli(*command, "--config", path), path.name, key)
        assert re.search(rf"\b{line}\b", said.replace(str(path), "")), said


def test_config_error_names_environment_variable_or_flag(directory):
    path = write(directory, "")
    env = {"ROBUST_SERVER_LIMITS_MESSAGE_BYTES": "many"}
    one_line(run_cli("config", "check", "--config", path, env=env), "ROBUST_SERVER_LIMITS_MESSAGE_BYTES")
    one_line(run_cli("config", "show", "--config", path, "--set", "mqtt.lissten=[]"), "lissten")


def test_secret_in_argument_is_rejected_and_not_echoed(directory):
    path = write(directory, render(directory / "data"))
    for key in ("jwt.secret", "http_login.token", "ldap.bind_password"):
        said = one_line(run_cli("start", "--config", path, "--set", f"{key}=tr0ub4dor"), key, "file:PATH", "env:NAME")
        assert "tr0ub4dor" not in said


def test_missing_config_file_is_reported(directory):
    one_line(run_cli("start", "--config", directory / "nothing.toml"), "nothing.toml")


def test_port_in_use_is_reported(directory):
    with socket.create_server((HOST, 0)) as taken:
        port = taken.getsockname()[1]
        path = write(directory, render(directory / "data", {"nats": port}))
        one_line(run_cli("start", "--config", path), port, "nats")


def test_unusable_data_directory_is_reported(directory):
    (directory / "file").write_text("in the way")
    path = write(directory, render(directory / "file" / "data"))
    one_line(run_cli("start", "--config", path), directory / "file")


def test_locked_data_directory_is_reported(directory):
    server = Server(directory)
    try:
        path = write(directory, render(server.data))
        one_line(run_cli("start", "--config", path), server.data)
        assert server.is_ready(), "the first server keeps running"
    finally:
        server.close()


@pytest.mark.parametrize("protocol", [*PROTOCOLS, "http"])
@pytest.mark.parametrize("address", ["0.0.0.0:0", "[::]:0"])
def test_public_listener_error_names_key_that_allows_it(directory, protocol, address):
    text = render(directory / "data").replace(f'[{protocol}]\nlisten = ["127.0.0.1:0"]', f'[{protocol}]\nlisten = ["{address}"]')
    assert address in text
    said = one_line(run_cli("start", "--config", write(directory, text)), protocol)
    assert re.search(r"\b\w+(\.\w+)+\b", said), "the error names a key"
    assert "allow" in said or "insecure" in said, said


EDGE = """
[storage]
segment_bytes = "8MiB"
spare_segments = 0
pending_bytes = "16MiB"
cache_bytes = "2MiB"
index_cache_bytes = "1MiB"
drain_segments = 2
drain_bytes_per_second = "8MiB"
hot_bytes = "1MiB"
checkpoint_rows = 10000
lazy_sync_interval = "5s"
"""


def test_small_segments_and_caches_can_be_configured(directory):
    server = Server(directory, more=EDGE)
    try:
        done = run_cli("config", "show", "--config", server.config)
        shown = tomllib.loads(done.stdout)["storage"]
        assert (shown["segment_bytes"], shown["cache_bytes"], shown["lazy_sync_interval"]) == (8 << 20, 2 << 20, "5s")
        assert shown["drain_bytes_per_second"] == "8MiB" and shown["spare_segments"] == 0
        assert server.data_bytes() < 9 << 20
        assert server.stop() == 0
    finally:
        server.close()


def test_sigterm_shuts_down_cleanly_and_allows_restart(directory):
    server = Server(directory)
    try:
        assert server.stop() == 0
        assert "panicked" not in server.log()
        server.start()
        assert server.stop() == 0
    finally:
        server.close()


def test_sigint_shuts_down_cleanly(directory):
    import signal

    server = Server(directory)
    try:
        server.process.send_signal(signal.SIGINT)
        assert server.process.wait(20) == 0
    finally:
        server.close()


def test_http_serves_health_version_and_metrics(directory):
    server = Server(directory)
    try:
        assert server.http("/health/live")[0] == 200
        assert server.http("/health/ready")[0] == 200
        status, text = server.http("/api/v1/version")
        assert status == 200
        assert re.match(r"\d+\.\d+\.\d+", json.loads(text)["version"])
        status, text = server.http("/metrics")
        assert status == 200
        samples = [line for line in text.splitlines() if line and not line.startswith("#")]
        assert samples
        for line in samples:
            assert re.fullmatch(r"robust_[a-z0-9_]+(\{[^}]*\})? [-+0-9.eE]+(NaN|Inf)?", line), line
        names = {re.match(r"\w+", line)[0] for line in samples}
        described = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
        assert {re.sub("_(sum|count|bucket)$", "", name) for name in names} <= described | names
        # A foreign Host header is rejected, which prevents DNS rebinding.
        assert server.http("/metrics", {"Host": "evil.example"})[0] == 401
        assert server.http("/nowhere")[0] == 404
    finally:
        server.close()


def test_protocol_without_listeners_is_valid(directory):
    text = render(directory / "data").replace('[kafka]\nlisten = ["127.0.0.1:0"]', "[kafka]\nlisten = []")
    done = run_cli("config", "check", "--config", write(directory, text))
    assert done.returncode == 0, done.stderr


def test_field_map_prints_json_and_text():
    done = run_cli("field-map", "--json")
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)
    for row in rows:
        assert set(PROTOCOLS) | {"field"} <= set(row)
        for protocol in PROTOCOLS:
            assert {"name", "header", "reads", "rule"} <= set(row[protocol])
    text = run_cli("field-map")
    assert text.returncode == 0 and "correlation" in text.stdout.lower()
