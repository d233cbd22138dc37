#!/usr/bin/env bash
# Builds static binaries, and an archive, a Debian package, a wheel and an npm package for each architecture.
#
#   scripts/package.sh [x86_64 | aarch64]...
#
# The packages go to $CARGO_TARGET_DIR/dist, the binaries to dist/MACHINE, and their notices and bills of materials to
# dist/MACHINE/doc. The build for the architecture of this machine uses profile-guided optimization (ADR 33), unless
# PGO=0 is set. The wheel and the npm package get their own build, without RocksDB and the embedding model.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/static/bin:$cache/bin:$HOME/.cargo/bin:$PATH
scripts/install-toolchain.sh
scripts/install-packers.sh static deb clang
scripts/console.sh build

dist=$CARGO_TARGET_DIR/dist
features=server/full
# The toolchain's own linker. Only Zig can link the C++ library that RocksDB needs.
with_lld="-C linker=rust-lld -C link-self-contained=yes"
[ $# -gt 0 ] || set -- x86_64 aarch64

# build TARGET FEATURES RUSTFLAGS
build() (
    . scripts/release-flags.sh
    # Unlike other compilers, Zig generates debug information by default, which takes time and is then stripped.
    export CFLAGS="${CFLAGS:-} -g0" CXXFLAGS="${CXXFLAGS:-} -g0"
    RUSTFLAGS="$RUSTFLAGS $3" cargo zigbuild --release --locked --target "$1" -p server -p cli --features "$2"
)

# train TARGET PROFILE: builds instrumented binaries and records PROFILE under load.
# A profile identifies functions by symbol name, and the names depend on the target and on the
# enabled features. Both builds therefore use the same command, except that the instrumented one
# omits RocksDB. That changes the names in the crates `node` and `server` alone.
train() {
    local instrumented=$CARGO_TARGET_DIR/$1/release
    # Zig cannot link the profiling runtime.
    build "$1" server/local-embeddings "-C profile-generate $with_lld"
    bench/pgo.py --server "$instrumented/robust-server" --bench "$instrumented/robust-bench" --output "$2"
}

for machine in "$@"; do
    target=$machine-unknown-linux-musl
    built=$CARGO_TARGET_DIR/$target/release

    # This build is made for size. Unlike Zig, LLD folds identical functions.
    export CARGO_PROFILE_RELEASE_LTO=off
    build "$target" server/standard "$with_lld -C relocation-model=static -C link-arg=--icf=all"
    scripts/developer-packages.py --static --machine "$machine" --features server/standard "$built" "$dist"

    # Only the other packages take the time for link-time optimization (ADR 97).
    export CARGO_PROFILE_RELEASE_LTO=thin
    if [ "$machine" = "$(uname -m)" ] && [ "${PGO:-1}" != 0 ]; then
        profile=$CARGO_TARGET_DIR/$target/server.profdata
        train "$target" "$profile"
        build "$target" "$features" "-C profile-use=$profile"
    else
        build "$target" "$features" ""
    fi
    scripts/stage.sh "$built" --target "$target" --features "$features" --zig
    manual=$built/package/manual
    install -D -t "$dist/$machine" "$built"/package/bin/*
    install -D -m 644 -t "$dist/$machine/doc" "$built"/package/doc/*

    name=robustmq-$machine-linux
    staging=$(mktemp -d)
    install -D -t "$staging/$name/bin" "$dist/$machine"/robust-*
    install -D -m 644 -t "$staging/$name/share/man/man1" "$manual"/*.1
    install -D -m 644 -t "$staging/$name/share/bash-completion/completions" "$manual"/*.bash
    install -D -m 644 -t "$staging/$name/share/zsh/site-functions" "$manual"/_*
    install -D -m 644 -t "$staging/$name/share/fish/vendor_completions.d" "$manual"/*.fish
    install -D -m 644 -t "$staging/$name/share/doc/robustmq" README.md CHANGELOG.md "$built"/package/doc/*
    # Fixed order, owner and time make the archive reproducible.
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$(git log -1 --format=%ct)" \
        -C "$staging" -cf - "$name" | gzip -9n >"$dist/$name.tar.gz"
    rm -rf "$staging"

    # The binaries are already stripped, and the host's strip may not support the target.
    cargo deb -q --no-build --no-strip --locked --target "$target" -p server -o "$dist/"
done
ls -l "$dist"
