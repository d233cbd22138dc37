"""Follows a new administrator from an empty data directory to logout, using only the command-line tools."""

import secrets
import signal
import socket
import ssl
import stat
import subprocess

import pytest

from harness.ctl import Ctl
from harness.mqtt import MosquittoSub, mosquitto_pub
from harness.server import Server, run_cli
from harness.waiting import TIMEOUT, wait_until

# A secret in the configuration file.
CONFIGURED = secrets.token_hex(32)


@pytest.fixture
def home(tmp_path, monkeypatch):
    """Returns a home directory, where robust-ctl and the Mosquitto clients keep their credentials."""
    home = tmp_path / "home"
    (home / ".config").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    return home


def server_certificate(address, ca):
    """Returns the certificate that the server presents to a new connection."""
    with socket.create_connection(address, TIMEOUT) as plain:
        with ssl.create_default_context(cafile=ca).wrap_socket(plain, server_hostname="localhost") as secure:
            return secure.getpeercert(binary_form=True)


def test_first_run_from_init_to_logout(tmp_path, home):
    done = run_cli("init", "--data-dir", tmp_path / "data")
    assert done.returncode == 0, done.stderr
    kept = tmp_path / "data" / "initial-admin"
    password = kept.read_text().strip()
    assert (done.stdout + done.stderr).count(password) == 1
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600

    ctl, certificates = Ctl(home), tmp_path / "certificates"
    instructions = ctl.run("cert", "dev", "--out", certificates)
    ca = certificates / "ca.pem"
    tls = instructions[: instructions.index("[mqtt]")]
    more = f'{tls}\n[security]\nanonymous = "never"\n\n[jwt]\nsecret = "{CONFIGURED}"\n'
    more += 'issuer = "test"\naudience = "mq"\n'
    server = Server(tmp_path, more=more, tls=True)
    try:
        administer(server, ctl, ca, password, lambda: ctl.run("cert", "dev", "--out", certificates))
        assert server.stop() == 0
        exposed = [path for path in (server.data, *server.data.rglob("*")) if path.stat().st_mode & 0o077]
        assert not exposed, "the data directory must be private to its owner"
    finally:
        server.close()


def administer(server, ctl, ca, password, renew):
    host, port = server.tls_address("http")
    connection = ["--url", f"https://{host}:{port}", "--ca", ca]
    ctl.run("login", "admin", "--password-stdin", *connection, text="wrong\n", code=4)
    ctl.run("login", "admin", "--password-stdin", *connection, text=f"{password}\n")
    assert ctl.json("whoami")["user"] == "admin"

    secret = secrets.token_hex(12)
    grants = ["allow publish subject plant/7/**", "allow consume subject plant/7/**"]
    ctl.run("user", "set", "sensor", *[word for grant in grants for word in ("--grant", grant)])
    ctl.run("user", "password", "sensor", "--password-stdin", text=f"{secret}\n")
    for program in ("mosquitto_pub", "mosquitto_sub"):
        (ctl.home / ".config" / program).write_text(f"-u sensor\n-P {secret}\n")

    address, more = server.tls_address("mqtt"), ["--cafile", str(ca)]
    subscriber = MosquittoSub(address, "plant/7/#", more=more)
    try:
        mosquitto_pub(address, "plant/7/heat", "21", qos=1, more=more)
        assert subscriber.next()[3] == "21"

        denied = ["mosquitto_pub", "-h", host, "-p", str(address[1]), "-V", "mqttv5"]
        denied += ["-q", "1", "-t", "plant/8/heat", "-m", "0"]
        done = subprocess.run(
            [*denied, *more], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert "Not authorized" in done.stdout + done.stderr, done

        def is_audited():
            events = ctl.json("audit", "--result", "denied", "--user", "sensor")
            return any("publish" in event["action"] and "plant/8/heat" in event["action"] for event in events)

        wait_until(is_audited, "the audit log records the denial")
        assert "no grant" in ctl.run("can-i", "sensor", "publish", "subject", "plant/8/heat", code=8)
        assert grants[0] in ctl.run("can-i", "sensor", "publish", "subject", "plant/7/heat")

        before = server_certificate(address, ca)
        renew()
        renewed = ssl.PEM_cert_to_DER_cert(ca.with_name("server.pem").read_text())
        assert renewed != before
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: server_certificate(address, ca) == renewed, "the server presents the new certificate")
        mosquitto_pub(address, "plant/7/heat", "22", qos=1, more=more)
        assert subscriber.next()[3] == "22", "the existing connection survives the reload"
    finally:
        subscriber.close()

    def has_certificate_alarm():
        return "certificate" in [alarm["kind"] for alarm in ctl.json("alarms")]

    # Development certificates are valid for one year.
    assert not has_certificate_alarm()
    ctl.run("config", "set", "alarms.certificate_expiry=400d")
    wait_until(has_certificate_alarm, "the certificate alarm is raised")

    (token,) = ctl.json("token", "list")
    kept = (ctl.home / ".config/robust/config.toml").read_text()
    key = next(line.split('"')[1] for line in kept.splitlines() if line.startswith("token ="))
    outputs = {
        "log": server.log(),
        "config show": run_cli("config", "show", "--config", server.config).stdout,
        "config list": ctl.run("config", "list", "-o", "json"),
        "audit": ctl.run("audit", "-o", "json"),
        "metrics": ctl.run("metrics"),
    }
    for source, text in outputs.items():
        assert text, source
        assert not any(word in text for word in (password, secret, key, CONFIGURED)), f"a secret is in {source}"

    ctl.run("logout")
    ctl.run("whoami", code=4)
    ctl.run("login", "admin", "--password-stdin", *connection, text=f"{password}\n")
    assert token["id"] not in [other["id"] for other in ctl.json("token", "list")], "logout revokes the token"
    ctl.run("logout")
