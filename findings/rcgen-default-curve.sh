#!/usr/bin/env bash
# rcgen 0.14.10 and 0.14.12: a patch release changes the curve of `KeyPair::generate()` from P-256 to P-384.
#
# One would guess that `cargo update` within 0.14 keeps the kind of key that a program creates. The same source compiles
# without a warning, and `generate_simple_self_signed` changes too.
#
# Seen: 0.14.10 PKCS_ECDSA_P256_SHA256, 0.14.12 PKCS_ECDSA_P384_SHA384.
# Fails when this output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
echo 'fn main() { println!("{:?}", rcgen::KeyPair::generate().unwrap().algorithm()); }' >src/main.rs

algorithm_of() {
    cat >Cargo.toml <<TOML
[package]
name = "curve"
version = "0.0.0"
edition = "2024"
[dependencies]
rcgen = "=$1"
[workspace]
TOML
    echo "$1 $(cargo run --quiet)"
}

seen="$(algorithm_of 0.14.10), $(algorithm_of 0.14.12)"
echo "$seen"
[ "$seen" = '0.14.10 PKCS_ECDSA_P256_SHA256, 0.14.12 PKCS_ECDSA_P384_SHA384' ] || { echo 'CHANGED' >&2; exit 1; }
