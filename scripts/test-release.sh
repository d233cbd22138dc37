#!/usr/bin/env bash
# Tests the output of scripts/release.sh end to end, and installs it in each way that the documentation shows.
#
#   scripts/test-release.sh [PYTEST ARGUMENTS]
#
# MACHINE (x86_64 or aarch64) restricts the tests to the packages of one architecture. For any but this machine's, the
# installations are left out.
#
# Needs root. Docker, a registry and the Kubernetes API server run in their own namespaces, so the default
# ports are free, the network is unreachable, and no process, image or volume is left behind.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/bin:$PATH:$cache/peers/kubernetes/bin
packages_for ip:iproute2 qemu-aarch64-static:qemu-user-static buildah:buildah dockerd:docker.io \
    docker-registry:docker-registry
scripts/install-packers.sh helm
scripts/install-peers.sh kubernetes

emulated=$(mktemp)
trap 'rm -f "$emulated"' EXIT
chmod +x "$emulated"
for machine in ${MACHINE:-x86_64 aarch64}; do
    printf '#!/bin/bash\nexec %q %q "$@"\n' "qemu-$machine-static" "$CARGO_TARGET_DIR/dist/$machine/robust-server" >"$emulated"
    ROBUST_SERVER_BIN=$emulated "$cache/venv/bin/pytest" tests/interop/protocols/test_end_to_end.py
done

if [ "${MACHINE:-$(uname -m)}" = "$(uname -m)" ]; then
    scripts/test-deb.sh "$CARGO_TARGET_DIR"/dist/robustmq_*_"$(dpkg --print-architecture)".deb
    selected=${MACHINE:+"not test_archive or $MACHINE"}
else
    selected="test_archive and $MACHINE"
fi
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --net --mount --pid --mount-proc --kill-child bash -ec '
    ip link set lo up
    for directory in /run /etc/docker /var/lib/docker /var/lib/containers; do
        mount --mkdir -t tmpfs none $directory
    done
    "$@" || exit' isolated "$cache/venv/bin/pytest" tests/release/test_installing.py -k "$selected" "$@"
