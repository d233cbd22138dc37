#!/usr/bin/env bash
# Fails if `make test` would compile a dependency of `make run` again, because it enables other features (ADR 97).
set -euo pipefail
cd "$(dirname "$0")/.."

# Our own crates have a path in their line.
dependencies() {
    cargo tree -q --locked --prefix none --format '{p} {f}' "$@" | grep -v ' (/' | sed 's/ (\*)$//' | sort -u
}
of_run=$(dependencies -p server -p cli -e no-dev)
of_test=$(dependencies --workspace)
changed=$(comm -23 <(echo "$of_run") <(echo "$of_test"))
[ -n "$changed" ] || exit 0
printf '%s\n' 'The tests enable further features of these dependencies. Give the programs and the tests the same ones.' "$changed" >&2
exit 1
