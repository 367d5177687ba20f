#!/usr/bin/env bash
# cargo 1.95, serde_json 1.0.154: a program for Linux behaves differently when the same call of cargo also builds for Windows.
#
# One would guess that `--target A --target B` gives what two calls give. Cargo chooses the features once for all targets of a call.
# So a feature that only Windows asks for is on for Linux, too. Here it changes the order of keys in JSON.
#
# Scripts that build a whole release in one call meet it. A build of one target alone may then give other bytes.
# Seen: alone {"a":2,"z":1}, beside Windows {"z":1,"a":2}.
# Fails when this output changes. Runs on Linux; the part for Windows need not compile.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "order"
version = "0.0.0"
edition = "2024"
[dependencies]
serde_json = "=1.0.154"
[target.'cfg(windows)'.dependencies]
serde_json = { version = "=1.0.154", features = ["preserve_order"] }
[workspace]
TOML
echo 'fn main() { println!("{}", serde_json::json!({"z": 1, "a": 2})); }' >src/main.rs
linux=$(rustc --print host-tuple)
# said FOLDER FLAG…: what the program for Linux prints.
said() {
    cargo build --keep-going --target "$linux" --target-dir "$@" >log 2>&1 || true
    "$1/$linux/debug/order" || { cat log >&2; exit 1; }
}
seen="alone $(said one), beside Windows $(said two --target x86_64-pc-windows-gnu)"
echo "$seen"
[ "$seen" = 'alone {"a":2,"z":1}, beside Windows {"z":1,"a":2}' ] || { echo 'CHANGED' >&2; exit 1; }
