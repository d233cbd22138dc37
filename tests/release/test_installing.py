"""A release is installed by the commands of the page about it. scripts/test-release.sh runs this."""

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
from pages import DOCS, INSTALLING, blocks
from started import started

DIST = Path(os.environ["CARGO_TARGET_DIR"]) / "dist"
REGISTRY = f"{HOST}:5000"
RELEASES = f"http://{HOST}:8000"
KUBERNETES = f"https://{HOST}:6443"
TOKEN = "of-this-test"


@pytest.fixture(autouse=True, scope="module")
def apart():
    assert socket.if_nameindex() == [(1, "lo")], "run scripts/test-release.sh, which keeps this apart from the machine"


def shown(section):
    """The commands of a section of the page."""
    found = [block for block in blocks(INSTALLING) if (block.language, block.section) == ("sh", section)]
    return [line for block in found for line in block.text.splitlines()]


def run(command, cwd=DOCS.parent, **environment):
    """What a command prints that has to succeed."""
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", command], cwd=cwd, env=plain_environment() | environment, timeout=300,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}"
    return done.stdout


@pytest.fixture
def serve(tmp_path):
    """Starts a program for the time of a test, and waits until a second command succeeds."""
    running = []

    def start(command, probe):
        process = subprocess.Popen(f"exec {command}", shell=True, cwd=tmp_path, stdin=subprocess.DEVNULL)
        running.append(process)

        def answers():
            assert process.poll() is None, f"{command} has ended"
            return subprocess.run(probe, shell=True, capture_output=True).returncode == 0

        wait_until(answers, probe, 120)

    yield start
    for process in reversed(running):
        process.terminate()
        process.wait(90)


@pytest.fixture(scope="module")
def image():
    """The image is in buildah's store."""
    run(shown("Containers")[0])


def passes_a_message_on():
    reader = RawClient((HOST, 4222))
    reader.send("SUB plant.* 1\r\n").ping()
    assert MqttProbe((HOST, 1883), None, None).publish("plant/temp")
    assert reader.answer().startswith(b"MSG plant.temp 1 ")


def test_no_section_with_commands_is_left_out():
    sections = {block.section for block in blocks(INSTALLING) if block.language == "sh"}
    # scripts/test-deb.sh runs the second.
    assert sections == {"For one user, without root", "Debian and Ubuntu", "Containers", "Kubernetes"}


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_the_programs_of_an_archive_are_static_and_work(machine, tmp_path):
    run(f"tar -xzf {DIST}/robustmq-{machine}-linux.tar.gz --strip-components=1", tmp_path)
    for program in ("robust-server", "robust-ctl", "robust-bench"):
        assert "NEEDED" not in run(f"readelf --dynamic bin/{program}", tmp_path)
    qemu = f"qemu-{machine}-static"
    command = [qemu, tmp_path / "bin/robust-server", "start", "--data", tmp_path / "data"]
    with started(command, plain_environment(), tmp_path / "log"):
        passes_a_message_on()
        assert "plant/temp" in run(f"{qemu} bin/robust-ctl subject list", tmp_path, HOME=str(tmp_path))


def test_a_user_installs_it_from_the_network_and_from_a_folder(serve, tmp_path):
    online, start, offline = shown("For one user, without root")
    home = Path("/run/home")
    run(f"install -d -o nobody {home} && cp -r {DIST} {home}/release && cp {DIST}/install.sh {home}")
    as_user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-C", home, f"HOME={home}", "bash", "-c"]

    run(f"mkdir latest && cp -r {DIST} latest/download", tmp_path)
    serve(f"python3 -m http.server --bind {HOST} 8000", f"curl -f {RELEASES}")

    for install in (f"export ROBUSTMQ_RELEASE_URL={RELEASES} && {online}", offline):
        subprocess.run([*as_user, f"rm -rf .local && {install}"], check=True)
        assert (home / ".local/share/man/man1/robust-ctl.1").exists()
        with started([*as_user, start], plain_environment(), tmp_path / "log"):
            passes_a_message_on()


def test_docker_runs_the_image_for_its_first_user_only(image, serve, tmp_path):
    _, push, init, start = shown("Containers")
    serve("dockerd --iptables=false --storage-driver=vfs", "docker info")
    run(push)
    said = run(init)
    password = Path("/var/lib/docker/volumes/robust/_data/initial-admin").read_text().strip()
    assert password in said
    with started(start.split(), plain_environment(), tmp_path / "log"):
        assert MqttProbe((HOST, 1883), "admin", password).publish("plant/temp")
        with pytest.raises(AssertionError, match="CONNACK"):
            MqttProbe((HOST, 1883), None, None)

        def state():
            return json.loads(run("docker inspect $(docker ps -q)"))[0]["State"]

        assert Path(f"/proc/{state()['Pid']}").stat().st_uid == 65532
        wait_until(lambda: state()["Health"]["Status"] == "healthy", "its own check passes", 60)


def test_kubernetes_takes_the_chart_as_restricted_and_an_upgrade_keeps_the_password(image, serve, tmp_path):
    """There is an API server but no node: tests/packages/test_chart.py runs the commands of the pod."""
    push, install = (line.replace("registry.example", REGISTRY) for line in shown("Kubernetes"))
    registry = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": "images"}}, "http": {"addr": REGISTRY}}
    (tmp_path / "registry.json").write_text(json.dumps(registry))
    (tmp_path / "registries.conf").write_text(f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    plain_http = {"CONTAINERS_REGISTRIES_CONF": str(tmp_path / "registries.conf")}
    serve("docker-registry serve registry.json", f"curl -f http://{REGISTRY}/v2/")
    run(push, **plain_http)

    start_kubernetes(serve, tmp_path)
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    ask("api/v1/namespaces", {"metadata": {"name": "strict", "labels": labels}})
    helm = {
        "HELM_KUBEAPISERVER": KUBERNETES, "HELM_KUBETOKEN": TOKEN, "HELM_NAMESPACE": "strict",
        "HELM_KUBEINSECURE_SKIP_TLS_VERIFY": "true", "KUBECONFIG": os.devnull, "HOME": str(tmp_path),
    }
    notes = run(install, **helm)

    (made,) = ask("apis/apps/v1/namespaces/strict/statefulsets")["items"]
    (claim,) = made["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "50Gi"
    pod = made["spec"]["template"]["spec"]
    run(f"buildah pull --policy always {pod['containers'][0]['image']}", **plain_http)
    # As its controller would make it. One that does not fit the standard is refused.
    pod["volumes"].append({"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "first"}})
    ask("api/v1/namespaces/strict/pods", {"metadata": {"name": "first"}, "spec": pod})

    secret = "api/v1/namespaces/strict/secrets/" + re.search(r"get secret --namespace strict (\S+)", notes)[1]
    password = ask(secret)["data"]["password"]
    assert len(base64.b64decode(password)) >= 24
    run(install.replace("helm install", "helm upgrade"), **helm)
    assert ask(secret)["data"]["password"] == password


def start_kubernetes(serve, folder):
    certificate, key = CertificateAuthority(folder).sign("kubernetes", "localhost", "DNS:localhost")
    (folder / "tokens.csv").write_text(f"{TOKEN},admin,1,system:masters\n")
    serve("etcd --log-level=error", f"curl -f http://{HOST}:2379/health")
    serve(
        f"kube-apiserver --etcd-servers=http://{HOST}:2379 --advertise-address={HOST} --endpoint-reconciler-type=none"
        f" --tls-cert-file={certificate} --tls-private-key-file={key} --token-auth-file=tokens.csv"
        f" --service-account-issuer={KUBERNETES} --service-account-key-file={certificate}"
        f" --service-account-signing-key-file={key} --disable-admission-plugins=ServiceAccount",
        f"curl -fk --oauth2-bearer {TOKEN} {KUBERNETES}/readyz",
    )


def ask(path, body=None):
    """Gets something from Kubernetes, or makes it."""
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"{KUBERNETES}/{path}", body and json.dumps(body).encode(), headers)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with urllib.request.urlopen(request, timeout=30, context=context) as answer:
        return json.load(answer)
