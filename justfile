# The index of development tasks. Run `just` to list them. Every recipe is a plain command that also works without just.

set positional-arguments

# `just install-tools` puts programs here.
tools := justfile_directory() / "target/ci-tools"
export PATH := tools / "bin:" + env("PATH") + ":/usr/sbin:/sbin"
export PYTHONPATH := tools / "python"

[private]
default:
    @just --list --unsorted

# Start a gateway and three agents, then kill one under load
[group("build")]
demo:
    cargo run -- demo

# Regenerate the Rust code after editing proto/
[group("build")]
generate-proto:
    proto/generate/write

# Regenerate the documentation's tables and the SDKs' OpenAPI document, which tests compare with the code
[group("build")]
generate-docs:
    UPDATE=1 cargo test -p warren
    UPDATE=1 cargo test -p warren-admin sdk_document

# Build the release artifacts in target/dist
[group("build")]
release:
    packaging/release

# Install the programs that checks and ignored tests need (root, Debian)
[group("build")]
install-tools:
    .ci/install-tools

# Run everything that must pass before a change is merged (root, Debian)
[group("check")]
ci:
    .ci/run

# Run the checks that are too slow for every change, or the named ones, and print a table (root, Debian)
[group("check")]
release-check *checks:
    .ci/release-check "$@"

# Check formatting and run Clippy
[group("check")]
lint:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets --all-features -- -D warnings

# Run ShellCheck and actionlint, and type-check and lint the console
[group("check")]
lint-scripts:
    .ci/lint-scripts
    cluster-tests/console/lint

# Check dependencies for advisories, bans and licenses
[group("check")]
audit:
    cargo deny --locked check

# Build the documentation site and check its links
[group("check")]
check-docs:
    docs/check-site

# Test the alert rules and validate the dashboards
[group("check")]
check-dashboards:
    grafana/check-dashboards

# Lint, render and validate the Helm charts
[group("check")]
check-charts:
    helm/lint-charts

# Verify the systemd units
[group("check")]
check-units:
    packaging/systemd/verify-units

# While editing: run the unit tests of the crates that differ from HEAD or the given commit, and about 30 scenarios
[group("test")]
quick *commit:
    .ci/quick "$@"

# Run the tests that need only Rust and a C compiler
[group("test")]
test *filter:
    cargo test --workspace -- "$@"

# Run the tests as CI does, including those that need other programs or root
[group("test")]
test-all *filter:
    cargo test --workspace --features warren-cluster-tests/tools -- --include-ignored --skip manual:: "$@"

# Test the SDKs, the Terraform provider and their examples (needs PostgreSQL and OpenTofu)
[group("test")]
test-sdks:
    sdk/tests/install-tools
    cargo test --workspace --test scenarios -- --ignored sdks::

# Run the slow simulation that CI skips
[group("test")]
test-slow:
    cargo test -p warren-world -- --ignored manual::

# Run the database scenarios against PostgreSQL 18 and MySQL 9 (needs micromamba)
[group("test")]
test-latest-databases:
    .ci/test-latest-databases

# Check that this version is compatible with the data, messages and APIs of every pinned release
[group("test")]
test-upgrade:
    cargo test --workspace --tests -- --include-ignored upgrade_baseline

# Write this version's fixtures to cluster-tests/upgrade/releases
[group("test")]
repin-upgrade-baseline:
    WARREN_REPIN=1 cargo test --workspace --tests -- --include-ignored upgrade_baseline

# Build an earlier commit and run a rolling upgrade from it
[group("test")]
test-mixed-versions commit:
    cluster-tests/upgrade/test-mixed-versions "$1"

# Fuzz the named targets, or all of them, for FUZZ_SECONDS each
[group("test")]
fuzz *targets:
    cluster-tests/fuzz/run-fuzzer "$@"

# Run the unit tests, and write their line coverage to target/llvm-cov/html (needs cargo-llvm-cov)
[group("test")]
coverage *args="--workspace":
    cargo llvm-cov --lib --html "$@"

# Check that the unit tests notice changes to the pure state machines (needs cargo-mutants)
[group("test")]
mutants *args:
    CARGO_INCREMENTAL=1 cargo mutants --workspace "$@"

# Run load, fault or chaos tests, such as `just e2e postgres` or `just e2e chaos --seed 7`
[group("end-to-end")]
e2e *args:
    cargo run --release -p warren-cluster-tests -F tools --bin e2e -- "$@"

# Install, upgrade and purge the Debian package on this machine (root)
[group("end-to-end")]
test-deb: build-debug
    packaging/deb/test-package

# Install, upgrade and remove the RPM on a disposable machine (root)
[group("end-to-end")]
test-rpm: build-debug
    packaging/rpm/test-package

# Run the guides' commands, and compare their output with what the guides show (root)
[group("end-to-end")]
test-guides *args: build-debug
    cluster-tests/guides/test-guides "$@"

# Test the installer under systemd (root)
[group("end-to-end")]
test-systemd: build-debug
    packaging/systemd/test-install
    packaging/systemd/test-updates

# Test the image and the Compose file on Docker
[group("end-to-end")]
test-docker:
    packaging/image/test-on-docker

# Test the charts on a real Kubernetes node (requires root)
[group("end-to-end")]
test-kubernetes:
    helm/test-on-kubernetes

# Test the Windows agent under Wine
[group("end-to-end")]
test-windows: build-debug
    packaging/windows/test-on-wine

# Test the artifacts in target/dist on the given root file systems (root)
[group("end-to-end")]
test-release +roots:
    packaging/test-release target/dist "$@"

# Compare Warren's performance with other tunnels
[group("measure")]
bench *args:
    cargo run --release -p warren-cluster-tests -F tools --bin bench -- "$@"

# Measure a release build, and rewrite the tables in docs/performance.md (root, idle machine)
[group("measure")]
publish-benchmarks *args:
    cluster-tests/bench/publish "$@"

# Compare build and test times between commits
[group("measure")]
build-times rounds +commits:
    .ci/times "$@"

[private]
build-debug:
    cargo build
