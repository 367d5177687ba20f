//! A blocking client for the gateway's REST API, which keeps its connection open.
//!
//! Its responses are what the CLI prints with `--output json`, at a small fraction of the CPU time.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    sync::Mutex,
};

use rustls::{ClientConnection, StreamOwned};
use rustls_pki_types::ServerName;
use serde_json::Value;
use warren_identity::tls::{TrustStore, agent_client_config};

use crate::{caller, thread_group::lock};

type Connection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// A client for one gateway and one user. Paths are relative to `/v1/`.
#[derive(Debug)]
pub struct RestClient {
    address: SocketAddr,
    host: String,
    /// Read for each connection, because it changes when the CA is rotated.
    ca: PathBuf,
    token: String,
    idle: Mutex<Option<Connection>>,
}

impl RestClient {
    /// Creates a client that connects on first use. The gateway's certificate is for `host`.
    pub fn new(address: SocketAddr, host: &str, ca: impl Into<PathBuf>, token: &str) -> Self {
        Self {
            address,
            host: host.to_owned(),
            ca: ca.into(),
            token: token.to_owned(),
            idle: Mutex::default(),
        }
    }

    /// Returns the response to a GET request, which must succeed.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        match self.read(path) {
            Ok(response) => response,
            Err(error) => panic!("GET /v1/{path} failed: {error}"),
        }
    }

    /// Like [`Self::get`], but returns `None` if the request fails.
    pub fn try_get(&self, path: &str) -> Option<Value> {
        self.read(path).ok()
    }

    /// Returns the items on the first page of a list, as an array.
    #[track_caller]
    pub fn list(&self, path: &str) -> Value {
        list_items(&self.get(path)).expect("the response has a list")
    }

    /// Like [`Self::list`], but returns `None` if the request fails.
    pub fn try_list(&self, path: &str) -> Option<Value> {
        list_items(&self.try_get(path)?)
    }

    /// Returns the response to a POST request, which must succeed.
    #[track_caller]
    pub fn post(&self, path: &str, body: &Value) -> Value {
        // A write cannot be repeated, so it does not risk a connection that may have been closed.
        let sent = self
            .connect()
            .and_then(|connection| self.send(connection, "POST", path, &body.to_string()));
        match sent.and_then(parse_response) {
            Ok(response) => response,
            Err(error) => panic!("POST /v1/{path} failed: {error}"),
        }
    }

    fn read(&self, path: &str) -> io::Result<Value> {
        let idle = lock(&self.idle).take();
        let response = match idle.map(|connection| self.send(connection, "GET", path, "")) {
            Some(Ok(response)) => response,
            // The gateway is not responding, and would not on another connection.
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            // The gateway may have closed the connection while it was idle, or restarted.
            Some(Err(_)) | None => self.send(self.connect()?, "GET", path, "")?,
        };
        parse_response(response)
    }

    fn connect(&self) -> io::Result<Connection> {
        // This names the CA, so that a gateway with a public certificate presents its own.
        let trust = TrustStore::from_pem(&fs::read_to_string(&self.ca)?);
        let config = trust.and_then(|trust| agent_client_config(trust, None, &["http/1.1"]));
        let config = config.map_err(io::Error::other)?;
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        let socket = caller::connect(self.address)?;
        Ok(BufReader::new(StreamOwned::new(tls, socket)))
    }

    /// Returns the response's status line and body.
    fn send(
        &self,
        mut connection: Connection,
        method: &str,
        path: &str,
        body: &str,
    ) -> io::Result<(String, Vec<u8>)> {
        let request = format!(
            "{method} /v1/{path} HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            self.host,
            self.token,
            body.len()
        );
        connection.get_mut().write_all(request.as_bytes())?;
        let lines = connection.by_ref().lines();
        let head = lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
        let head: Vec<String> = head.collect::<io::Result<_>>()?;
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
            .ok_or_else(|| io::Error::other(format!("no content-length in {head:?}")))?;
        let mut body = vec![0; length];
        connection.read_exact(&mut body)?;
        *lock(&self.idle) = Some(connection);
        Ok((head[0].clone(), body))
    }
}

fn parse_response((status, body): (String, Vec<u8>)) -> io::Result<Value> {
    if status.starts_with("HTTP/1.1 2") {
        return Ok(serde_json::from_slice(&body)?);
    }
    let problem = String::from_utf8_lossy(&body);
    Err(io::Error::other(format!("{status}: {problem}")))
}

/// Returns the array of items in a page of a list, such as `agents`.
pub(crate) fn list_items(page: &Value) -> Option<Value> {
    const PAGE_SUMMARIES: [&str; 3] = ["counts", "site_keys", "unreachable"];
    let mut fields = page.as_object()?.iter();
    let (_, items) = fields
        .find(|(name, value)| value.is_array() && !PAGE_SUMMARIES.contains(&name.as_str()))?;
    Some(items.clone())
}
