//! An HTTP/1.1 target that can fail for one agent or for all.
//!
//! | Path | Response |
//! |---|---|
//! | `/` | The client's IP address, after 100 ms |
//! | `/large` | The same, padded with spaces to 100 KB |
//! | `/poll/N` | The same, after N seconds |
//! | `/status/N` | Status N |
//! | `/reset` | A TCP reset |

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    time::Duration,
};

use socket2::SockRef;
use warren_testkit::{target::serve_at, wait::sleep};

const SERVICE_TIME: Duration = Duration::from_millis(100);
const LARGE_BODY_LEN: usize = 100_000;

/// What the application does after it has read a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Failure {
    Unavailable,
    Reset,
    Hang,
}

#[derive(Debug, Clone, Copy)]
struct Outage {
    failure: Failure,
    /// `None` stands for every client.
    client: Option<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Application {
    pub(super) address: SocketAddr,
    outage: Mutex<Option<Outage>>,
}

impl Application {
    /// Serves on a free port of `ip` until the process ends.
    pub(super) fn start(ip: IpAddr) -> Arc<Self> {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let address = listener
            .local_addr()
            .expect("a bound listener has an address");
        let application = Arc::new(Self {
            address,
            outage: Mutex::default(),
        });
        let serving = application.clone();
        serve_at(listener, move |socket| serving.serve_connection(&socket));
        application
    }

    /// Fails the requests from `client`, or all requests if that is `None`.
    pub(super) fn fail(&self, failure: Failure, client: Option<IpAddr>) {
        *self.outage.lock().expect("no thread has panicked") = Some(Outage { failure, client });
    }

    pub(super) fn recover(&self) {
        *self.outage.lock().expect("no thread has panicked") = None;
    }

    fn failure_for(&self, client: IpAddr) -> Option<Failure> {
        let outage = *self.outage.lock().expect("no thread has panicked");
        outage
            .filter(|outage| outage.client.is_none_or(|failing| failing == client))
            .map(|outage| outage.failure)
    }

    fn serve_connection(&self, socket: &TcpStream) -> io::Result<()> {
        let client = socket.peer_addr()?.ip();
        let mut reader = BufReader::new(socket);
        while let Some(path) = read_request_path(&mut reader)? {
            let argument = |prefix| {
                path.strip_prefix(prefix)
                    .and_then(|number: &str| number.parse::<u16>().ok())
            };
            match self
                .failure_for(client)
                .or((path == "/reset").then_some(Failure::Reset))
            {
                Some(Failure::Reset) => {
                    return SockRef::from(socket).set_linger(Some(Duration::ZERO));
                }
                Some(Failure::Hang) => return io::copy(&mut reader, &mut io::sink()).map(drop),
                Some(Failure::Unavailable) => respond(socket, 503, "")?,
                None => {
                    let poll_time =
                        argument("/poll/").map(|seconds| Duration::from_secs(seconds.into()));
                    sleep(poll_time.unwrap_or(SERVICE_TIME));
                    let padding = " ".repeat(if path == "/large" { LARGE_BODY_LEN } else { 0 });
                    respond(
                        socket,
                        argument("/status/").unwrap_or(200),
                        &format!("{client}{padding}"),
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// Reads a request without a body. Returns `None` at the end of the connection.
fn read_request_path(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(None);
        }
    }
    Ok(head.split(' ').nth(1).map(str::to_owned))
}

fn respond(mut socket: &TcpStream, status: u16, body: &str) -> io::Result<()> {
    socket.write_all(
        format!(
            "HTTP/1.1 {status} Status\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .as_bytes(),
    )
}
