#!/usr/bin/env bash
# Compiles and links the programs for macOS on Apple silicon with Zig, without optimizations. It cannot run them.
#
# Zig knows the symbols of macOS's C library, but only Apple's SDK has its frameworks. This script links empty ones, and
# then checks that only their symbols are unresolved. A call of a function that only Linux has therefore fails the script.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/static/bin:$HOME/.cargo/bin:$PATH
target=aarch64-apple-darwin
scripts/install-packers.sh static
rustup -q target add $target
rustup -q component add llvm-tools

frameworks=$CARGO_TARGET_DIR/$target/frameworks
for name in CoreFoundation Security SystemConfiguration; do
    mkdir -p "$frameworks/$name.framework"
    cat >"$frameworks/$name.framework/$name.tbd" <<END
--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: /System/Library/Frameworks/$name.framework/Versions/A/$name
...
END
done

# Without the usual wrapper of rustc, the last optimization level applies to all crates.
export RUSTC_WRAPPER='' CARGO_INCREMENTAL=0
export RUSTFLAGS="-C opt-level=0 -L framework=$frameworks -C link-arg=-Wl,-undefined,dynamic_lookup"
cargo zigbuild -q --locked --target $target -p server -p cli

nm=$(rustc --print target-libdir)/../bin/llvm-nm
for program in "$CARGO_TARGET_DIR/$target"/debug/robust-{server,ctl,bench}; do
    unresolved=$("$nm" -m --undefined-only "$program" | awk '!/\(from / { print $NF }')
    # Unlike those of the C library, the names in frameworks begin with a capital letter, or with `k` and one.
    if grep -vE '^(_k?[A-Z].*)?$' <<<"$unresolved"; then
        echo "macos.sh: $program needs these symbols, which macOS does not have; see the crate \`platform\`" >&2
        exit 1
    fi
    echo "linked $program"
done
