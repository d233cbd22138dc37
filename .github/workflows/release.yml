# Builds the packages and images for a version tag, and attaches them to a draft release.
#
# A run that is started by hand is a rehearsal. It builds and tests the same files, and keeps them only as an artifact.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_TARGET_DIR: ${{ github.workspace }}/target
  ROBUSTMQ_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases
  # A snapshot needs no date in the changelog.
  RELEASE_OPTION: ${{ github.event_name != 'push' && '--snapshot' || '' }}

jobs:
  # This job uses no cache, so that no earlier run can affect the released files.
  # Zig compiles for ARM and qemu-user runs the result, as in `make release-check`.
  build:
    strategy:
      fail-fast: false
      matrix:
        machine: [x86_64, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    permissions:
      contents: read
      pages: read
    steps:
      - name: Free disk space on the runner
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version of the source
        if: github.event_name == 'push'
        run: test "$(scripts/release.sh --check)" = "version ${GITHUB_REF_NAME#v}"
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/configure-pages@v5
        id: pages
        if: ${{ !vars.SITE_URL }}
      - name: Build the packages, and send messages through their programs
        run: scripts/release.sh ${RELEASE_OPTION:+"$RELEASE_OPTION"} "$MACHINE"
        env:
          MACHINE: ${{ matrix.machine }}
          # The console links to the manual that the workflow Site publishes.
          SITE_URL: ${{ vars.SITE_URL || steps.pages.outputs.base_url }}
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.machine }}
          path: target/dist/*.*
          if-no-files-found: error
          retention-days: 7

  finish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/dist
      - name: Add the install script and the checksums
        run: scripts/release.sh ${RELEASE_OPTION:+"$RELEASE_OPTION"} finish
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  # Only this job can write to the repository, and it runs no code of the project or its dependencies.
  draft:
    if: github.event_name == 'push'
    needs: finish
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "RobustMQ ${GITHUB_REF_NAME#v}" ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
