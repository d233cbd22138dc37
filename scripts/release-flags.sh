# shellcheck shell=bash
# Sets the environment of release builds. Source this file from the repository root.

# This variable replaces the flags in .cargo/config.toml. The built-in CPU profiler walks frame pointers.
export RUSTFLAGS="${RUSTFLAGS:-} -C force-frame-pointers=yes"
# Less inlining and unrolling make the code an eighth smaller, at nearly the same speed (ADR 97).
RUSTFLAGS+=" -C llvm-args=-inlinedefault-threshold=100 -C llvm-args=-unroll-runtime=false"
# robust-bench records the commit in its reports. A source archive has none.
ROBUST_COMMIT=$(git rev-parse --short=12 HEAD 2>/dev/null || true)
export ROBUST_COMMIT
