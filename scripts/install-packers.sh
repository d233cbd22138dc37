#!/usr/bin/env bash
# Installs the tools that build and check packages into $ROBUSTMQ_CACHE.
#
#   install-packers.sh clang | deb | deny | static | helm | actionlint ...
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
CACHE=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
mkdir -p "$CACHE"
exec 9>"$CACHE/packers.lock"
flock 9

# cargo_tool NAME VERSION: installs an unoptimized build, which takes a quarter of the time.
cargo_tool() {
    grep -qF "\"$1 $2 " "$CACHE/.crates.toml" 2>/dev/null && return
    say "building $1 $2"
    cargo install -q --locked --debug --root "$CACHE" --target-dir "$CACHE/target/packers" \
        "$1@$2" </dev/null
}

for tool in "$@"; do
    case $tool in
    # RocksDB is written in C++, and libclang generates its bindings.
    clang) packages_for clang:clang g++:g++ ;;
    deb)
        packages_for dpkg-deb:dpkg dpkg-shlibdeps:dpkg-dev
        cargo_tool cargo-deb 3.8.0
        ;;
    deny) cargo_tool cargo-deny 0.22.2 ;;
    static)
        # The Zig wheel provides a C compiler and a C library for every target.
        if ! stamped static packaging/requirements.txt; then
            say "installing Zig"
            rm -rf "$CACHE/static"
            python3 -m venv "$CACHE/static"
            "$CACHE/static/bin/pip" install -q -r packaging/requirements.txt </dev/null
            stamp static packaging/requirements.txt
        fi
        rustup -q target add x86_64-unknown-linux-musl aarch64-unknown-linux-musl
        ;;
    helm)
        if ! "$CACHE/bin/helm" version --short 2>/dev/null | grep -qF v3.22; then
            say "building helm"
            packages_for go:golang-go
            GOBIN="$CACHE/bin" go install helm.sh/helm/v3/cmd/helm@v3.22.1 </dev/null
        fi
        ;;
    actionlint)
        if ! "$CACHE/bin/actionlint" -version 2>/dev/null | grep -qF 1.7.12; then
            say "building actionlint"
            packages_for go:golang-go
            GOBIN="$CACHE/bin" "$(go_command)" install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12 </dev/null
        fi
        ;;
    *)
        say "install-packers.sh: unknown tool $tool"
        exit 1
        ;;
    esac
done
