#!/usr/bin/env bash
# rustls 0.23.46, the unbuffered interface: the plaintext that it gives out is a copy.
#
# The program owns the buffer, lends it mutably, and must keep a record's bytes until it has read the plaintext. So one would guess
# that the plaintext is a slice of that buffer. rustls does decipher it there. It then copies it to the heap, and gives out the copy.
#
# It is met by whoever chooses this interface to save copies.
# Seen: "deciphered in the buffer: true, given out from the buffer: false".
# Fails when either changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout key.pem -out cert.pem \
    -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE 2>/dev/null
cat >Cargo.toml <<'TOML'
[package]
name = "copies"
version = "0.0.0"
edition = "2021"
[dependencies]
rustls = { version = "=0.23.46", default-features = false, features = ["std", "ring"] }
[workspace]
TOML
cat >src/main.rs <<'RUST'
use std::io::Write;

use rustls::{pki_types::{pem::PemObject, *}, server::*, unbuffered::ConnectionState, *};

const SAID: &[u8] = b"a line of plaintext";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (certificate, key) = (CertificateDer::from_pem_file("cert.pem")?, PrivateKeyDer::from_pem_file("key.pem")?);
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let client = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let server = ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key)?;
    let mut client = ClientConnection::new(client.into(), "localhost".try_into()?)?;
    let mut server = UnbufferedServerConnection::new(server.into())?;
    client.writer().write_all(SAID)?;
    let (mut buffer, mut answer) = (Vec::new(), [0; 4096]);
    for _ in 0..100 {
        client.write_tls(&mut buffer)?;
        let place = buffer.as_ptr_range();
        let status = server.process_tls_records(&mut buffer);
        match status.state? {
            ConnectionState::EncodeTlsData(mut data) => {
                let count = data.encode(&mut answer)?;
                client.read_tls(&mut &answer[..count])?;
                client.process_new_packets()?;
            }
            ConnectionState::TransmitTlsData(data) => data.done(),
            ConnectionState::ReadTraffic(mut traffic) => {
                let is_slice = place.contains(&traffic.next_record().ok_or("no record")??.payload.as_ptr());
                let is_there = buffer.windows(SAID.len()).any(|bytes| bytes == SAID);
                println!("deciphered in the buffer: {is_there}, given out from the buffer: {is_slice}");
                return Ok(());
            }
            _ => {}
        }
        let discard = status.discard;
        buffer.drain(..discard);
    }
    Err("no plaintext came".into())
}
RUST
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = 'deciphered in the buffer: true, given out from the buffer: false' ]
