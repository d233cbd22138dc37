#!/usr/bin/env bash
# Builds the edge server: static, with only the Cargo feature `edge`.
#
#   scripts/edge.sh [x86_64 | aarch64]     prints the path of the binary
#
# The directory `doc` beside the binary gets its notices and its bill of materials.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/static/bin:$HOME/.cargo/bin:$PATH
scripts/install-packers.sh static
[ "${1:-$(uname -m)}" = "$(uname -m)" ] || packages_for "qemu-$1-static:qemu-user-static"
target=${1:-x86_64}-unknown-linux-musl
# No panic unwinds through the C libraries, so they need no unwind tables.
export CFLAGS="${CFLAGS:-} -fno-asynchronous-unwind-tables -fno-unwind-tables"
# Only functions that can unwind get unwind tables, and panic messages omit the registry directory.
export RUSTFLAGS="${RUSTFLAGS:-} -C force-unwind-tables=no --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}/registry/src/="
# Frame pointers make the unwind tables and the instructions that access the stack smaller.
RUSTFLAGS+=" -C force-frame-pointers=yes"
# Unlike Zig, the toolchain's own linker folds identical functions.
RUSTFLAGS+=" -C linker=rust-lld -C link-self-contained=yes -C relocation-model=static"
selection=(--target "$target" -p server --no-default-features --features edge)
cargo-zigbuild rustc -q --profile edge --locked "${selection[@]}" --bin robust-server -- -C link-arg=--icf=all
scripts/notices.py "$CARGO_TARGET_DIR/$target/edge/doc" "${selection[@]}"
echo "$CARGO_TARGET_DIR/$target/edge/robust-server"
