"""The wheel, the npm package, the examples of docs/guides/clients/testing.md, and `robust-server dev`."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from documents import PROGRAMS, check_package, unpack

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "packaging/python"))

from robustmq_server import Server, program  # noqa: E402

REMOTE = {"host": "broker:8088"}
SCHEMA = ("/schema-registry/subjects/orders/versions", {"schema": '"string"'})


def run(*command, **options):
    return subprocess.run(command, check=True, timeout=300, **options)


def status(server, path, body=None, **headers):
    data = json.dumps(body).encode() if body else None
    request = urllib.request.Request(server.http + path, data, {"content-type": "application/json", **headers})
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code


def ctl(server, *arguments):
    path = Path(program()).with_name("robust-ctl")
    return run(path, "--url", server.http, *arguments, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    run(sys.executable, ROOT / "scripts/developer-packages.py", Path(program()).parent, directory, "--level=1")
    return directory


@pytest.fixture
def project(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "docs/examples/testing", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("pattern", ["*.whl", "*.tgz"])
def test_package_has_the_documents_of_its_programs(packages, pattern, tmp_path):
    (package,) = packages.glob(pattern)
    unpack(package, tmp_path)
    assert check_package(tmp_path) == PROGRAMS


def test_wheel_works_without_a_compiler(packages, project):
    run(sys.executable, "-m", "venv", "venv")
    environment = {"PATH": str(project / "venv/bin")}
    run("pip", "install", "--no-index", *packages.glob("*.whl"), env=environment)
    run("robustmq-server", "version", env=environment)

    clients = {"PYTHONPATH": sysconfig.get_path("purelib")}
    run("python", "-m", "pytest", "test_exchange.py", env=environment | clients)


def test_npm_package_works_without_a_compiler(packages, project):
    for name in ("package.json", "package-lock.json"):
        shutil.copy(ROOT / "docs/examples" / name, project)
    run("npm", "install", "--ignore-scripts", "--no-audit", *packages.glob("*.tgz"))
    run("npx", "--offline", "robustmq-server", "version")
    run(shutil.which("node"), "--test", "exchange.test.mjs", env={"PATH": str(project)})


def test_junit_example(project, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(program()).parent), prepend=os.pathsep)
    run("mvn", "-q", "-B", "test", "-DfailIfNoTests")


def test_dev_ignores_its_surroundings_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ROBUST_SERVER_SECURITY_ANONYMOUS", "never")
    Path("robust.toml").write_text("invalid")
    Path("data").mkdir()
    with Server() as server:
        ctl(server, "config", "set", "kafka.initial_rebalance_delay=1s")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["data", "robust.toml"]


def test_dev_refuses_other_hosts_and_web_pages():
    with Server() as server:
        assert status(server, *SCHEMA) == 200
        assert status(server, *SCHEMA, **REMOTE) == 401
        assert status(server, *SCHEMA, origin="http://example.org") == 403
    with pytest.raises(RuntimeError, match="--listen"):
        Server("--set=http.listen=0.0.0.0:0")


def test_dev_on_a_network_stays_open_except_for_dns_rebinding():
    setup = ("/api/v1/setup", {"user": "admin", "password": "a long password"})
    with Server("--listen=0.0.0.0") as server:
        assert status(server, *SCHEMA, **REMOTE) == 200
        assert status(server, *SCHEMA, host="rebound.example:8088") == 401
        assert status(server, *setup, **REMOTE) == 401
        assert status(server, *setup) == 201
        assert status(server, *SCHEMA, **REMOTE) == 200


def test_dev_does_not_start_without_a_queue_of_its_definitions(tmp_path):
    binding = {"vhost": "/", "source": "mistyped", "destination": "jobs", "destination_type": "queue"}
    (tmp_path / "queues.json").write_text(json.dumps({"bindings": [binding | {"routing_key": ""}]}))
    with pytest.raises(RuntimeError, match="1 of the definitions"):
        Server(f"--definitions={tmp_path}/queues.json")


def test_local_dev_stays_open_after_a_user_is_created():
    with Server() as server:
        assert status(server, "/api/v1/setup", {"user": "admin", "password": "a long password"}) == 201
        assert status(server, *SCHEMA) == 200


def test_dev_accepts_an_administrator():
    with Server(admin_password="test-password") as server:
        assert status(server, "/api/v1/tenants") == 401
        assert status(server, "/api/v1/tenants", authorization="Basic YWRtaW46dGVzdC1wYXNzd29yZA==") == 200


def test_dev_declares_streams_and_queues(project):
    Path("streams.toml").write_text('[[stream]]\nname = "orders"\nfilters = ["orders/#"]')
    Path("queues.json").write_text('{"queues": [{"name": "jobs", "vhost": "/", "durable": true}]}')
    with Server("--config=streams.toml", "--definitions=queues.json") as server:
        assert "orders" in ctl(server, "stream", "list")
        assert "jobs" in ctl(server, "queue", "list")


def test_dev_ends_with_a_killed_parent():
    script = '"$0" dev --free-ports --json --exit-with-parent & wait'
    parent = subprocess.Popen(["sh", "-c", script, program()], stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert parent.stdout.readline()

    # The reader of the log usually ends with the parent. The other pipe closes when the server ends.
    parent.stderr.close()
    parent.kill()
    parent.communicate(timeout=30)


def test_dev_demo_has_samples():
    with Server("--demo") as server:
        assert "Clean the oven." in ctl(server, "queue", "peek", "dead-letters")
        assert "overheating" in ctl(server, "pipeline", "list")
        assert "Repair it" in ctl(server, "agent", "invoke", "maintenance")
        assert "boiler" in ctl(server, "client", "problems")
