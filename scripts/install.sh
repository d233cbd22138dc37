#!/bin/sh
# Installs RobustMQ on Linux: downloads the archive for this machine, verifies it and unpacks it.
#
#   install.sh [--prefix DIR] [--version VERSION] [--from URL-OR-DIRECTORY] [--key FILE]
#
#   --prefix   the parent of bin/ and share/ (default: ~/.local, or /usr/local for root)
#   --version  the release to install (default: the latest)
#   --from     the URL or directory that holds the files of one release
#   --key      the public key that must have signed the checksums
set -eu

# The address under which releases are published. scripts/release.sh fills in the default.
releases=${ROBUSTMQ_RELEASE_URL:-}

fail() {
    printf 'install.sh: %s\n' "$*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null 2>&1
}

# fetch NAME: copies a file of the release into $scratch.
fetch() {
    case $from in
    *://*)
        if has curl; then
            curl -fsSL -o "$scratch/$1" "$from/$1"
        elif has wget; then
            wget -q -O "$scratch/$1" "$from/$1"
        else
            fail "neither curl nor wget is installed: install one, or pass a directory with --from"
        fi
        ;;
    *) cp "$from/$1" "$scratch/$1" ;;
    esac || fail "failed to fetch $from/$1"
}

# verify ARCHIVE: checks the archive against SHA256SUMS.
verify() {
    awk -v name="$1" '$2 == name' "$scratch/SHA256SUMS" >"$scratch/sum"
    [ -s "$scratch/sum" ] || fail "SHA256SUMS has no entry for $1"
    if has sha256sum; then
        (cd "$scratch" && sha256sum -c sum >/dev/null 2>&1)
    elif has shasum; then
        (cd "$scratch" && shasum -a 256 -c sum >/dev/null 2>&1)
    else
        fail "sha256sum or shasum is needed"
    fi || fail "checksum mismatch for $1: download the release again. Nothing was installed."
}

# verify_signature KEY: checks that KEY signed SHA256SUMS.
verify_signature() {
    has ssh-keygen || fail "ssh-keygen is needed to check a signature"
    fetch SHA256SUMS.sig
    printf 'robustmq %s\n' "$(cat "$1")" >"$scratch/signers"
    ssh-keygen -Y verify -f "$scratch/signers" -I robustmq -n robustmq \
        -s "$scratch/SHA256SUMS.sig" <"$scratch/SHA256SUMS" >/dev/null 2>&1 ||
        fail "SHA256SUMS was not signed by $1. Nothing was installed."
}

# The work is in a function, so that a truncated download of this script does nothing.
main() {
    if [ "$(id -u)" -eq 0 ]; then prefix=/usr/local; else prefix=$HOME/.local; fi
    from=${releases:+$releases/latest/download}
    key=
    while [ $# -gt 0 ]; do
        [ $# -ge 2 ] || fail "expected --prefix, --version, --from or --key with a value, found $1"
        case $1 in
        --prefix) prefix=$2 ;;
        --version) from=${releases:+$releases/download/v${2#v}} ;;
        --from) from=${2%/} ;;
        --key) key=$2 ;;
        *) fail "unknown option $1" ;;
        esac
        shift 2
    done

    [ -n "$from" ] || fail "no release address: set ROBUSTMQ_RELEASE_URL or pass --from"
    [ "$(uname -s)" = Linux ] || fail "unsupported system $(uname -s): releases are built for Linux only"
    case $(uname -m) in
    x86_64 | amd64) machine=x86_64 ;;
    aarch64 | arm64) machine=aarch64 ;;
    *) fail "unsupported architecture $(uname -m): build from source" ;;
    esac
    name=robustmq-$machine-linux

    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    fetch SHA256SUMS
    [ -z "$key" ] || verify_signature "$key"
    fetch "$name.tar.gz"
    verify "$name.tar.gz"
    tar -xzf "$scratch/$name.tar.gz" -C "$scratch"

    mkdir -p "$prefix/bin" "$prefix/share" || fail "$prefix is not writable: choose another directory with --prefix"
    cp -R "$scratch/$name/share/." "$prefix/share/"
    for program in "$scratch/$name"/bin/*; do
        # A rename also works while the old program is running.
        cp "$program" "$prefix/bin/.new" && mv "$prefix/bin/.new" "$prefix/bin/${program##*/}"
    done

    "$prefix/bin/robust-server" version
    printf 'installed in %s/bin\n\nstart it:  %s/bin/robust-server start\n' "$prefix" "$prefix"
    case :$PATH: in
    *":$prefix/bin:"*) ;;
    *) echo "add it to your PATH:  PATH=$prefix/bin:\$PATH" ;;
    esac
}

main "$@"
