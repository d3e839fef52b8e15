name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The browser tests use Debian's packages. The chaos tests need root, network namespaces and
    # loop devices.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size=2g
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_TARGET_DIR: /var/cache/roost-target
      FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry
            /usr/local/lib/roost/rocksdb
            /var/cache/roost-target/tools
            /var/cache/roost-target/debug
            /var/cache/roost-target/fast
          key: test-${{ hashFiles('Cargo.*', '.cargo/config.toml', 'xtask/src/tools.rs') }}
          restore-keys: test-
      - name: Run the default and extended checks
        if: env.FULL != 'true'
        run: .ci/run
      - name: Run the full checks
        if: env.FULL == 'true'
        run: cargo xtask test --full
      - name: Upload the chaos reports
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: chaos-reports
          path: /var/cache/roost-target/chaos
          if-no-files-found: ignore

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: target/tools
          key: advisories-${{ hashFiles('xtask/src/tools.rs') }}
      - run: cargo xtask test advisories
