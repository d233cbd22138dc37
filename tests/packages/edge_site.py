"""Starts a hub, and a site that has a pipeline and is connected to it."""

import json
import urllib.request
from contextlib import contextmanager

from harness.certificates import CertificateAuthority
from harness.server import HOST, plain_environment
from harness.waiting import TIMEOUT, wait_until
from started import started

SITE = """
[sync]
site = "plant"
up = ["alerts/#"]

[[stream]]
name = "readings"
filters = ["factory/#"]

[[pipeline]]
name = "alerts"
from = "factory/+"
filter = "value.temp > 90"
to = "alerts/{subject}"
"""
ANY_PORT = [
    f"--set={name}.{suffix}={HOST}:0" for name in ("mqtt", "nats", "http") for suffix in ("listen", "tls_listen")
]


@contextmanager
def running_hub(command, directory):
    """Yields the ports of a hub. `command` runs the edge build."""
    options = [f"--set={name}.listen={HOST}:0" for name in ("mqtt", "nats", "http", "leafnode")]
    options += ["--data-dir", directory / "hub"]
    with started([*command, "start", *options], plain_environment(), directory / "hub.log") as (_, ports):
        yield ports


@contextmanager
def running_site(command, directory, hub):
    """Yields the process and the ports of a site."""
    (directory / "site.toml").write_text(SITE)
    certificate, key = CertificateAuthority(directory).sign("server", "localhost", "DNS:localhost")
    options = [
        "--profile=edge",
        f"--data-dir={directory / 'site'}",
        f"--config={directory / 'site.toml'}",
        f"--set=sync.hub=nats-leaf://{HOST}:{hub['leafnode']}",
        *ANY_PORT,
        f"--set=tls.certificates={certificate}",
        f"--set=tls.keys={key}",
    ]
    with started([*command, "start", *options], plain_environment(), directory / "site.log") as server:
        wait_until(lambda: site_states(hub) == ["online"], "the site is connected")
        yield server


def site_states(hub):
    with urllib.request.urlopen(f"http://{HOST}:{hub['http']}/api/v1/sites", timeout=TIMEOUT) as response:
        return [site["state"] for site in json.load(response)["items"]]
