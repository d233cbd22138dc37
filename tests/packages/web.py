"""The servers around a deployment: nginx, and the OpenID provider Glewlwyd. Both come from Debian's packages."""

import contextlib
import os
import re
import signal
import socket
import sqlite3
import subprocess
import sysconfig
from pathlib import Path

import httpx

from harness.paths import ROOT
from harness.server import HOST
from harness.waiting import TIMEOUT, wait_until

PACKAGES = Path(os.environ.get("ROBUSTMQ_CACHE") or Path.home() / ".cache/robustmq") / "peers/web"
LIBRARIES = {"LD_LIBRARY_PATH": f"{PACKAGES}/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"}
PROVIDER_PORT = 4593


@contextlib.contextmanager
def running(command, port, environment):
    """Runs a server with its child processes, and waits until it listens."""
    process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)

    def is_listening():
        assert process.poll() is None, f"{command} has exited"
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    try:
        # The server first tests its object store, and a new SeaweedFS needs about 15 seconds to create its volumes.
        wait_until(is_listening, f"port {port} is open", 30)
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def nginx(directory, certificate, key, tls_ports):
    """Runs the configuration of the manual. `tls_ports` maps further HTTPS ports to the ports of plain servers."""
    manual = (ROOT / "docs/guides/monitor/console.md").read_text()
    servers = re.search(r"^map \$http_upgrade.*?(?=^```)", manual, re.DOTALL | re.MULTILINE)[0]
    servers = re.sub(r"ssl_certificate.*", "", servers)
    for port, target in tls_ports.items():
        location = f"proxy_pass http://{HOST}:{target}; proxy_set_header Host $http_host; client_max_body_size 0;"
        servers += f"server {{ listen {port} ssl; location / {{ {location} }} }}\n"
    common = "".join(f"{name}_temp_path temp;\n" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    common += f"access_log off; ssl_certificate {certificate}; ssl_certificate_key {key};\n"
    main = "daemon off; master_process off; pid nginx.pid; events {}\n"
    (directory / "nginx.conf").write_text(f"{main}http {{\n{common}{servers}}}\n")
    return running([PACKAGES / "usr/sbin/nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"], 443, LIBRARIES)


@contextlib.contextmanager
def glewlwyd(directory, url, signing_key, redirect_url, password):
    """Runs a provider whose issuer is `url`/api/oidc, with the client `console` and the user `ada`, an operator."""
    with contextlib.closing(sqlite3.connect(directory / "provider.db")) as database:
        database.executescript((PACKAGES / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text())
    config = (PACKAGES / "usr/share/glewlwyd/templates/glewlwyd-debian.conf.properties").read_text()
    config = config.replace("_G_EXTRNAL_URL_", url).replace("/usr/lib/", f"{PACKAGES}/usr/lib/")
    config = config.replace('log_mode="file"', 'log_mode="console"')
    config = re.sub(r"@include.*", f'database = {{ type = "sqlite3"; path = "{directory}/provider.db"; }};', config)
    (directory / "provider.conf").write_text(config)
    parameters = {
        "iss": f"{url}/api/oidc",
        "jwt-type": "ecdsa",
        "jwt-key-size": "256",
        "key": signing_key.read_text(),
        "cert": subprocess.check_output(["openssl", "pkey", "-pubout", "-in", signing_key], text=True),
        "auth-type-code-enabled": True,
        "pkce-allowed": True,
        "pkce-required": True,
        "claims": [
            {"name": claim, "user-property": source, "type": "string", "mandatory": True}
            for claim, source in (("login", "username"), ("groups", "name"))
        ],
    }
    client = {"client_id": "console", "confidential": True, "password": password, "redirect_uri": [redirect_url]}
    client |= {"authorization_type": ["code"], "token_endpoint_auth_method": ["client_secret_basic"], "scope": []}
    with (
        running([PACKAGES / "usr/bin/glewlwyd", f"--config-file={directory}/provider.conf"], PROVIDER_PORT, LIBRARIES),
        httpx.Client(base_url=f"http://{HOST}:{PROVIDER_PORT}/api", timeout=TIMEOUT, trust_env=False) as admin,
    ):
        for path, body in {
            "auth/": {"username": "admin", "password": "password"},
            "mod/plugin/": {"module": "oidc", "name": "oidc", "display_name": "OpenID", "parameters": parameters},
            "client/": client,
            "user/": {"username": "ada", "name": "operators", "password": password, "scope": ["openid"]},
        }.items():
            response = admin.post(path, json=body)
            assert response.is_success, (path, response.text)
        yield
