"""The recipes for a forgotten password and for a new cluster secret."""

import re
import shlex
import subprocess

import pytest

from harness import tier
from harness.api import Api
from harness.ctl import Ctl
from harness.paths import ROOT
from harness.tasks import ADMIN
from harness.waiting import wait_until
from test_standby import start  # noqa: F401

pytestmark = pytest.mark.slow

PASSWORD_PAGE = (ROOT / "docs/questions/forgot-password.md").read_text()
RESCUE_PASSWORD = "a temporary password"
NEW_PASSWORD = "a new password for the administrator"
NEW_SECRET = "the next secret, which also has more than 32 characters"


def run_from_page(node, command, variables, *arguments):
    """Runs a command of the page about passwords on a node. The new password is its input."""
    assert f"`{command}`" in PASSWORD_PAGE
    ctl = Ctl(node.directory, node)
    words = ctl.command([*command.replace("NODE", node.name).split()[1:], *arguments])
    environment = ctl.environment() | variables
    done = subprocess.run(words, env=environment, input=NEW_PASSWORD, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_forgotten_password_is_reset(installation):
    installation.start()
    node = installation.front
    secret = {"ROBUST_CLUSTER_SECRET": node.secret} if installation.is_cluster else {}
    rescue = secret | {"ROBUST_USER": "rescue", "ROBUST_PASSWORD": RESCUE_PASSWORD}

    creation = re.search(r"`(mosquitto_passwd .*?)`", PASSWORD_PAGE)[1].split()
    subprocess.run([creation[0], "-b", *creation[1:], RESCUE_PASSWORD], cwd=node.directory, check=True)
    node.arguments = shlex.split(re.search(r"--set .*", PASSWORD_PAGE)[0])
    installation.restart(node)
    if installation.is_cluster:
        assert "voter" in run_from_page(node, "robust-ctl cluster status", secret)
        run_from_page(node, "robust-ctl cluster transfer-leader NODE", secret)
    run_from_page(node, "robust-ctl user set admin --role admin", rescue)
    run_from_page(node, "robust-ctl user password admin", rescue, "--password-stdin")
    node.arguments = ()
    installation.restart(node)

    for each in installation.nodes:
        assert Api(each, "admin", NEW_PASSWORD).request("GET", "users")[0] == 200
    assert Api(node, **ADMIN).request("GET", "users")[0] == 401
    assert Api(node, "rescue", RESCUE_PASSWORD).request("GET", "users")[0] == 401


def restart_with_secrets(sites, nodes, secret, previous):
    for node in nodes:
        assert node.stop() == 0
        node.secret = secret
        node.settings["previous_secret"] = previous
        node.start()
        sites.primary.settle()


def steps_to_new_secret(old):
    """Returns `secret` and `previous_secret` after each step of the guide."""
    return [(old, NEW_SECRET), (NEW_SECRET, old), (NEW_SECRET, "")]


def test_standby_keeps_copying_while_both_clusters_get_a_new_secret(start):  # noqa: F811
    sites = start(3, 1)
    tier.create_stream(sites.nodes[0], "events")
    writer = tier.Writer(sites.nodes[0], "events")
    for secrets in steps_to_new_secret(sites.nodes[0].secret):
        for cluster in (sites.primary, sites.standby):
            restart_with_secrets(sites, cluster.nodes, *secrets)
            writer.write(1)
            sites.await_copy()

    assert "no write is missing" in sites.promote()
    tier.check_kafka(sites.primary.nodes[0], "events", writer.sent)


def test_standby_that_was_left_out_continues_with_the_new_secret(start):  # noqa: F811
    sites = start(1, 1)
    for secrets in steps_to_new_secret(sites.nodes[0].secret):
        restart_with_secrets(sites, sites.primary.nodes, *secrets)
    fault = "check that both nodes have the same secret"
    wait_until(lambda: fault in str(sites.status().get("fault")), "the status names the cause", 30, interval=0.5)

    restart_with_secrets(sites, sites.standby.nodes, NEW_SECRET, "")
    sites.await_copy()
