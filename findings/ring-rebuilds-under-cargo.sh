#!/usr/bin/env bash
# ring 0.17.14, cargo 1.95: a `cargo build` that a test starts compiles ring again, and every crate above it, though nothing changed.
#
# One would guess that it finds all fresh, as the same command does in a shell. ring's build script tells cargo to watch
# CARGO_MANIFEST_DIR and CARGO_PKG_NAME, among others. Cargo sets these for the tests that it runs, so the inner cargo sees them
# changed. The next cargo in the shell sees them changed back, and compiles all of it a third time.
#
# It is met by tests and task runners that build a program of their own workspace. Removing the variables cures it.
# Seen: shell 0, test 1, shell afterwards 1, test without the variables 0 (times that ring was compiled).
# Fails when these counts change.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "nested"
version = "0.0.0"
edition = "2021"
[dependencies]
ring = { version = "=0.17.14", default-features = false }
[workspace]
TOML
cat >src/lib.rs <<'RUST'
#[cfg(test)]
fn build(without: &[&str]) {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    for (name, _) in std::env::vars().filter(|(name, _)| without.iter().any(|start| name.starts_with(start))) {
        cargo.env_remove(name);
    }
    assert!(cargo.arg("build").status().unwrap().success());
}
#[test]
fn inherits() {
    build(&[]);
}
#[test]
fn removes() {
    build(&["CARGO_PKG_", "CARGO_MANIFEST_"]);
}
RUST
export CARGO_TERM_COLOR=never CARGO_TARGET_DIR=$work/target
compiled() {
    cargo "$@" >log 2>&1 || { cat log >&2; exit 1; }
    grep -c 'Compiling ring ' log || true
}
cargo build --quiet --all-targets
seen="shell $(compiled build), test $(compiled test --lib inherits), shell afterwards $(compiled build)"
seen+=", test without the variables $(compiled test --lib removes)"
echo "$seen"
[ "$seen" = 'shell 0, test 1, shell afterwards 1, test without the variables 0' ] || { echo 'CHANGED' >&2; exit 1; }
