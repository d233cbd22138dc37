#!/usr/bin/env bash
# Checks the Rust dependencies against the RustSec advisories, without downloading the database.
#
# ADVISORY_DB is a Git clone of the database ($ROBUSTMQ_CACHE/advisory-db). CARGO_DENY names an installed cargo-deny.
set -euo pipefail
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
database=$(realpath -m "${ADVISORY_DB:-$cache/advisory-db}")
cd "$(dirname "$0")/.."
. scripts/packages.sh

if [ ! -d "$database/crates" ]; then
    remedy="git clone https://github.com/RustSec/advisory-db $database"
    if [ -n "${ADVISORY_DB:-}" ]; then
        say "advisories FAILED: ADVISORY_DB is not an advisory database; run: $remedy"
        exit 1
    fi
    say "advisories SKIPPED: there is no advisory database; run: $remedy"
    exit 0
fi

[ -n "${CARGO_DENY:-}" ] || scripts/install-packers.sh deny
# cargo-deny looks below `db-path` of deny.toml, in a directory that is named after a hash of the database's URL.
mkdir -p target/advisory-dbs
ln -sfnT "$database" target/advisory-dbs/advisory-db-3157b0e258782691
cargo fetch -q --locked
"${CARGO_DENY:-$cache/bin/cargo-deny}" --locked --offline check advisories
