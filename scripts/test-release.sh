#!/usr/bin/env bash
# Installs what scripts/release.sh has made in each way that the documentation shows.
#
#   scripts/test-release.sh [ARGUMENTS OF PYTEST]
#
# Needs root. Docker, a registry and Kubernetes' API server run in namespaces of their own: the usual ports are
# free there, nothing outside can be reached, and no process, image or volume stays.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/bin:$PATH:$cache/kubernetes/bin
packages_for ip:iproute2 qemu-aarch64-static:qemu-user-static buildah:buildah dockerd:docker.io \
    docker-registry:docker-registry
scripts/install-packers.sh helm kubernetes

scripts/test-deb.sh "$CARGO_TARGET_DIR"/dist/robustmq_*_"$(dpkg --print-architecture)".deb
unshare --net --mount --pid --mount-proc --kill-child bash -ec '
    ip link set lo up
    for folder in /run /etc/docker /var/lib/docker /var/lib/containers; do
        mount --mkdir -t tmpfs none $folder
    done
    "$@" || exit' apart "$cache/venv/bin/pytest" tests/release/test_installing.py "$@"
