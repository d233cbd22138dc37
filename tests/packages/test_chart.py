"""Checks that the Helm chart renders valid Kubernetes resources that reflect its values."""

import base64
import os
import re
import shutil
import subprocess
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from harness.probes import MqttProbe
from harness.server import HOST, binary, plain_environment
from started import started

PACKAGING = Path(__file__).parents[2] / "packaging"
CHART = PACKAGING / "helm/robustmq"
CACHE = Path(os.environ.get("ROBUSTMQ_CACHE", Path.home() / ".cache/robustmq"))
HELM = shutil.which("helm") or CACHE / "bin/helm"
KUBERNETES = "1.37"
ALL_OPTIONS = (
    "podDisruptionBudget.enabled=true",
    "networkPolicy.enabled=true",
    "serviceMonitor.enabled=true",
    "service.type=LoadBalancer",
    "storage.className=fast",
    "advertise=kafka.example.org:9092",
    "allowRemoteWithoutAuthentication=true",
    "podLabels.c=d",
    "serviceAccount.annotations.role=mq",
    "podAnnotations.a=b",
    "nodeSelector.disk=ssd",
    "tls.secretName=certificate",
    "extraEnv[0].name=TOKEN,extraEnv[0].value=x",
    "extraVolumes[0].name=more,extraVolumes[0].secret.secretName=more",
    "extraVolumeMounts[0].name=more,extraVolumeMounts[0].mountPath=/more",
)
CLUSTER_OPTIONS = ("cluster.brokers.autoscaling.enabled=true", "cluster.zones=true")


def helm(*arguments):
    return subprocess.run([HELM, *arguments], capture_output=True, text=True)


def rendered(*values):
    """Returns the resources of a release with these values, by kind."""
    done = helm("template", "mq", CHART, f"--kube-version={KUBERNETES}", *(f"--set={value}" for value in values))
    assert done.returncode == 0, done.stderr
    return {document["kind"]: document for document in yaml.safe_load_all(done.stdout) if document}


def pod(documents):
    return documents["StatefulSet"]["spec"]["template"]["spec"]


def environment(documents):
    return {variable["name"]: variable["value"] for variable in pod(documents)["containers"][0]["env"]}


def test_chart_passes_lint():
    done = helm("lint", "--strict", CHART)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("values", [(), ALL_OPTIONS], ids=["defaults", "everything"])
def test_rendered_resources_are_valid(values):
    documents = rendered(*values)
    assert {"StatefulSet", "Service", "ConfigMap"} <= documents.keys()
    for kind, document in documents.items():
        if kind != "ServiceMonitor":
            kubernetes_validate.validate(document, KUBERNETES, strict=True)


def test_pod_meets_restricted_security_standard():
    spec = pod(rendered())
    assert spec["securityContext"]["runAsNonRoot"] and spec["securityContext"]["runAsUser"] != 0
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert not spec["automountServiceAccountToken"]
    for container in spec["containers"] + spec["initContainers"]:
        context = container["securityContext"]
        assert context["allowPrivilegeEscalation"] is False and context["readOnlyRootFilesystem"]
        assert context["capabilities"] == {"drop": ["ALL"]}


def test_authentication_is_required_by_default():
    name = "ROBUST_SERVER_SECURITY_ALLOW_REMOTE_WITHOUT_AUTHENTICATION"
    assert name not in environment(rendered())
    assert environment(rendered("allowRemoteWithoutAuthentication=true"))[name] == "true"


def test_release_without_authentication_creates_no_user():
    # If a user existed, the server would reject the default credentials that some clients send.
    documents = rendered("allowRemoteWithoutAuthentication=true")
    assert "Secret" not in documents and "initContainers" not in pod(documents)
    assert [volume["name"] for volume in pod(documents)["volumes"]] == ["config"]


def test_service_monitor_uses_login_secret():
    documents = rendered("serviceMonitor.enabled=true", "serviceMonitor.loginSecret=prometheus")
    (endpoint,) = documents["ServiceMonitor"]["spec"]["endpoints"]
    assert endpoint["basicAuth"]["username"] == {"name": "prometheus", "key": "username"}
    assert endpoint["basicAuth"]["password"] == {"name": "prometheus", "key": "password"}


def in_pod(container, directory):
    """Returns the command and environment of a container, with local directories for mounts and with free ports."""
    mounts = {mount["mountPath"]: str(directory / mount["name"]) for mount in container["volumeMounts"]}

    def localize(text):
        for path, local_path in mounts.items():
            text = re.sub(f"^{path}(?=/|$)", local_path, text)
        return re.sub(r"^0\.0\.0\.0:\d+$", "0.0.0.0:0", text)

    image_env = re.search(r"^ENV (.*?)\n\n", (PACKAGING / "Dockerfile").read_text(), re.MULTILINE | re.DOTALL)[1]
    variables = dict(re.findall(r"(\w+)=(\S+)", image_env))
    variables |= {variable["name"]: variable["value"] for variable in container["env"]}
    command = [binary(), *map(localize, container["args"])]
    return command, plain_environment() | {name: localize(value) for name, value in variables.items()}


def test_default_release_starts_and_admin_authenticates(tmp_path):
    documents = rendered()
    password = base64.b64decode(documents["Secret"]["data"]["password"]).decode()
    for volume, files in {
        "data": {},
        "config": documents["ConfigMap"]["data"],
        "admin": {"password": password},
    }.items():
        (tmp_path / volume).mkdir()
        for name, text in files.items():
            (tmp_path / volume / name).write_text(text)
    (init,), (server,) = pod(documents)["initContainers"], pod(documents)["containers"]
    # The second run is that of a recreated pod, which finds the existing user.
    for expected in ("created user admin", "a user already exists"):
        command, variables = in_pod(init, tmp_path)
        done = subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == 0 and expected in done.stdout, done
    with started(*in_pod(server, tmp_path), tmp_path / "log") as (_, ports):
        assert MqttProbe((HOST, ports["mqtt"]), "admin", password).publish("a/b")


def test_existing_secrets_supply_password_and_certificates():
    documents = rendered("admin.existingSecret=ours", "tls.secretName=certificate", "tls.ports.nats=0")
    assert "Secret" not in documents
    secrets = {
        volume["name"]: volume["secret"]["secretName"] for volume in pod(documents)["volumes"] if "secret" in volume
    }
    assert secrets == {"admin": "ours", "tls": "certificate"}
    variables = environment(documents)
    assert variables["ROBUST_SERVER_MQTT_TLS_LISTEN"] == "0.0.0.0:8883"
    assert variables["ROBUST_SERVER_NATS_TLS_LISTEN"] == "[]"
    assert "mqtt-tls" in [port["name"] for port in documents["Service"]["spec"]["ports"]]


def test_service_includes_pod_that_is_not_ready():
    assert rendered()["Service"]["spec"]["publishNotReadyAddresses"] is True


def test_rocketmq_values_configure_both_listeners():
    variables = environment(rendered("ports.rocketmq=0", "ports.remoting=9877", "advertiseRemoting=mq.example:9877"))
    assert variables["ROBUST_SERVER_ROCKETMQ_LISTEN"] == "[]"
    assert variables["ROBUST_SERVER_ROCKETMQ_REMOTING_LISTEN"] == "0.0.0.0:9877"
    assert variables["ROBUST_SERVER_ROCKETMQ_REMOTING_ADVERTISED_ADDRESS"] == "mq.example:9877"


def test_internal_kafka_port_advertises_the_service():
    documents = rendered("ports.kafka-internal=9094", "advertise=kafka.example.org:9092")
    assert environment(documents)["ROBUST_SERVER_KAFKA_LISTEN"] == "0.0.0.0:9092,0.0.0.0:9094"
    service = documents["Service"]["metadata"]["name"]
    assert f'advertised_address = "{service}.default.svc:9094"' in documents["ConfigMap"]["data"]["robust.toml"]


def test_port_zero_disables_protocol():
    documents = rendered("ports.kafka=0", "ports.mqtt=2883")
    names = [port["name"] for port in documents["Service"]["spec"]["ports"]]
    assert names == ["amqp", "http", "mqtt", "nats", "remoting", "rocketmq"]
    variables = environment(documents)
    assert variables["ROBUST_SERVER_KAFKA_LISTEN"] == "[]"
    assert variables["ROBUST_SERVER_MQTT_LISTEN"] == "0.0.0.0:2883"


@pytest.mark.parametrize("value", ["ports.mqtt=70000", "prots.mqtt=1", "storage.size=lots", "service.type=Open"])
def test_schema_rejects_invalid_value(value):
    done = helm("template", "mq", CHART, f"--kube-version={KUBERNETES}", f"--set={value}")
    assert done.returncode != 0
    assert "schema" in done.stderr


def cluster(*values):
    """Returns the resources of a cluster with these values, by kind and name."""
    options = (f"--set={value}" for value in ("cluster.enabled=true", "cluster.existingSecret=ours", *values))
    done = helm("template", "mq", CHART, f"--kube-version={KUBERNETES}", *options)
    assert done.returncode == 0, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout) if one}


@pytest.mark.parametrize("values", [(), (*ALL_OPTIONS, *CLUSTER_OPTIONS)], ids=["few", "all"])
def test_cluster_resources_are_valid(values):
    documents = cluster(*values)
    assert {("StatefulSet", "mq-storage"), ("Deployment", "mq-broker")} <= documents.keys()
    assert ("StatefulSet", "mq") not in documents
    assert (("HorizontalPodAutoscaler", "mq-broker") in documents) == bool(values)
    for (kind, _), document in documents.items():
        if kind != "ServiceMonitor":
            kubernetes_validate.validate(document, KUBERNETES, strict=True)


def test_cluster_renders_the_same_resources_each_time():
    assert cluster() == cluster()


def test_init_job_gets_new_name_when_its_pod_changes():
    ((kind, _),) = cluster("image.tag=next").keys() - cluster().keys()
    assert kind == "Job"


def test_autoscaled_brokers_have_external_services():
    documents = cluster("cluster.brokers.external.domain=example.org", *CLUSTER_OPTIONS)
    assert {("StatefulSet", "mq-broker"), ("Service", "mq-broker-9")} <= documents.keys()
    assert documents["HorizontalPodAutoscaler", "mq-broker"]["spec"]["scaleTargetRef"]["kind"] == "StatefulSet"


def test_restore_of_single_node_fills_its_claim_and_runs_no_server():
    documents = rendered("restore.enabled=true", *ALL_OPTIONS)
    assert documents["PersistentVolumeClaim"]["metadata"]["name"] == "data-mq-0" and "StatefulSet" not in documents
    kubernetes_validate.validate(documents["Job"], KUBERNETES, strict=True)


def test_only_storage_pods_wait_until_they_can_be_stopped():
    documents = cluster()
    storage = documents["StatefulSet", "mq-storage"]["spec"]["template"]["spec"]
    (server,) = storage["containers"]
    assert server["lifecycle"]["preStop"]["exec"]["command"][-2:] == ["--stoppable", "--wait=600"]
    assert storage["terminationGracePeriodSeconds"] == 660
    assert server["readinessProbe"]["httpGet"]["path"] == "/health/ready"
    (broker,) = documents["Deployment", "mq-broker"]["spec"]["template"]["spec"]["containers"]
    assert "exec" not in broker["lifecycle"]["preStop"]
    assert broker["readinessProbe"]["httpGet"]["path"] == "/health/available"
    alone = cluster("cluster.replicas=1")["StatefulSet", "mq-storage"]["spec"]["template"]["spec"]
    assert "lifecycle" not in alone["containers"][0]


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ("cluster.dataShards=3", "needs cluster.enabled"),
        ("cluster.enabled=true,cluster.dataShards=13", "at most 12 shards"),
        ("cluster.enabled=true", "needs cluster.existingSecret"),
        ("restore.enabled=true,restore.parts=2", "number of storage nodes"),
        ("cluster.enabled=true,cluster.existingSecret=s,restore.enabled=true,restore.parts=2", "the id of a backup"),
        ("serviceAccount.existingName=ours,serviceAccount.annotations.a=b", "annotate that account"),
    ],
)
def test_unusable_values_are_rejected(values, reason):
    done = helm("template", "mq", CHART, f"--kube-version={KUBERNETES}", f"--set={values}")
    assert done.returncode != 0 and reason in done.stderr


@pytest.mark.parametrize("workload", [("StatefulSet", "mq-storage"), ("Deployment", "mq-broker")])
def test_server_accepts_the_settings_of_a_cluster_node(workload):
    documents = cluster("cluster.dataShards=12")
    (container,) = documents[workload]["spec"]["template"]["spec"]["containers"]
    variables = {"ROBUST_SERVER_NODE_NAME": "pod", "POD_IP": "10.0.0.1", "ROBUST_SERVER_CLUSTER_SECRET": "s" * 32}
    for variable in filter(lambda one: "value" in one, container["env"]):
        variables[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], variable["value"])
    done = subprocess.run([binary(), "config", "check"], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stderr, variables["ROBUST_SERVER_CLUSTER_DATA_SHARDS"]) == (0, "", "12")
    has_disk = "data" in [mount["name"] for mount in container["volumeMounts"]]
    assert has_disk == (workload[0] == "StatefulSet")
    assert documents["Service", "mq"]["spec"]["selector"]["app.kubernetes.io/component"] == "broker"
