#!/usr/bin/env bash
# aws-lc-rs 1.19.0 (aws-lc-sys 0.47.0) and ring 0.17.14, x86-64 with VAES and without AVX-512: aws-lc's AES-GCM takes about twice as long.
#
# One would guess that aws-lc is at least as fast: both descend from BoringSSL, and aws-lc is the one that still gets new code. But it
# uses the wide AES instructions only together with AVX-512. ring uses them with AVX2, too. AMD's Zen 3 is such a processor.
#
# Seen on an AMD EPYC, AES-128, records of 16 KiB: 0.25 s for a GB with aws-lc, 0.13 s with ring.
# Fails when aws-lc takes less than 1.4 times as long. Other processors cannot show it; there it says so.
set -euo pipefail
if ! grep -qw vaes /proc/cpuinfo || grep -qw avx512f /proc/cpuinfo; then
    echo 'NOT TRIED: this needs a processor with VAES and without AVX-512'
    exit
fi
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "gcm"
version = "0.0.0"
edition = "2021"
[dependencies]
aws-lc-rs = { version = "=1.19.0", default-features = false, features = ["aws-lc-sys"] }
aws-lc-sys = { version = "=0.47.0", default-features = false }
ring = "=0.17.14"
[workspace]
TOML
cat >src/main.rs <<'RUST'
/// Seconds for a GB.
macro_rules! measure {
    ($library:ident) => {{
        use $library::aead::*;
        let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[1; 16]).unwrap());
        let (mut record, start) = ([0; 16_384], std::time::Instant::now());
        for number in 0..250 {
            let nonce = Nonce::assume_unique_for_key([number; 12]);
            let _ = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut record).unwrap();
        }
        start.elapsed().as_secs_f64() * 1e9 / (250.0 * 16_384.0)
    }};
}

fn main() {
    let (mut aws, mut ring) = (f64::MAX, f64::MAX);
    for _ in 0..500 {
        (aws, ring) = (aws.min(measure!(aws_lc_rs)), ring.min(measure!(ring)));
    }
    println!("seconds for a GB, at best: aws-lc {aws:.2}, ring {ring:.2}");
    assert!(aws > 1.4 * ring, "CHANGED: aws-lc has caught up");
}
RUST
cargo run --quiet --release
