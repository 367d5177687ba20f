# Runs each check of .ci/release-check in a job of its own.
# This workflow passes actionlint, but it has not run on GitHub yet.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      checks: ${{ steps.list.outputs.checks }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "checks=$(.ci/release-check --list | jq -cRn '[inputs]')" >>"$GITHUB_OUTPUT"

  check:
    name: ${{ matrix.check }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.list.outputs.checks) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/release-check "$CHECK"
        env:
          CHECK: ${{ matrix.check }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.check }}
          path: |
            target/release-check/*.log
            target/fuzz/work/*.log
            target/fuzz/work/*-crash-*
            target/fuzz/work/*-oom-*
            target/fuzz/work/*-timeout-*
