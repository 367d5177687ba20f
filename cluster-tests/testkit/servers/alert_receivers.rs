//! Mock webhook and SMTP servers that record the alert notifications they receive.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Instant,
};

use serde_json::Value;

use crate::thread_group::lock;

/// An HTTP server that records webhook requests.
#[derive(Debug)]
pub struct WebhookReceiver {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<WebhookRequest>>>,
}

/// A received webhook request.
#[derive(Debug, Clone)]
pub struct WebhookRequest {
    pub received_at: Instant,
    /// Header names are lowercase.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

/// An SMTP server that accepts mail for every recipient except `gone@…`.
#[derive(Debug)]
pub struct SmtpReceiver {
    address: SocketAddr,
    emails: Arc<Mutex<Vec<ReceivedEmail>>>,
}

#[derive(Debug, Clone)]
pub struct ReceivedEmail {
    pub received_at: Instant,
    pub to: Vec<String>,
    pub text: String,
}

impl WebhookRequest {
    /// Parses the body as JSON. Panics if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

impl WebhookReceiver {
    /// Starts a server that responds to the first requests with `statuses`, and to later ones
    /// with 204.
    pub fn start(statuses: &[u16]) -> Self {
        let requests = Arc::default();
        let statuses = Arc::new(Mutex::new(VecDeque::from(statuses.to_vec())));
        let received: Arc<Mutex<Vec<WebhookRequest>>> = Arc::clone(&requests);
        let address = serve(move |socket| handle_webhook(socket, &received, &statuses));
        Self { address, requests }
    }

    pub fn url(&self) -> String {
        format!("http://{}/hook", self.address)
    }

    pub fn requests(&self) -> Vec<WebhookRequest> {
        lock(&self.requests).clone()
    }
}

impl SmtpReceiver {
    pub fn start() -> Self {
        let emails = Arc::default();
        let received: Arc<Mutex<Vec<ReceivedEmail>>> = Arc::clone(&emails);
        Self {
            address: serve(move |socket| handle_smtp(socket, &received)),
            emails,
        }
    }

    pub fn url(&self) -> String {
        format!("smtp://{}", self.address)
    }

    pub fn emails(&self) -> Vec<ReceivedEmail> {
        lock(&self.emails).clone()
    }
}

fn serve(handle: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = listener.local_addr().expect("listener has an address");
    let handle = Arc::new(handle);
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let handle = handle.clone();
            // Tests detect connection errors on the sender's side.
            thread::spawn(move || drop(handle(socket)));
        }
    });
    address
}

fn handle_webhook(
    mut socket: TcpStream,
    requests: &Mutex<Vec<WebhookRequest>>,
    statuses: &Mutex<VecDeque<u16>>,
) -> io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    let mut headers = BTreeMap::new();
    let mut line = String::new();
    reader.read_line(&mut line)?;
    loop {
        line.clear();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(": ") else {
            break;
        };
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    // The sender was killed before it wrote its request.
    if headers.is_empty() {
        return Ok(());
    }
    let length = headers
        .get("content-length")
        .and_then(|length| length.parse().ok())
        .unwrap_or_default();
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let body = String::from_utf8_lossy(&body).into_owned();
    lock(requests).push(WebhookRequest {
        received_at: Instant::now(),
        headers,
        body,
    });
    let status = lock(statuses).pop_front().unwrap_or(204);
    write!(
        socket,
        "HTTP/1.1 {status} -\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
    )
}

fn handle_smtp(mut socket: TcpStream, emails: &Mutex<Vec<ReceivedEmail>>) -> io::Result<()> {
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    socket.write_all(b"220 test\r\n")?;
    let mut to = Vec::new();
    while let Some(line) = lines.next().transpose()? {
        let reply = match line.to_ascii_uppercase() {
            rcpt if rcpt.starts_with("RCPT TO:<GONE@") => "550 no such user",
            rcpt if rcpt.starts_with("RCPT TO:") => {
                to.push(line["RCPT TO:".len()..].trim_matches(['<', '>']).to_owned());
                "250 ok"
            }
            data if data == "DATA" => {
                socket.write_all(b"354 go on\r\n")?;
                let mut text = String::new();
                while let Some(line) = lines.next().transpose()?.filter(|line| line != ".") {
                    text.push_str(&line);
                    text.push('\n');
                }
                lock(emails).push(ReceivedEmail {
                    received_at: Instant::now(),
                    to: std::mem::take(&mut to),
                    text,
                });
                "250 taken"
            }
            quit if quit == "QUIT" => return socket.write_all(b"221 bye\r\n"),
            _ => "250 ok",
        };
        socket.write_all(format!("{reply}\r\n").as_bytes())?;
    }
    Ok(())
}
