# Checks that are too slow for every change, or whose result can change without a commit.
# This workflow passes actionlint, but it has not run on GitHub yet.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check with the rust-version in Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" check --locked --workspace --all-targets

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cluster-tests/fuzz/run-fuzzer
        env:
          FUZZ_SECONDS: 300
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failing-inputs
          path: |
            target/fuzz/work/*.log
            target/fuzz/work/*-crash-*
            target/fuzz/work/*-oom-*
            target/fuzz/work/*-timeout-*

  end-to-end:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: chaos
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- chaos --seed "$GITHUB_RUN_NUMBER" --duration 30m
          - name: chaos-two-agents
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- chaos --seed "$GITHUB_RUN_NUMBER" --duration 30m --agents 2
          - name: chaos-packet-loss
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- chaos --seed "$GITHUB_RUN_NUMBER" --duration 30m --loss 0.5
          - name: chaos-packet-loss-without-bbr
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- chaos --seed "$GITHUB_RUN_NUMBER" --duration 30m --loss 0.5 --no-bbr
          - name: faults
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- faults --rounds 3
          - name: load
            run: cargo run --locked --release -p warren-cluster-tests -F tools --bin e2e -- postgres resume slow_reader black_hole
          - name: slow simulation
            run: 'cargo test --locked -p warren-core -p warren-admin -- --ignored manual::'
          - name: slow scenarios
            run: >-
              .ci/install-tools --load-balancers &&
              xargs -a .ci/slow-scenarios cargo test --locked -p warren-cluster-tests --test scenarios --
              --include-ignored ::manual::
          # Upgrades from the commit that last pinned the baseline.
          - name: mixed versions
            run: cluster-tests/upgrade/test-mixed-versions "$(git log -1 --format=%H -- cluster-tests/upgrade/baseline)"
          - name: PostgreSQL 18 and MySQL 9
            run: .ci/test-latest-databases
          - name: kubernetes
            run: helm/test-on-kubernetes
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - name: Install tools
        run: |
          .ci/install-tools
          echo "$PWD/target/ci-tools/bin" >>"$GITHUB_PATH"
      - run: ${{ matrix.run }}
