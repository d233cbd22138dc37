#!/usr/bin/env bash
# Runs make targets in order, then prints the duration and result of each.
#
#   scripts/timed-steps.sh TARGET...
#
# A failed target does not stop the later ones, except `test-build`, which they all need.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

row() { printf '%-16s %3d min %02d s  %s\n' "$1" $(($2 / 60)) $(($2 % 60)) "$3"; }

rows=()
overall=ok
for target in "$@"; do
    printf '\n== make %s\n' "$target"
    started=$SECONDS
    result=ok
    make --no-print-directory "$target" || result=FAILED overall=FAILED
    rows+=("$(row "$target" $((SECONDS - started)) $result)")
    [ "$target $result" != "test-build FAILED" ] || break
done
printf '\n'
printf '%s\n' "${rows[@]}"
row total $SECONDS $overall
[ $overall = ok ]
