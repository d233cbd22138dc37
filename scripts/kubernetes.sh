#!/usr/bin/env bash
# Runs a command while a Kubernetes of one node runs. It needs root, and no container engine.
#
#   ROBUST_SERVER_BIN=PATH scripts/kubernetes.sh COMMAND...
#
# Everything runs in new namespaces, which reach no network and end with the command. The node has the images
# robustmq:old and robustmq:new, both with that server, and 24 volumes. After a failure, the logs are kept.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
peers=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}/peers
if [ "${1:-}" != --isolated ]; then
    "$root/scripts/install-peers.sh" kubernetes containerd
    state=$(mktemp -d -t robustmq-kubernetes-XXXXXX)
    trap 'find "$state" -mindepth 1 -maxdepth 1 ! -name log -exec rm -rf {} +; echo "The logs are in $state/log."' EXIT
    unshare --net --mount --pid --ipc --uts --mount-proc --kill-child "$0" --isolated "$state" "$@"
    trap 'rm -rf "$state"' EXIT
    exit
fi
[ $$ = 1 ]
state=$2 address=10.88.0.1 runtime=$peers/containerd server=$(realpath "$ROBUST_SERVER_BIN")
shift 2
export PATH=$peers/kubernetes/bin:$runtime/usr/bin:$runtime/usr/sbin:$PATH
export KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache CONTAINERD_NAMESPACE=k8s.io

serve() {
    LD_LIBRARY_PATH=$runtime/usr/lib/$(uname -m)-linux-gnu "$@" >"log/$1.log" 2>&1 &
}

await() {
    for _ in $(seq 180); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 1
    done
    "$@"
}

# overlay FILE TEXT gives a file another content in this mount namespace.
overlay() {
    local file
    file=$(mktemp -p "$state")
    echo "$2" >"$file"
    mount --bind "$file" "$1"
}

isolate() {
    mkdir lib log
    hostname kubernetes
    mount -t tmpfs tmpfs /run
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --make-rshared /
    # The kubelet would change these settings of the whole machine, unless it finds its own values.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        overlay "/proc/sys/${setting%=*}" "${setting#*=}"
    done
    # With systemd-resolved, this file is a link into /run.
    [ -e /etc/resolv.conf ] || install -D /dev/null "$(realpath -m /etc/resolv.conf)"
    overlay /etc/resolv.conf "nameserver $address"
    ip link set lo up
    ip link add cni0 address 02:00:00:00:00:01 type bridge
    ip address add $address/16 dev cni0
    ip link set cni0 up promisc on
    ip route add default dev cni0
}

start_control_plane() {
    openssl genrsa -out accounts.key 2048
    echo 'test,admin,admin,system:masters' >tokens.csv
    install -m 600 /dev/stdin "$KUBECONFIG" <<END
current-context: test
contexts: [{ name: test, context: { cluster: test, user: admin } }]
clusters: [{ name: test, cluster: { server: "https://$address:6443", insecure-skip-tls-verify: true } }]
users: [{ name: admin, user: { token: test } }]
END
    serve etcd --data-dir /run/etcd
    serve kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --advertise-address $address \
        --service-cluster-ip-range 10.96.0.0/16 --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-account-issuer test --kubelet-preferred-address-types InternalIP
    await kubectl get --raw /readyz
    local common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
    serve kube-controller-manager "${common[@]}" --node-monitor-grace-period 5m --flex-volume-plugin-dir "$state/plugins"
    serve kube-scheduler "${common[@]}"
}

# import_image DIRECTORY TAGS CONFIG, of which the last two are JSON.
import_image() {
    tar -C "$1" -cf layer.tar .
    cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": $3,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(openssl sha256 -r layer.tar | cut -c -64)"]}}
END
    echo "[{\"Config\": \"config.json\", \"RepoTags\": $2, \"Layers\": [\"layer.tar\"]}]" >manifest.json
    tar -c config.json manifest.json layer.tar | ctr images import - >/dev/null
}

start_runtime() {
    install -D /dev/stdin cni/bridge.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.88.0.0/16", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_cgroup = true
cni = { bin_dir = "$runtime/usr/lib/cni", conf_dir = "$state/cni" }
[plugins."io.containerd.internal.v1.opt"]
path = "$state/opt"
END
    serve containerd --config containerd.toml
    install -D "$(PATH=$runtime/bin:$PATH command -v busybox)" pause/busybox
    install -D --strip "$server" server/robust-server
    ldd "$server" | grep -o '/[^ ]*' | xargs cp -L --parents -t server
    # The loader needs its cache to find libraries outside its default directories, such as those of a newer GCC.
    cp --parents -t server /etc/ld.so.cache
    await ctr version
    import_image pause '["localhost/pause:1"]' '{"Entrypoint": ["/busybox", "sleep", "100000"]}'
    import_image server '["robustmq:old", "robustmq:new"]' \
        '{"Entrypoint": ["/robust-server"], "Env": ["ROBUST_SERVER_DATA_DIR=/data"]}'
}

start_node() {
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $state/plugins
# The kubelet does not manage the resources of the machine.
featureGates: { KubeletInUserNamespace: true }
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: { memory.available: 1Mi }
failSwapOn: false
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
maxOpenFiles: 1024
oomScoreAdj: 0
END
    serve kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip $address
    kubelet=$!
    disown
    serve kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --oom-score-adj 0 --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    serve dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/ --addn-hosts="$state/hosts"
    serve python3 "$root/tests/kubernetes/dns_records.py" $address hosts $!
    await kubectl wait --for condition=Ready node/kubernetes
}

volumes() {
    for volume in volume-{1..24}; do
        mkdir "$volume"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: $volume }
spec:
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $state/$volume }
  nodeAffinity: { required: { nodeSelectorTerms: [matchExpressions: [{ key: kubernetes.io/os, operator: Exists }]] } }
END
    done
}

# The end of the namespaces would stop the containers too, but leave their control groups.
remove_containers() {
    kill -KILL "$kubelet"
    ctr tasks list --quiet | xargs -r -n 1 runc --root /run/containerd/runc/k8s.io delete --force
}

pushd "$state" >/dev/null
isolate
start_control_plane
start_runtime
start_node
trap 'remove_containers || true' EXIT
volumes | kubectl create -f - >/dev/null
popd >/dev/null
"$@"
