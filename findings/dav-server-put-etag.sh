#!/usr/bin/env bash
# dav-server 0.12.0: the response to a PUT can have the ETag of another writer's file.
#
# One would guess that the ETag describes the uploaded bytes (RFC 9110, section 9.3.4), as it does in 0.11.0. The newer
# version closes the file and looks its path up again. If another file has been renamed into place, the client gets the
# ETag of that one. Its next PUT with If-Match then succeeds, and overwrites content that it has never seen.
#
# Seen: the second PUT gets 412 from 0.11.0, and 204 from 0.12.0.
# Fails when this output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
mkdir src files
cat >src/main.rs <<'RUST'
use std::fs;

use bytes::Bytes;
use dav_server::{DavHandler, localfs::LocalFs};
use http::Request;
use http_body_util::{BodyExt, Full};

#[tokio::main]
async fn main() {
    let files = LocalFs::new("files", false, false, false);
    let dav = DavHandler::builder().filesystem(files).build_handler();

    // Another program saves its version while the upload is arriving.
    let body = Full::new(Bytes::from("mine")).map_frame(|frame| {
        fs::write("files/draft", "someone else's").unwrap();
        fs::rename("files/draft", "files/report").unwrap();
        frame
    });
    let first = dav.handle(Request::put("/report").body(body).unwrap()).await;

    let second = Request::put("/report").header("if-match", &first.headers()["etag"]);
    let second = second.body(Full::new(Bytes::from("mine, edited"))).unwrap();
    println!("{}", dav.handle(second).await.status().as_u16());
}
RUST

# status_with VERSION: prints the status of the second PUT.
status_with() {
    cat >Cargo.toml <<TOML
[package]
name = "put-etag"
version = "0.0.0"
edition = "2024"
[dependencies]
dav-server = { version = "=$1", default-features = false, features = ["localfs"] }
bytes = "1"
http = "1"
http-body-util = "0.1"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
[workspace]
TOML
    rm -f files/report
    cargo run --quiet
}

seen="$(status_with 0.11.0) from 0.11.0, $(status_with 0.12.0) from 0.12.0"
echo "$seen"
[ "$seen" = '412 from 0.11.0, 204 from 0.12.0' ] || { echo 'CHANGED' >&2; exit 1; }
