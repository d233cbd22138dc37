#!/usr/bin/env bash
# Installs, boots, upgrades, removes and purges the Debian package in a fresh Debian.
#
#   scripts/test-deb.sh [FILE.deb]     by default, the package is built from the release build
#
# Needs root: debootstrap creates the system, and systemd-nspawn boots it.
# shellcheck disable=SC2016 # Quoted commands are expanded inside the container.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh
CACHE=${ROBUSTMQ_CACHE:-$HOME/.cache/robustmq}
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CACHE/target}
export PATH=$CACHE/bin:$HOME/.cargo/bin:$PATH
packages_for debootstrap:debootstrap systemd-nspawn:systemd-container

scratch=$(mktemp -d)
root=$scratch/root
trap 'rm -rf "$scratch"' EXIT

passed=0
# check DESCRIPTION COMMAND...: ends the test if the command fails.
check() {
    local description=$1
    shift
    if ! "$@" >"$scratch/log" 2>&1; then
        tail -n 50 "$scratch/log"
        printf 'failed: %s\n%s passed, 1 failed\n' "$description" "$passed"
        exit 1
    fi
    printf 'ok: %s\n' "$description"
    passed=$((passed + 1))
}

deb=${1:-}
if [ -z "$deb" ]; then
    scripts/install-packers.sh deb
    scripts/stage.sh "$CARGO_TARGET_DIR/release"
    deb=$scratch/robustmq.deb
    cargo deb -q --no-build --locked -p server -o "$deb"
fi

release=$(. /etc/os-release && echo "${VERSION_CODENAME:-stable}")
base=$CACHE/debian-$release.tar
if [ ! -f "$base" ]; then
    say "bootstrapping Debian $release"
    debootstrap --variant=minbase --include=adduser,systemd-sysv "$release" "$scratch/base" \
        >"$scratch/log" 2>&1 || { tail -n 20 "$scratch/log"; exit 1; }
    tar -C "$scratch/base" -cf "$base.new" .
    mv "$base.new" "$base"
    rm -rf "$scratch/base"
fi
mkdir "$root"
tar -C "$root" -xf "$base"

within() {
    chroot "$root" env DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

# Boots the system and runs the commands from standard input in it. Changes to the system are discarded.
boot_with() {
    local shared=$scratch/shared
    rm -rf "$shared"
    mkdir "$shared"
    cat >"$shared/commands"
    cat >"$shared/probe" <<'PROBE'
{
    sh -ex /shared/commands && touch /shared/good
    journalctl --no-pager -u robustmq
} >/shared/log 2>&1
PROBE
    cat >"$shared/probe.service" <<'UNIT'
[Unit]
After=robustmq.service
SuccessAction=poweroff-force
FailureAction=poweroff-force
[Service]
Type=oneshot
ExecStart=/bin/sh /shared/probe
UNIT
    timeout 180 systemd-nspawn -q -D "$root" --boot --volatile=overlay --register=no --keep-unit \
        --private-network --bind="$shared:/shared" \
        --bind-ro="$shared/probe.service:/etc/systemd/system/probe.service" \
        systemd.wants=probe.service systemd.unit=multi-user.target </dev/null || true
    cat "$shared/log" || true
    [ -f "$shared/good" ]
}

boot() {
    boot_with <<'COMMANDS'
systemctl is-active robustmq
[ "$(stat -c %U "/proc/$(systemctl show -P MainPID robustmq)")" = robust ]
robust-server healthcheck --ready --config /etc/robust/robust.toml
robust-ctl metrics | grep -q '^robust_process_start_time_seconds [1-9]'
systemctl reload robustmq
timeout 10 sh -c 'until journalctl -u robustmq | grep "configuration reloaded"; do sleep 0.1; done'
systemctl restart robustmq
systemctl stop robustmq
[ "$(systemctl show -P Result robustmq)" = success ]
COMMANDS
}

# Runs the commands of the installation page, with the package under its release name.
as_shown() {
    boot_with <<COMMANDS
cp /robustmq.deb $(dpkg-deb --show --showformat='${Package}_${Version}_amd64.deb' "$deb")
$(sed -n '/^## Debian/,/^## /{/^```sh/,/^```$/{/^```/!p}}' docs/guides/deploy/install.md)
test -s /var/lib/robust/initial-admin
robust-server healthcheck --ready --config /etc/robust/robust.toml
COMMANDS
}

# Lists all files except those that dpkg and adduser keep after a purge.
files() {
    (cd "$root" && find . -path ./var/lib/dpkg -prune -o -path ./var/log -prune -o \
        -path ./run/adduser -prune -o -path './etc/*-' -prune -o -print) | sort
}
files >"$scratch/before"

cp "$deb" "$root/robustmq.deb"
check "the commands of the documentation install it and create the first user" as_shown
check "it installs" within dpkg -i /robustmq.deb
check "its user cannot log in" within sh -c 'getent passwd robust | grep -q nologin'
check "the data directory belongs to the service user" \
    within sh -c '[ "$(stat -c "%U %a" /var/lib/robust)" = "robust 750" ]'
check "each program has its manual and completions" within sh -c '
    for program in robust-server robust-ctl robust-bench; do
        test -x /usr/bin/$program -a -f /usr/share/man/man1/$program.1 \
            -a -f /usr/share/bash-completion/completions/$program.bash \
            -a -f /usr/share/zsh/vendor-completions/_$program \
            -a -f /usr/share/fish/vendor_completions.d/$program.fish || exit 1
    done'
check "it has the notices, and each program has its bill of materials" within sh -c '
    cd /usr/share/doc/robustmq && grep -q "Tokio Contributors" third-party-notices.txt &&
        test -s LICENSE -a -s robust-server.cdx.json -a -s robust-ctl.cdx.json -a -s robust-bench.cdx.json'
check "systemd rates the exposure of the service at 2.0 or less" \
    systemd-analyze security --offline=true --threshold=20 --no-pager \
    "$root/lib/systemd/system/robustmq.service"
check "systemd starts it as its user, it answers, reloads, restarts and stops" boot
check "init without the configuration of the service names it" \
    within sh -c 'cd /tmp && robust-server init 2>&1 | grep -F -- "init --config /etc/robust/robust.toml" && rm -r data'
check "root creates the first user" within robust-server init --config /etc/robust/robust.toml
check "systemd starts it with the files that root created" boot

# The same package with a higher version and another default configuration.
echo '# changed by the administrator' >>"$root/etc/robust/robust.toml"
dpkg-deb -R "$deb" "$scratch/next"
sed -i 's/^Version: .*/&+next/' "$scratch/next/DEBIAN/control"
echo '# changed by the package' >>"$scratch/next/etc/robust/robust.toml"
dpkg-deb -b "$scratch/next" "$root/tmp/next.deb" >/dev/null
check "it upgrades" within dpkg --force-confold -i /tmp/next.deb
check "an upgrade keeps a changed configuration" \
    grep -q 'changed by the administrator' "$root/etc/robust/robust.toml"
check "systemd starts it after the upgrade" boot

check "it is removed" within dpkg -r robustmq
check "configuration and data stay" \
    test -f "$root/etc/robust/robust.toml" -a -d "$root/var/lib/robust"
check "it is purged" within dpkg -P robustmq
rm "$root/robustmq.deb" "$root/tmp/next.deb"
files >"$scratch/after"
check "a purge leaves nothing" diff "$scratch/before" "$scratch/after"

printf '%s passed, 0 failed\n' "$passed"
