#!/usr/bin/env bash
# Builds a release into $CARGO_TARGET_DIR/dist: packages, images, checksums and software bills of materials.
#
#   scripts/release.sh [STEP...]              a release; the newest entry of CHANGELOG.md must have a date
#   scripts/release.sh --snapshot [STEP...]   a trial release of the working tree
#   scripts/release.sh --check                only check that all files name the same version
#
# The steps x86_64 and aarch64 build the packages of an architecture, and send messages through the programs of each.
# The step finish adds the install script and the checksums. Without steps, all three run in an empty directory.
#
# ROBUSTMQ_RELEASE_URL is the address under which releases are published; install.sh downloads from it.
# ROBUST_SIGNING_KEY names an OpenSSH private key that signs the checksums.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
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

if [ "${1:-}" = --snapshot ]; then
    shift
else
    [[ $newest =~ [0-9]{4}-[0-9]{2}-[0-9]{2}$ ]] || fail "CHANGELOG.md: $version has no date yet"
    [ -z "$(git status --porcelain)" ] || fail "the working tree has uncommitted changes"
    [ -n "${ROBUSTMQ_RELEASE_URL:-}" ] || fail "set ROBUSTMQ_RELEASE_URL to the address of the releases"
fi

build() {
    local machine=$1 program
    [ "$machine" = "$(uname -m)" ] || packages_for "qemu-$machine-static:qemu-user-static"
    scripts/package.sh "$machine"
    for program in robust-server robust-ctl robust-bench; do
        cp "$dist/$machine/doc/$program.cdx.json" "$dist/$program-$machine.cdx.json"
    done

    local image=$dist/robustmq-$machine-image.tar
    scripts/image.sh "$machine" "robustmq-$machine"
    # buildah cannot replace an archive.
    rm -f "$image"
    buildah push "robustmq-$machine" "docker-archive:$image:robustmq:latest"
    buildah rmi "robustmq-$machine"

    tests/packages/try_release.py "$dist" "$machine"
}

finish() {
    sed "s|{ROBUSTMQ_RELEASE_URL:-}|{ROBUSTMQ_RELEASE_URL:-${ROBUSTMQ_RELEASE_URL:-}}|" scripts/install.sh >"$dist/install.sh"
    # shellcheck disable=SC2094 # find excludes the file that is written.
    (cd "$dist" && find . -maxdepth 1 -type f ! -name 'SHA256SUMS*' -printf '%P\n' | sort |
        xargs sha256sum >SHA256SUMS)
    [ -z "${ROBUST_SIGNING_KEY:-}" ] ||
        ssh-keygen -q -Y sign -f "$ROBUST_SIGNING_KEY" -n robustmq "$dist/SHA256SUMS"
    cat "$dist/SHA256SUMS"
}

if [ $# -eq 0 ]; then
    rm -rf "$dist"
    set -- x86_64 aarch64 finish
fi
for step in "$@"; do
    case $step in
    x86_64 | aarch64) build "$step" ;;
    finish) finish ;;
    *) fail "unknown step $step: use x86_64, aarch64 or finish" ;;
    esac
done
