#!/usr/bin/env bash
# Builds static binaries and packs them: an archive and a Debian package for each machine.
#
#   scripts/package.sh [x86_64 | aarch64]...
#
# They land in $CARGO_TARGET_DIR/dist, the binaries alone in dist/MACHINE.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$cache/target}
export PATH=$cache/static/bin:$cache/bin:$HOME/.cargo/bin:$PATH
scripts/install-toolchain.sh
scripts/install-packers.sh static deb

dist=$CARGO_TARGET_DIR/dist
[ $# -gt 0 ] || set -- x86_64 aarch64

for machine in "$@"; do
    target=$machine-unknown-linux-musl
    built=$CARGO_TARGET_DIR/$target/release
    (. scripts/release-flags.sh && cargo zigbuild --release --locked --target "$target" -p server -p cli)
    scripts/stage.sh "$built"
    manual=$built/package/manual
    install -D -t "$dist/$machine" "$built"/package/bin/*

    name=robustmq-$machine-linux
    folder=$(mktemp -d)
    install -D -t "$folder/$name/bin" "$dist/$machine"/robust-*
    install -D -m 644 -t "$folder/$name/share/man/man1" "$manual"/*.1
    install -D -m 644 -t "$folder/$name/share/bash-completion/completions" "$manual"/*.bash
    install -D -m 644 -t "$folder/$name/share/zsh/site-functions" "$manual"/_*
    install -D -m 644 -t "$folder/$name/share/fish/vendor_completions.d" "$manual"/*.fish
    install -D -m 644 -t "$folder/$name/share/doc/robustmq" LICENSE README.md CHANGELOG.md
    # The same input gives the same bytes.
    tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$(git log -1 --format=%ct)" \
        -C "$folder" -cf - "$name" | gzip -9n >"$dist/$name.tar.gz"
    rm -rf "$folder"

    # They are stripped, and this machine's tools may not know the other's programs.
    cargo deb -q --no-build --no-strip --locked --target "$target" -p server -o "$dist/"
done
ls -l "$dist"
