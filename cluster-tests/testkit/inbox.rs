//! Mock webhook and SMTP servers that record the alert notifications they receive.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Instant,
};

use serde_json::Value;

/// An HTTP server that records webhook requests.
#[derive(Debug)]
pub struct Hook {
    address: SocketAddr,
    posted: Arc<Mutex<Vec<Posted>>>,
}

/// A received webhook request.
#[derive(Debug, Clone)]
pub struct Posted {
    pub at: Instant,
    /// Header names are lowercase.
    pub headers: BTreeMap<String, String>,
    pub text: String,
}

/// An SMTP server that accepts mail for every recipient except `gone@…`.
#[derive(Debug)]
pub struct Mailbox {
    address: SocketAddr,
    letters: Arc<Mutex<Vec<Letter>>>,
}

#[derive(Debug, Clone)]
pub struct Letter {
    pub at: Instant,
    pub to: Vec<String>,
    pub text: String,
}

impl Posted {
    /// Parses the body as JSON. Panics if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }
}

impl Hook {
    /// Starts a server that responds to the first requests with `statuses`, and to later ones with 204.
    pub fn start(statuses: &[u16]) -> Self {
        let (posted, statuses) = (Arc::default(), Arc::new(Mutex::new(VecDeque::from(statuses.to_vec()))));
        let kept: Arc<Mutex<Vec<Posted>>> = Arc::clone(&posted);
        let address = serve(move |socket| take_post(socket, &kept, &statuses));
        Self { address, posted }
    }

    pub fn url(&self) -> String {
        format!("http://{}/hook", self.address)
    }

    pub fn posted(&self) -> Vec<Posted> {
        lock(&self.posted).clone()
    }
}

impl Mailbox {
    pub fn start() -> Self {
        let letters = Arc::default();
        let kept: Arc<Mutex<Vec<Letter>>> = Arc::clone(&letters);
        Self { address: serve(move |socket| take_letters(socket, &kept)), letters }
    }

    pub fn url(&self) -> String {
        format!("smtp://{}", self.address)
    }

    pub fn letters(&self) -> Vec<Letter> {
        lock(&self.letters).clone()
    }
}

fn serve(take: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let address = listener.local_addr().expect("listener has an address");
    let take = Arc::new(take);
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let take = take.clone();
            // Tests detect connection errors on the sender's side.
            thread::spawn(move || drop(take(socket)));
        }
    });
    address
}

fn take_post(
    mut socket: TcpStream,
    posted: &Mutex<Vec<Posted>>,
    statuses: &Mutex<VecDeque<u16>>,
) -> io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    let mut headers = BTreeMap::new();
    let mut line = String::new();
    reader.read_line(&mut line)?;
    loop {
        line.clear();
        reader.read_line(&mut line)?;
        let Some((name, value)) = line.trim_end().split_once(": ") else { break };
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    let length = headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or_default();
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let text = String::from_utf8_lossy(&body).into_owned();
    lock(posted).push(Posted { at: Instant::now(), headers, text });
    let status = lock(statuses).pop_front().unwrap_or(204);
    write!(socket, "HTTP/1.1 {status} -\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
}

fn take_letters(mut socket: TcpStream, letters: &Mutex<Vec<Letter>>) -> io::Result<()> {
    let mut lines = BufReader::new(socket.try_clone()?).lines();
    socket.write_all(b"220 test\r\n")?;
    let mut to = Vec::new();
    while let Some(line) = lines.next().transpose()? {
        let answer = match line.to_ascii_uppercase() {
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
                lock(letters).push(Letter { at: Instant::now(), to: std::mem::take(&mut to), text });
                "250 taken"
            }
            quit if quit == "QUIT" => return socket.write_all(b"221 bye\r\n"),
            _ => "250 ok",
        };
        socket.write_all(format!("{answer}\r\n").as_bytes())?;
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
