"""Runs the container image behind nginx, with an HTTPS object store and an OpenID provider. It needs root.

scripts/image.sh builds the image from the programs under test. They are not static, so the container also gets their
shared libraries. Everything runs in a network namespace, on the ports of the image and of the manual.
"""

import contextlib
import ctypes
import json
import os
import platform
import re
import shutil
import subprocess
from pathlib import Path

import httpx
import pytest

import web
from documents import check_package
from harness.certificates import CertificateAuthority
from harness.paths import ROOT
from harness.s3 import S3, to_toml
from harness.server import HOST, binary
from harness.stored_files import expand
from harness.waiting import TIMEOUT, wait_until

CONSOLE, PROVIDER, STORE = f"https://{HOST}/mq", f"https://{HOST}:8443", f"https://{HOST}:9443"
CALLBACK, BROWSER_ADDRESS, PASSWORD = f"{CONSOLE}/login/callback", "127.0.0.9", "a-password-for-tests"
SETTINGS = {
    "node.trusted_proxies": [HOST],
    "security.anonymous": "never",
    "security.encryption_key": "file:/run/key",
    "http.path_prefix": "/mq",
    "tier.upload_within": "2s",
    "object_store.endpoint": STORE,
    "oidc.issuer": f"{PROVIDER}/api/oidc",
    "oidc.ca_file": "/run/ca.pem",
    "oidc.client_id": "console",
    "oidc.client_secret": PASSWORD,
    "oidc.redirect_urls": [CALLBACK],
    "oidc.scopes": [],
    "oidc.user_claim": "login",
    "oidc.roles": ["operators -> admin"],
}
CLONE_NEWNET = 0x40000000


class Container:
    """The files of the image, in which commands run with its user and its variables."""

    def __init__(self, directory):
        programs = [Path(binary()).with_name(name) for name in ("robust-server", "robust-ctl")]
        dist = directory / "dist" / platform.machine()
        dist.mkdir(parents=True)
        for program in programs:
            (dist / program.name).symlink_to(program)
        subprocess.run([ROOT / "scripts/notices.py", dist / "doc"], check=True)
        storage = {
            "storage.driver": "vfs",
            "storage.graphroot": f"{directory}/images",
            "storage.runroot": f"{directory}/run",
        }
        (directory / "storage.conf").write_text(to_toml(storage))
        variables = {"CARGO_TARGET_DIR": str(directory), "CONTAINERS_STORAGE_CONF": f"{directory}/storage.conf"}

        def output(*command):
            return subprocess.check_output(command, env=os.environ | variables, text=True).strip()

        output(ROOT / "scripts/image.sh", platform.machine())
        self.config = json.loads(output("buildah", "inspect", "--type", "image", "robustmq"))["Docker"]["config"]
        self.environment = dict(item.split("=", 1) for item in self.config["Env"])
        self.root = Path(output("buildah", "mount", output("buildah", "from", "--pull-never", "robustmq")))
        (self.root / "proc").mkdir(exist_ok=True)
        libraries = set(re.findall(r"(/\S+) \(0x", output("ldd", *programs)))
        # The loader needs its cache to find libraries outside its default directories, such as those of a newer GCC.
        for path in (*libraries, "/etc/ld.so.cache"):
            self.append(path, Path(path).read_bytes())

    def append(self, name, content):
        path = self.root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(content)
        path.chmod(0o755)

    def command(self, *arguments):
        user, group = self.config["User"].split(":")
        isolation = ["--pid", "--fork", "--mount-proc", f"--root={self.root}", f"--setuid={user}", f"--setgid={group}"]
        return [shutil.which("unshare"), *isolation, *arguments]

    def run(self, *arguments, given=None, **variables):
        return subprocess.check_output(
            self.command(*arguments), env=self.environment | variables, input=given, text=True, timeout=60
        )


@pytest.fixture
def container(tmp_path):
    subprocess.run([ROOT / "scripts/install-peers.sh", "seaweedfs", "web"], check=True)
    container, libc = Container(tmp_path), ctypes.CDLL(None)
    with Path("/proc/self/ns/net").open() as outer:
        assert libc.unshare(CLONE_NEWNET) == 0
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield container
        assert libc.setns(outer.fileno(), CLONE_NEWNET) == 0
    shutil.rmtree(tmp_path)


def sign_on(browser):
    """Sends the requests of the console and of the provider's login page."""
    url = browser.post("login/oidc").raise_for_status().json()["url"]
    browser.post(f"{PROVIDER}/api/auth/", json={"username": "ada", "password": PASSWORD}).raise_for_status()
    browser.put(f"{PROVIDER}/api/auth/grant/console", json={"scope": "openid"}).raise_for_status()
    redirect = browser.get(f"{url}&g_continue").next_request.url
    assert str(redirect).startswith(CALLBACK) and "code" in redirect.params, redirect
    response = browser.post("login/oidc/callback", json={name: redirect.params[name] for name in ("code", "state")})
    assert response.is_success, response.text
    browser.headers["X-CSRF-Token"] = response.json()["session"]["csrf_token"]


def test_image_has_the_documents_of_its_programs(tmp_path):
    root = Container(tmp_path).root
    assert check_package(root) == {"robust-server", "robust-ctl"}
    assert "Mozilla" in (root / "usr/share/doc/robustmq/ca-certificates-notice.txt").read_text()
    shutil.rmtree(tmp_path)


def test_image_works_behind_nginx_with_https_storage_and_single_sign_on(container, tmp_path):
    authority = CertificateAuthority(tmp_path / "ca")
    certificate, key = authority.sign("proxy", "localhost", f"IP:{HOST}")
    # The object store stands for a public service, so the server must find its authority in the image's bundle.
    bundle = "etc/ssl/certs/ca-certificates.crt"
    assert (container.root / bundle).read_text().count("BEGIN CERTIFICATE") > 50
    for name in (bundle, "run/ca.pem"):
        container.append(name, authority.ca.read_bytes())
    container.append("run/key", b"k" * 32)
    (tmp_path / "s3").mkdir()
    with contextlib.ExitStack() as stack:
        s3 = stack.enter_context(contextlib.closing(S3(tmp_path / "s3")))
        stack.enter_context(web.glewlwyd(tmp_path, PROVIDER, key, CALLBACK, PASSWORD))
        stack.enter_context(web.nginx(tmp_path, certificate, key, {8443: web.PROVIDER_PORT, 9443: s3.port}))
        prefix, stores = s3.settings()
        container.append("run/robust.toml", to_toml(stores | SETTINGS).encode())
        server = container.config["Entrypoint"]
        container.run(*server, "init", "--password-stdin", given=PASSWORD)
        start = container.command(*server, *container.config["Cmd"], "--config", "/run/robust.toml")
        stack.enter_context(web.running(start, 8088, container.environment))

        transport = httpx.HTTPTransport(verify=authority.context(), local_address=BROWSER_ADDRESS)
        headers = {"Origin": f"https://{HOST}", "X-Forwarded-For": "203.0.113.1"}
        browser = httpx.Client(base_url=f"{CONSOLE}/api/v1", transport=transport, headers=headers, timeout=TIMEOUT)
        stack.enter_context(browser)
        wait_until(lambda: browser.get(f"{CONSOLE}/health/ready").is_success, "the server is ready")
        container.run(*container.config["Healthcheck"]["Test"][1:])
        assert browser.get("streams").status_code == 401
        sign_on(browser)
        browser.put("streams/orders", json={}).raise_for_status()
        browser.post("messages", json={"subject": "orders", "value": {"text": "one shirt"}}).raise_for_status()
        secret = browser.post("users/admin/access-keys").raise_for_status().json()["secret_key"].encode()
        [event] = browser.get("audit?match=create stream*").json()["items"]
        assert (event["user"], event["address"]) == ("ada", BROWSER_ADDRESS)
        wait_until(lambda: s3.packs(prefix), "the record is uploaded")

        def ctl(*arguments):
            return container.run(
                "robust-ctl", "--url", CONSOLE, *arguments, ROBUST_USER="admin", ROBUST_PASSWORD=PASSWORD
            )

        assert "succeeded" in ctl("backup", "create")
        stored = b"".join(expand(s3.request("GET", name)[1]) for name in s3.keys(prefix))
        assert b"one shirt" in stored and b"$argon2" in stored and secret not in stored
        ctl("ban", "add", f"address:{BROWSER_ADDRESS}")
        assert browser.get("streams").status_code == 403 and "orders" in ctl("stream", "list")
