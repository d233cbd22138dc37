"""Installs a release with the commands of the installation page. scripts/test-release.sh runs these tests."""

import base64
import json
import os
import re
import socket
import ssl
import subprocess
import urllib.request
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.nats import RawClient
from harness.probes import MqttProbe
from harness.server import HOST, plain_environment
from harness.waiting import wait_until
from pages import DOCS, INSTALL_PAGE, blocks
from started import started

DIST = Path(os.environ["CARGO_TARGET_DIR"]) / "dist"
REGISTRY = f"{HOST}:5000"
RELEASES = f"http://{HOST}:8000"
KUBERNETES = f"https://{HOST}:6443"
TOKEN = "test-token"


@pytest.fixture(autouse=True, scope="module")
def require_isolation():
    assert socket.if_nameindex() == [(1, "lo")], "run scripts/test-release.sh, which isolates these tests from the host"


def commands_of(section):
    """Returns the commands in a section of the installation page."""
    found = [block for block in blocks(INSTALL_PAGE) if (block.language, block.section) == ("sh", section)]
    return [line for block in found for line in block.text.splitlines()]


def run(command, cwd=DOCS.parent, **environment):
    """Runs a command, asserts that it succeeds, and returns its output."""
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", command],
        cwd=cwd,
        env=plain_environment() | environment,
        timeout=300,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}"
    return done.stdout


@pytest.fixture
def serve(tmp_path):
    """Yields a function that starts a program for the duration of the test and waits until a probe succeeds."""
    running = []

    def start(command, probe):
        process = subprocess.Popen(f"exec {command}", shell=True, cwd=tmp_path, stdin=subprocess.DEVNULL)
        running.append(process)

        def is_ready():
            assert process.poll() is None, f"{command} exited"
            return subprocess.run(probe, shell=True, capture_output=True).returncode == 0

        wait_until(is_ready, probe, 120)

    yield start
    for process in reversed(running):
        process.terminate()
        process.wait(90)


@pytest.fixture(scope="module")
def image():
    """Builds the image into buildah's local store."""
    run(commands_of("Containers")[0])


def assert_routes_message():
    reader = RawClient((HOST, 4222))
    reader.send("SUB plant.* 1\r\n").ping()
    assert MqttProbe((HOST, 1883), None, None).publish("plant/temp")
    assert reader.next_line().startswith(b"MSG plant.temp 1 ")


def test_every_section_with_commands_is_tested():
    sections = {block.section for block in blocks(INSTALL_PAGE) if block.language == "sh"}
    # scripts/test-deb.sh runs the Debian section.
    assert sections == {"For one user, without root", "Debian and Ubuntu", "Containers", "Kubernetes"}


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_archive_programs_are_static_and_work(machine, tmp_path):
    run(f"tar -xzf {DIST}/robustmq-{machine}-linux.tar.gz --strip-components=1", tmp_path)
    for program in ("robust-server", "robust-ctl", "robust-bench"):
        assert "NEEDED" not in run(f"readelf --dynamic bin/{program}", tmp_path)
    qemu = f"qemu-{machine}-static"
    command = [qemu, tmp_path / "bin/robust-server", "start", "--data-dir", tmp_path / "data"]
    with started(command, plain_environment(), tmp_path / "log"):
        assert_routes_message()
        assert "plant/temp" in run(f"{qemu} bin/robust-ctl subject list", tmp_path, HOME=str(tmp_path))


def test_user_installs_from_url_and_from_directory(serve, tmp_path):
    online, start, offline = commands_of("For one user, without root")
    home = Path("/run/home")
    run(f"install -d -o nobody {home} && cp -r {DIST} {home}/release && cp {DIST}/install.sh {home}")
    as_user = [
        "setpriv",
        "--reuid=nobody",
        "--regid=nogroup",
        "--clear-groups",
        "env",
        "-C",
        home,
        f"HOME={home}",
        "bash",
        "-c",
    ]

    run(f"mkdir latest && cp -r {DIST} latest/download", tmp_path)
    serve(f"python3 -m http.server --bind {HOST} 8000", f"curl -f {RELEASES}")

    for install in (f"export ROBUSTMQ_RELEASE_URL={RELEASES} && {online}", offline):
        subprocess.run([*as_user, f"rm -rf .local && {install}"], check=True)
        assert (home / ".local/share/man/man1/robust-ctl.1").exists()
        with started([*as_user, start], plain_environment(), tmp_path / "log"):
            assert_routes_message()


def test_docker_image_requires_authentication_and_becomes_healthy(image, serve, tmp_path):
    _, push, init, start = commands_of("Containers")
    serve("dockerd --iptables=false --storage-driver=vfs", "docker info")
    run(push)
    output = run(init)
    password = Path("/var/lib/docker/volumes/robust/_data/initial-admin").read_text().strip()
    assert password in output
    with started(start.split(), plain_environment(), tmp_path / "log"):
        assert MqttProbe((HOST, 1883), "admin", password).publish("plant/temp")
        with pytest.raises(AssertionError, match="CONNACK"):
            MqttProbe((HOST, 1883), None, None)

        def state():
            return json.loads(run("docker inspect $(docker ps -q)"))[0]["State"]

        assert Path(f"/proc/{state()['Pid']}").stat().st_uid == 65532
        wait_until(lambda: state()["Health"]["Status"] == "healthy", "the container is healthy", 60)


def test_chart_installs_in_restricted_namespace_and_upgrade_keeps_password(image, serve, tmp_path):
    """Uses an API server without a node. tests/packages/test_chart.py runs the commands of the pod."""
    push, install = (line.replace("registry.example", REGISTRY) for line in commands_of("Kubernetes"))
    registry = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": "images"}}, "http": {"addr": REGISTRY}}
    (tmp_path / "registry.json").write_text(json.dumps(registry))
    (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    plain_http = {"CONTAINERS_REGISTRIES_CONF": str(tmp_path / "registries.conf")}
    serve("docker-registry serve registry.json", f"curl -f http://{REGISTRY}/v2/")
    run(push, **plain_http)

    start_kubernetes(serve, tmp_path)
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    kubernetes_request("api/v1/namespaces", {"metadata": {"name": "strict", "labels": labels}})
    helm = {
        "HELM_KUBEAPISERVER": KUBERNETES,
        "HELM_KUBETOKEN": TOKEN,
        "HELM_NAMESPACE": "strict",
        "HELM_KUBEINSECURE_SKIP_TLS_VERIFY": "true",
        "KUBECONFIG": os.devnull,
        "HOME": str(tmp_path),
    }
    notes = run(install, **helm)

    (stateful_set,) = kubernetes_request("apis/apps/v1/namespaces/strict/statefulsets")["items"]
    (claim,) = stateful_set["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "50Gi"
    pod = stateful_set["spec"]["template"]["spec"]
    run(f"buildah pull --policy always {pod['containers'][0]['image']}", **plain_http)
    # Create the pod as the StatefulSet controller would. Admission rejects a pod that violates the standard.
    pod["volumes"].append({"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "first"}})
    kubernetes_request("api/v1/namespaces/strict/pods", {"metadata": {"name": "first"}, "spec": pod})

    secret = "api/v1/namespaces/strict/secrets/" + re.search(r"get secret --namespace strict (\S+)", notes)[1]
    password = kubernetes_request(secret)["data"]["password"]
    assert len(base64.b64decode(password)) >= 24
    run(install.replace("helm install", "helm upgrade"), **helm)
    assert kubernetes_request(secret)["data"]["password"] == password


def start_kubernetes(serve, directory):
    certificate, key = CertificateAuthority(directory).sign("kubernetes", "localhost", "DNS:localhost")
    (directory / "tokens.csv").write_text(f"{TOKEN},admin,1,system:masters\n")
    serve("etcd --log-level=error", f"curl -f http://{HOST}:2379/health")
    serve(
        f"kube-apiserver --etcd-servers=http://{HOST}:2379 --advertise-address={HOST} --endpoint-reconciler-type=none"
        f" --tls-cert-file={certificate} --tls-private-key-file={key} --token-auth-file=tokens.csv"
        f" --service-account-issuer={KUBERNETES} --service-account-key-file={certificate}"
        f" --service-account-signing-key-file={key} --disable-admission-plugins=ServiceAccount",
        f"curl -fk --oauth2-bearer {TOKEN} {KUBERNETES}/readyz",
    )


def kubernetes_request(path, body=None):
    """Sends a GET request to the Kubernetes API, or a POST request if there is a body."""
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{KUBERNETES}/{path}", body and json.dumps(body).encode(), headers)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with urllib.request.urlopen(request, timeout=30, context=context) as answer:
        return json.load(answer)
