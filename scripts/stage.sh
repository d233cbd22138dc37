#!/usr/bin/env bash
# Collects the content of the packages in BUILT/package: programs, man pages, completions and notices.
#
#   scripts/stage.sh BUILT      the output directory of a release build
set -euo pipefail
cd "$(dirname "$0")/.."
built=$1
package=$built/package
rm -rf "$package"
install -D -t "$package/bin" "$built"/robust-{server,ctl,bench}
install -m 644 console/dist/third-party-notices.txt "$package/console-notices.txt"
# A native build generates these files, because the package may be cross-compiled.
# `--workspace` selects the same features as `make test`, so its build is reused.
cargo build -q --locked --workspace --examples
for generator in manual pages; do
    "${CARGO_TARGET_DIR:-target}/debug/examples/$generator" "$package/manual"
done
