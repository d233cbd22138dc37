#!/usr/bin/env bash
# Builds the container image of a static binary with buildah.
#
#   scripts/image.sh [MACHINE] [NAME]    the defaults are x86_64 and robustmq
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
packages_for buildah:buildah
machine=${1:-x86_64}
name=${2:-robustmq}
dist=${CARGO_TARGET_DIR:-${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}/target}/dist
case $machine in x86_64) platform=amd64 ;; aarch64) platform=arm64 ;; esac

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
mkdir -m 700 "$context/data"
cp "$dist/$machine/robust-server" "$context/"
# The Docker image format supports HEALTHCHECK; the OCI format does not.
buildah build --format docker --arch "$platform" --isolation chroot \
    -f packaging/Dockerfile -t "$name" "$context"
