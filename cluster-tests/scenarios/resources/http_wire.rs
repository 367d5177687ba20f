//! An HTTP/1.1 client and server that send and report exactly the bytes that they are given.
//!
//! In the strings of a [`WireMessage`], each character stands for one byte (ISO 8859-1).

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
};

use warren_testkit::{LaunchEnv, Process, Site, caller};

pub(crate) type Fields = Vec<(String, String)>;
pub(crate) type WireStream = BufReader<TcpStream>;

/// A request or a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WireMessage {
    /// The request line or status line.
    pub(crate) line: String,
    pub(crate) headers: Fields,
    pub(crate) body: Content,
    pub(crate) trailers: Fields,
    /// The status lines of the 1xx responses that precede this one.
    pub(crate) interim: Vec<String>,
}

/// Bytes whose `Debug` output is short.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Content(pub(crate) Vec<u8>);

/// A client that keeps its connection open for as long as the server allows.
pub(crate) struct WireClient {
    pub(crate) address: SocketAddr,
    stream: Option<WireStream>,
}

impl WireMessage {
    pub(crate) fn new(line: impl Into<String>) -> Self {
        Self {
            line: line.into(),
            ..Self::default()
        }
    }

    pub(crate) fn request(method: &str, target: &str) -> Self {
        Self::new(format!("{method} {target} HTTP/1.1")).with("Host", "localhost")
    }

    pub(crate) fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    /// Sets the body and `Content-Length`.
    pub(crate) fn with_body(mut self, body: impl AsRef<[u8]>) -> Self {
        self.body = Content(body.as_ref().to_vec());
        self.with("Content-Length", body.as_ref().len())
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self
            .headers
            .iter()
            .find(|(found, _)| found.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the space-separated field at `index` of the request or status line.
    pub(crate) fn word(&self, index: usize) -> &str {
        self.line.split(' ').nth(index).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> u16 {
        self.word(1).parse().unwrap_or_default()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body.0).into_owned()
    }

    pub(crate) fn is_chunked(&self) -> bool {
        self.header("transfer-encoding").is_some()
    }

    pub(crate) fn closes_connection(&self) -> bool {
        self.header("connection")
            .is_some_and(|value| value.contains("close"))
    }

    /// Returns whether this response to a request with `method` has a body (RFC 9112, section 6.3).
    pub(crate) fn has_body(&self, method: &str) -> bool {
        method != "HEAD" && !matches!(self.status(), 100..200 | 204 | 304)
    }

    pub(crate) fn write_head(&self, stream: &mut WireStream) -> io::Result<()> {
        let interim: String = self
            .interim
            .iter()
            .map(|line| format!("{line}\r\n\r\n"))
            .collect();
        let head = format!("{interim}{}\r\n{}", self.line, format_fields(&self.headers));
        stream.get_mut().write_all(&to_bytes(&head))
    }

    pub(crate) fn write_body(&self, stream: &mut WireStream) -> io::Result<()> {
        if !self.is_chunked() {
            return stream.get_mut().write_all(&self.body.0);
        }
        for chunk in self.body.0.chunks(self.body.0.len() / 3 + 1) {
            stream.get_mut().write_all(
                &[format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat(),
            )?;
        }
        stream.get_mut().write_all(&to_bytes(&format!(
            "0\r\n{}",
            format_fields(&self.trailers)
        )))
    }

    pub(crate) fn write(&self, stream: &mut WireStream) -> io::Result<()> {
        self.write_head(stream)
            .and_then(|()| self.write_body(stream))
    }

    pub(crate) fn read_head(stream: &mut WireStream) -> io::Result<Self> {
        Ok(Self {
            line: read_line(stream)?,
            headers: read_fields(stream)?,
            ..Self::default()
        })
    }

    pub(crate) fn read_body(&mut self, stream: &mut WireStream) -> io::Result<()> {
        if self.is_chunked() {
            loop {
                let size =
                    usize::from_str_radix(&read_line(stream)?, 16).map_err(io::Error::other)?;
                if size == 0 {
                    self.trailers = read_fields(stream)?;
                    return Ok(());
                }
                self.read_exactly(stream, size)?;
                read_line(stream)?;
            }
        }
        match self.header("content-length").map(str::parse::<usize>) {
            Some(size) => self.read_exactly(stream, size.map_err(io::Error::other)?),
            None if self.line.starts_with("HTTP/") => {
                stream.read_to_end(&mut self.body.0).map(drop)
            }
            None => Ok(()),
        }
    }

    fn read_exactly(&mut self, stream: &mut WireStream, size: usize) -> io::Result<()> {
        let start = self.body.0.len();
        self.body.0.resize(start + size, 0);
        stream.read_exact(&mut self.body.0[start..])
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hasher = DefaultHasher::new();
        self.0.hash(&mut hasher);
        let start = self.0[..self.0.len().min(24)].escape_ascii();
        write!(
            f,
            "{} bytes (hash {:04x}) \"{start}\"",
            self.0.len(),
            hasher.finish() & 0xffff
        )
    }
}

impl WireClient {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            stream: None,
        }
    }

    /// Sends a request. If that fails, the response's status line holds the error.
    pub(crate) fn send(&mut self, request: &WireMessage) -> WireMessage {
        self.try_send(request)
            .unwrap_or_else(|error| WireMessage::new(format!("failed: {error}")))
    }

    fn try_send(&mut self, request: &WireMessage) -> io::Result<WireMessage> {
        let mut stream = self
            .stream
            .take()
            .map_or_else(|| connect(self.address), Ok)?;
        request.write(&mut stream)?;
        let mut response = WireMessage::read_head(&mut stream)?;
        let mut interim = Vec::new();
        while response.status() < 200 {
            interim
                .push(std::mem::replace(&mut response, WireMessage::read_head(&mut stream)?).line);
        }
        response.interim = interim;
        if response.has_body(request.word(0)) {
            response.read_body(&mut stream)?;
        }
        self.stream = (!response.closes_connection()).then_some(stream);
        Ok(response)
    }
}

pub(crate) fn connect(address: SocketAddr) -> io::Result<WireStream> {
    caller::connect(address).map(BufReader::new)
}

/// Calls `respond` with the head of each request to `address`, and closes the connection if it
/// returns `false`.
pub(crate) fn serve(
    address: impl Into<SocketAddr>,
    respond: impl Fn(WireMessage, &mut WireStream) -> io::Result<bool> + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind(address.into()).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let respond = respond.clone();
            thread::spawn(move || -> io::Result<()> {
                socket.set_nodelay(true)?;
                let mut stream = BufReader::new(socket);
                while respond(WireMessage::read_head(&mut stream)?, &mut stream)? {}
                Ok(())
            });
        }
    });
    address
}

/// Starts `warren connect`, whose local port serves a resource that needs a token over plain HTTP.
pub(crate) fn start_connect(site: &Site, resource: &str) -> (Process, SocketAddr) {
    let created = site.run_json(&["callers", "create", "etl", "--allow", resource]);
    let api = site.url();
    let ca = site.ca_path();
    let token = created["token"].as_str().unwrap();
    let args = [
        "connect",
        resource,
        "--api",
        &api,
        "--ca",
        &ca,
        "--token",
        token,
        "--listen",
        "127.0.0.1:0",
    ];
    let mut process = Process::start(
        "connect",
        &site.path("connect"),
        &args.map(str::to_owned),
        &LaunchEnv::default(),
    );
    let address = process.wait_ready()["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    (process, address)
}

pub(crate) fn to_bytes(text: &str) -> Vec<u8> {
    text.chars()
        .map(|byte| u8::try_from(byte).unwrap())
        .collect()
}

pub(crate) fn to_text(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

fn format_fields(fields: &[(String, String)]) -> String {
    fields
        .iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect::<String>()
        + "\r\n"
}

fn read_line(stream: &mut WireStream) -> io::Result<String> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line)?;
    line.strip_suffix(b"\r\n")
        .map(to_text)
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

fn read_fields(stream: &mut WireStream) -> io::Result<Fields> {
    let mut fields = Vec::new();
    while let Some((name, value)) = read_line(stream)?.split_once(':') {
        fields.push((name.to_owned(), value.trim_matches([' ', '\t']).to_owned()));
    }
    Ok(fields)
}
