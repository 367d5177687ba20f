//! Callers that open one connection for each request, on a fixed schedule.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Socket, Type};
use warren_testkit::{uninterrupted, wait::sleep_until};

#[derive(Debug)]
pub(super) struct Call<T> {
    /// Measured from the time at which the call was due.
    pub(super) latency: Duration,
    pub(super) result: T,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

/// Starts `call` with a sequence number `rate` times per second until `end`, whether or not earlier
/// calls have returned. Waits for all of them.
pub(super) fn call_at_rate<T: Send>(
    rate: f64,
    end: Instant,
    call: impl Fn(u32) -> T + Sync,
) -> Vec<Call<T>> {
    let start = Instant::now();
    let (sender, calls) = mpsc::channel();
    thread::scope(|scope| {
        for number in 0.. {
            let due = start + Duration::from_secs_f64(f64::from(number) / rate);
            if due >= end {
                break;
            }
            sleep_until(due);
            let sender = &sender;
            let call = &call;
            scope.spawn(move || {
                let result = call(number);
                sender
                    .send(Call {
                        latency: due.elapsed(),
                        result,
                    })
                    .expect("the receiver exists");
            });
        }
    });
    calls.try_iter().collect()
}

/// Connects from `source`, or from any address. `timeout` also applies to each read.
pub(super) fn connect(
    source: Option<IpAddr>,
    address: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    if let Some(source) = source {
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    socket.connect_timeout(&address.into(), timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    Ok(socket.into())
}

/// Sends a GET request, and reads the whole response within `timeout`.
pub(super) fn get(
    source: Option<IpAddr>,
    address: SocketAddr,
    path: &str,
    timeout: Duration,
) -> io::Result<Response> {
    let deadline = Instant::now() + timeout;
    let mut socket = connect(source, address, timeout)?;
    socket.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes())?;
    let mut received = String::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        if let Some(response) = parse_complete_response(&received) {
            return Ok(response);
        }
        // A timeout of zero is an error.
        socket.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now())))?;
        match uninterrupted(|| socket.read(&mut buffer))? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => received.push_str(&String::from_utf8_lossy(&buffer[..length])),
        }
    }
}

fn parse_complete_response(text: &str) -> Option<Response> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    let head = head.to_ascii_lowercase();
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    (body.len() >= length.unwrap_or(0)).then(|| Response {
        status,
        body: body.to_owned(),
    })
}
