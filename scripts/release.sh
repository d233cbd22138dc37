#!/usr/bin/env bash
# Builds a release into $CARGO_TARGET_DIR/dist: packages, images, checksums and software bills of materials.
#
#   scripts/release.sh            a release; the newest entry of CHANGELOG.md must have a date
#   scripts/release.sh --snapshot a trial release of the working tree, without images
#   scripts/release.sh --check    only check that all files name the same version
#
# ROBUSTMQ_RELEASE_URL is the address under which releases are published; install.sh downloads from it.
# ROBUST_SIGNING_KEY names an OpenSSH private key that signs the checksums.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/bin:$HOME/.cargo/bin:$PATH
dist=$CARGO_TARGET_DIR/dist

fail() {
    printf 'release.sh: %s\n' "$*" >&2
    exit 1
}

version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
newest=$(grep -m1 '^## ' CHANGELOG.md)
[[ $newest == "## [$version] - "* ]] ||
    fail "CHANGELOG.md begins with \"$newest\", Cargo.toml has version $version"
for key in version appVersion; do
    grep -qx "$key: $version" packaging/helm/robustmq/Chart.yaml ||
        fail "packaging/helm/robustmq/Chart.yaml: $key is not $version"
done
echo "version $version"
[ "${1:-}" != --check ] || exit 0

if [ "${1:-}" != --snapshot ]; then
    [[ $newest =~ [0-9]{4}-[0-9]{2}-[0-9]{2}$ ]] || fail "CHANGELOG.md: $version has no date yet"
    [ -z "$(git status --porcelain)" ] || fail "the working tree has uncommitted changes"
    [ -n "${ROBUSTMQ_RELEASE_URL:-}" ] || fail "set ROBUSTMQ_RELEASE_URL to the address of the releases"
fi

rm -rf "$dist"
scripts/package.sh x86_64 aarch64
if [ "${1:-}" != --snapshot ]; then
    for machine in x86_64 aarch64; do
        scripts/image.sh "$machine" "robustmq-$machine"
        buildah push "robustmq-$machine" "docker-archive:$dist/robustmq-$machine-image.tar:robustmq:latest"
    done
fi
for machine in x86_64 aarch64; do
    for program in robust-server robust-ctl robust-bench; do
        cp "$dist/$machine/doc/$program.cdx.json" "$dist/$program-$machine.cdx.json"
    done
done
sed "s|{ROBUSTMQ_RELEASE_URL:-}|{ROBUSTMQ_RELEASE_URL:-${ROBUSTMQ_RELEASE_URL:-}}|" scripts/install.sh >"$dist/install.sh"
# shellcheck disable=SC2094 # find excludes the file that is written.
(cd "$dist" && find . -maxdepth 1 -type f ! -name 'SHA256SUMS*' -printf '%P\n' | sort |
    xargs sha256sum >SHA256SUMS)
[ -z "${ROBUST_SIGNING_KEY:-}" ] ||
    ssh-keygen -q -Y sign -f "$ROBUST_SIGNING_KEY" -n robustmq "$dist/SHA256SUMS"
cat "$dist/SHA256SUMS"
