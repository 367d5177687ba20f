#!/usr/bin/env bash
# tokio 1.53.3: when a task has used up its cooperative budget, `TcpStream::readable` is ready and a read is pending, at the same moment.
#
# One would guess that both wait, or neither: `poll_read_ready`, which looks like the polling form of `readable`, does wait.
# So a pending read does not mean an empty socket, and waiting for `readable` does not give other tasks their turn.
#
# It is met by code that waits for readiness before it allocates a buffer. `try_read` does not ask the budget.
# Seen, with four bytes in the socket: readable=true poll_read_ready=false read=false try_read=true
# Fails when these change.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "budget"
version = "0.0.0"
edition = "2021"
[dependencies]
tokio = { version = "=1.53.3", features = ["rt", "net", "io-util"] }
[workspace]
TOML
cat >src/main.rs <<'RUST'
use std::{future::{poll_fn, Future}, pin::pin, task::Poll};
use tokio::{io::{AsyncReadExt, AsyncWriteExt}, net::{TcpListener, TcpStream}, task::coop};

fn main() {
    tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        near.write_all(b"ping").await.unwrap();
        far.readable().await.unwrap();
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        poll_fn(|cx| {
            print!("readable={}", pin!(far.readable()).poll(cx).is_ready());
            print!(" poll_read_ready={}", far.poll_read_ready(cx).is_ready());
            print!(" read={}", pin!(far.read(&mut [0; 4])).poll(cx).is_ready());
            println!(" try_read={}", far.try_read(&mut [0; 4]).is_ok());
            Poll::Ready(())
        })
        .await
    })
}
RUST
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = 'readable=true poll_read_ready=false read=false try_read=true' ] || { echo 'CHANGED' >&2; exit 1; }
