# Runs `make test-ci` for each change. Each night and on request, it also runs each group of `make test-full` in a job.
name: Test

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: List the make targets
        id: list
        run: |
          targets=test-ci
          [ "$IS_FULL" = false ] || targets+=" $(make -s list-full-groups)"
          echo "targets=$(jq -cR 'split(" ")' <<<"$targets")" >>"$GITHUB_OUTPUT"
        env:
          IS_FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}

  test:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(needs.plan.outputs.targets) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    # The tests install Debian's packages, and need root for mounts and network namespaces.
    container:
      image: rust:1-bookworm
      options: --privileged --init --shm-size 2g --sysctl net.ipv6.conf.lo.disable_ipv6=0
      volumes:
        # The containers of the tests need a temporary directory that is not itself an overlay.
        - /tmp
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
        - /usr/local/.ghcup:/unused/haskell
    env:
      MAKE_TARGET: ${{ matrix.target }}
      CARGO_INCREMENTAL: "0"
      CACHED_PATHS: |
        ~/.cache/robustmq
        /usr/local/cargo/registry
    steps:
      - name: Free disk space on the runner
        run: rm -rf /unused/*/*
      - name: Prepare the container
        run: |
          apt-get update -qq
          apt-get install -y -qq zstd
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The builds of actions/setup-python run only on Ubuntu.
      - name: Install Python
        run: |
          micromamba create -q -y -p /opt/python --override-channels -c conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/python3
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: actions/cache/restore@v5
        id: cache
        with:
          path: ${{ env.CACHED_PATHS }}
          key: test-${{ hashFiles('rust-toolchain.toml', 'Cargo.*', 'scripts/install-*.sh', 'tests/interop/clients/*.txt') }}
      - run: make "$MAKE_TARGET"
      # Pull requests and the much larger nightly builds would evict the cache of the main branch.
      - uses: actions/cache/save@v5
        if: github.event_name == 'push' && steps.cache.outputs.cache-hit != 'true'
        with:
          path: ${{ env.CACHED_PATHS }}
          key: ${{ steps.cache.outputs.cache-primary-key }}

  # A failure is only a warning until the variable REQUIRE_MACOS is `true`. Set it after this job has passed once.
  macos:
    runs-on: macos-15
    timeout-minutes: 130
    continue-on-error: ${{ vars.REQUIRE_MACOS != 'true' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # The setting of the job lets the workflow pass. That of the step also keeps the commit's check green.
      - run: make quick-build test
        id: test
        timeout-minutes: 120
        continue-on-error: ${{ vars.REQUIRE_MACOS != 'true' }}
      - if: steps.test.outcome == 'failure'
        run: echo '::warning::The build or the tests have failed on macOS.'
