#!/usr/bin/env bash
# Regenerates the pictures in docs/images. Screenshots need the server in ROBUST_SERVER_BIN; `make pictures` sets it.
#
#   scripts/pictures.sh                      all of the following
#   scripts/pictures.sh diagrams [NAME...]   NAME.svg from NAME.dot
#   scripts/pictures.sh screenshots [PAGE]   the screenshots of the pages whose path contains PAGE
#   scripts/pictures.sh console              console.png, the overview of a busy server
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/packages.sh

diagrams() {
    local sources=("$@") source
    [ $# -gt 0 ] || sources=(docs/images/*.dot)
    packages_for dot:graphviz
    # The layout needs a font with the widths of Helvetica and Arial, which browsers use for the text.
    compgen -G '/usr/share/fonts/*/liberation*' >/dev/null || install_packages fonts-liberation
    for source in "${sources[@]}"; do
        source=docs/images/$(basename "$source" .dot).dot
        dot -Tsvg -o "${source%.dot}.svg" "$source"
    done
}

screenshots() {
    packages_for pngquant:pngquant
    SITE_PICTURES=1 .venv/bin/pytest -q --tb=short tests/site/test_commands.py -m screenshots -k "${1:-}"
}

console() {
    packages_for pngquant:pngquant
    scripts/console.sh browser screenshots -- -g readme
    pngquant --force --strip --output docs/images/console.png 256 console/screenshots/readme.png
}

case ${1:-} in
diagrams | screenshots | console) "$@" ;;
'')
    diagrams docs/images/*.dot
    # This step also installs the browser and Playwright for the next one.
    console
    screenshots ''
    ;;
*)
    say "usage: scripts/pictures.sh [diagrams [NAME...] | screenshots [PAGE] | console]"
    exit 2
    ;;
esac
