//! Calls the REST API as the SDKs do, on a connection that stays open.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::SocketAddr,
    sync::Arc,
};

use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use warren_identity::{TrustStore, tls};
use warren_testkit::{Site, caller, tls::TlsStream};

/// One HTTP/1.1 connection to the REST API.
pub(super) struct RestClient {
    stream: BufReader<TlsStream>,
    token: String,
}

impl RestClient {
    pub(super) fn connect(site: &Site, gateway: SocketAddr) -> Self {
        let roots = fs::read_to_string(site.ca_path()).expect("the CA is readable");
        let roots = TrustStore::from_pem(&roots).expect("the CA is PEM");
        let config: Arc<_> =
            tls::agent_client_config(roots, None, &["http/1.1"]).expect("a TLS config");
        let connection = ClientConnection::new(config, gateway.ip().into()).expect("a TLS client");
        let socket = caller::connect(gateway).expect("the gateway listens");
        Self {
            stream: BufReader::new(StreamOwned::new(connection, socket)),
            token: site.admin_token(),
        }
    }

    /// Sends a request with the idempotency key `key`, unless that is empty. Panics if it fails.
    pub(super) fn call(&mut self, method: &str, path: &str, key: &str, body: &Value) -> Value {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = format!(
            "{method} /v1/{path} HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {}\r\nidempotency-key: {key}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        self.stream
            .get_mut()
            .write_all(request.as_bytes())
            .expect("the request is sent");
        let lines = self
            .stream
            .by_ref()
            .lines()
            .map(|line| line.expect("a response"));
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        if head[0].starts_with("HTTP/1.1 204") {
            return Value::Null;
        }
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.expect("the response has a length")];
        self.stream.read_exact(&mut body).expect("a body");
        let body = serde_json::from_slice(&body).expect("the body is JSON");
        assert!(head[0].starts_with("HTTP/1.1 2"), "{method} {path}: {body}");
        body
    }
}
