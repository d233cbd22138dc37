"""A release of the Helm chart on the Kubernetes of scripts/kubernetes.sh."""

import json
import subprocess

from harness.api import Api
from harness.paths import ROOT
from harness.waiting import SCALE, wait_until

CHART = ROOT / "packaging/helm/robustmq"
PASSWORD = "a password for tests"
PORTS = {"mqtt": 1883, "kafka": 9092, "nats": 4222, "amqp": 5672, "rocketmq_remoting": 9876, "http": 8088}
# This is below cluster.stopWaitSeconds, so a pod that never becomes stoppable fails the test.
STEP_SECONDS = 400
TIMEOUT = f"--timeout={STEP_SECONDS * SCALE:.0f}s"


def run(*command, given=None):
    done = subprocess.run(command, input=given, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


class Release:
    """The release `mq` in a new namespace. To a `Workload`, it is a cluster whose only node is the Service."""

    ports = PORTS

    def __init__(self, directory, namespace):
        self.directory, self.namespace = directory, namespace
        self.host, self.nodes, self.roles = f"mq.{namespace}.svc.cluster.local", [self], ("broker",)
        self.values = {"image": {"tag": "old"}, "resources": {"requests": {"cpu": "10m"}}}
        self.api = Api(self, "admin", PASSWORD)
        run("kubectl", "create", "namespace", namespace)
        run("kubectl", "label", "namespace", namespace, "pod-security.kubernetes.io/enforce=restricted")
        literals = (f"--from-literal=secret={'s' * 32}", f"--from-literal=password={PASSWORD}")
        self.kubectl("create", "secret", "generic", "mq-secrets", *literals)

    def running(self):
        return self.nodes

    def address(self, protocol):
        return self.host, PORTS[protocol]

    def kubectl(self, *arguments, given=None):
        return run("kubectl", "--namespace", self.namespace, *arguments, given=given)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", *arguments, "--output=json"))["items"]

    def pods(self, components="storage,broker"):
        return self.get("pods", f"--selector=app.kubernetes.io/component in ({components})")

    def helm(self, command, *arguments):
        common = ("mq", CHART, "--namespace", self.namespace, "--values=-")
        return run("helm", command, *common, *arguments, given=json.dumps(self.values))

    def install(self):
        self.helm("upgrade", "--install", "--wait", "--wait-for-jobs", TIMEOUT)

    def apply(self):
        """Installs or upgrades the release as Argo CD does."""
        self.kubectl("apply", "--filename=-", given=self.helm("template", "--kube-version=1.34.0"))
        self.settle()

    def settle(self):
        """Waits until only current pods exist, the Jobs are complete and the Service answers."""

        def is_settled():
            return all(map(is_complete, self.get("statefulsets,deployments,jobs,pods")))

        def answers():
            try:
                return self.api.request("GET", "streams")[0] == 200
            except OSError:
                return False

        wait_until(is_settled, "the release is rolled out", STEP_SECONDS, interval=3)
        wait_until(answers, "admin can log in through the Service", 60, interval=1)

    def request(self, method, path):
        return self.api.request(method, f"cluster{path}")

    def voters(self):
        return sum(node["replica"] == "voter" and node["in_sync"] for node in self.api.get("cluster")["nodes"])

    def destroy(self):
        """Deletes the servers, the Jobs and the claims of their volumes."""
        selector = "--selector=app.kubernetes.io/instance=mq"
        self.kubectl("delete", "statefulsets,deployments,replicasets,jobs", selector, "--cascade=orphan")
        self.kubectl("delete", "all,pdb,configmaps,serviceaccounts,pvc", selector, "--grace-period=1", TIMEOUT)


def is_complete(resource):
    metadata, status = resource["metadata"], resource["status"]
    if resource["kind"] == "Job":
        assert not status.get("failed"), f"{metadata['name']} has failed"
        return bool(status.get("succeeded"))
    if resource["kind"] == "Pod":
        servers = [each for each in status.get("containerStatuses", []) if each["name"] == "robust-server"]
        assert not any(each["restartCount"] for each in servers), f"{metadata['name']} has crashed: {servers}"
        return "deletionTimestamp" not in metadata
    counts = {status.get(name) for name in ("replicas", "updatedReplicas", "availableReplicas")}
    return status.get("observedGeneration") == metadata["generation"] and counts == {resource["spec"]["replicas"]}
