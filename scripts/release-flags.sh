# Sourced from the project's folder: what release builds are compiled with.
#
# Profiles follow the frames. And the compiler knows what the server does under load (ADR 33): from a copy
# whose name tells what is in it, as cargo does not look there. Functions that have changed since are no news.

loads=crates/server/server.profdata
known=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}/profiles/$(sha256sum <$loads | cut -c 1-16).profdata
[ -e "$known" ] || install -D -m 644 $loads "$known"
export RUSTC_WRAPPER="$PWD/scripts/rustc-stable-names.sh"
export RUSTFLAGS="${RUSTFLAGS:-} -C force-frame-pointers=yes -C profile-use=$known"
RUSTFLAGS="$RUSTFLAGS -C llvm-args=-no-pgo-warn-mismatch"
export ROBUST_COMMIT=$(git rev-parse --short=12 HEAD)
