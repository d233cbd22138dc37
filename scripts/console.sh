#!/usr/bin/env bash
# Builds and tests the web console. Every command first installs Node.js and the packages, if necessary.
#
#   scripts/console.sh build                 build console/dist, if its sources changed
#   scripts/console.sh run SCRIPT [ARG...]   run a script of console/package.json
#   scripts/console.sh browser SCRIPT ...    the same, with headless Chromium installed
set -euo pipefail
cd "$(dirname "$0")/../console"
# shellcheck source=scripts/packages.sh
. ../scripts/packages.sh
NODE_VERSION=26.15.1
NPM_VERSION=11.21.3
tools=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}/node-$NODE_VERSION
# The stamps describe files of this clone, so they are not in the shared cache.
CACHE=node_modules/.cache

has_suitable_node() {
    node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' 2>/dev/null &&
        [ "$(npm --version 2>/dev/null | cut -d. -f1)" -ge 11 ] 2>/dev/null
}

install_node() {
    [ -d "$tools" ] || ! has_suitable_node || return 0
    export PATH=$tools/node_modules/.bin:$PATH
    has_suitable_node && return 0
    # Debian's Node.js is too old to build the console, but its npm can install a newer one.
    packages_for node:nodejs npm:npm
    say "installing Node.js $NODE_VERSION into $tools"
    mkdir -p "$tools"
    npm install --silent --no-audit --no-fund --prefix "$tools" \
        "node-$(node -p 'process.platform + "-" + process.arch')@$NODE_VERSION" "npm@$NPM_VERSION" </dev/null
    hash -r
}

install_dependencies() {
    install_node
    stamped packages package.json package-lock.json && return 0
    say "installing the packages of the console"
    npm ci --loglevel error --no-audit --no-fund </dev/null >&2
    mkdir -p "$CACHE"
    stamp packages package.json package-lock.json
}

# A new console/dist makes Cargo compile the server again, so unchanged sources are not built twice.
build() {
    local file sources=()
    while IFS= read -r file; do
        sources+=("$file")
    done < <(find src build public index.html ./*.json vite.config.ts -type f ! -name schema.d.ts | sort)
    [ -f dist/index.html ] && stamped dist "${sources[@]}" <(printf %s "${SITE_URL:-}") && return 0
    install_dependencies
    say "building the console"
    npm run --silent build </dev/null
    stamp dist "${sources[@]}" <(printf %s "${SITE_URL:-}")
}

case ${1:-} in
build) build ;;
run | browser)
    [ "$1" = run ] || [ -n "${CHROMIUM:-}" ] || packages_for chromium-headless-shell:chromium-headless-shell
    install_dependencies
    exec npm run --silent "${@:2}"
    ;;
*)
    say "usage: scripts/console.sh build | run SCRIPT | browser SCRIPT"
    exit 2
    ;;
esac
