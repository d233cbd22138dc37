#!/usr/bin/env bash
# Builds the container image of the static binaries with buildah.
#
#   scripts/image.sh [MACHINE] [NAME]    the defaults are x86_64 and robustmq
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
packages_for buildah:buildah
authorities=/usr/share/ca-certificates/mozilla
[ -d "$authorities" ] || install_packages ca-certificates
machine=${1:-x86_64}
name=${2:-robustmq}
dist=${CARGO_TARGET_DIR:-${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}/target}/dist
case $machine in x86_64) platform=amd64 ;; aarch64) platform=arm64 ;; esac

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
mkdir -m 700 "$context/data"
install -m 755 "$dist/$machine"/robust-{server,ctl} "$context/"
install -D -m 644 -t "$context/doc" "$dist/$machine"/doc/{LICENSE,third-party-notices.txt,robust-{server,ctl}.cdx.json}
install -m 644 /usr/share/doc/ca-certificates/copyright "$context/doc/ca-certificates-notice.txt"
# The bundle in /etc/ssl/certs is not used, because it includes the private authorities of the build machine.
awk 1 "$authorities"/*.crt >"$context/ca-certificates.crt"
chmod 644 "$context/ca-certificates.crt"
# The Docker image format supports HEALTHCHECK; the OCI format does not.
buildah build --format docker --arch "$platform" --isolation chroot \
    -f packaging/Dockerfile -t "$name" "$context"
