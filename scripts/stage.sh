#!/usr/bin/env bash
# Collects the content of the packages in BUILT/package: programs, man pages, completions, notices and bills of materials.
#
#   scripts/stage.sh BUILT [OPTION...]
#
# BUILT is the output directory of a release build, and the options describe that build to scripts/notices.py.
set -euo pipefail
cd "$(dirname "$0")/.."
built=$1
package=$built/package
rm -rf "$package"
install -D -t "$package/bin" "$built"/robust-{server,ctl,bench}
scripts/notices.py "$package/doc" "${@:2}"
# A native build generates these files, because the package may be cross-compiled.
# `--workspace` selects the same features as `make test`, so its build is reused.
cargo build -q --locked --workspace --examples
for generator in manual pages; do
    "${CARGO_TARGET_DIR:-target}/debug/examples/$generator" "$package/manual"
done
