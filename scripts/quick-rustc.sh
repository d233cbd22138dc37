#!/usr/bin/env bash
# Runs rustc for Cargo, and gives `opt-level = 1` a better ratio of speed to compile time (ADR 97).

# The compiler needs about 6 % less CPU time when its allocator, jemalloc, uses huge pages. Its output is the same.
[ ! -d /sys/kernel/mm/transparent_hugepage ] || export MALLOC_CONF=${MALLOC_CONF-thp:always,metadata_thp:always}

# Level 1 compiles almost as slowly as level 2, and its code is much slower, because it calls the unoptimized
# instances of generic functions in other crates. This script selects level 2 with only the LLVM passes that
# matter most. Other levels, and so all release builds, are not changed.
[[ " $* " == *' opt-level=1 '* ]] || exec "$@"

# A test program runs for less time than its optimization would take.
[[ " $* " != *' --test '* ]] || exec "$@" -C opt-level=0

prepare='lower-expect,simplifycfg,sroa'
simplify='sroa,early-cse,instcombine<no-verify-fixpoint>,jump-threading,simplifycfg,memcpyopt,dse'
# The inliner is the slowest pass. It gets lower thresholds, and does not generate metadata about aliases.
exec "$@" -C opt-level=2 -C no-prepopulate-passes \
    -C "passes=function($prepare),cgscc(inline,function($simplify),function-attrs),globaldce" \
    -C llvm-args=-inline-threshold=75 -C llvm-args=-inlinehint-threshold=200 \
    -C llvm-args=-enable-noalias-to-md-conversion=false
