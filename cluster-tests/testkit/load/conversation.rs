//! A request-response session with an [`InteractiveTarget`](super::Answers). Every message is derived from
//! the session's seed and a sequence number, so both sides can verify it.

use std::{
    fmt,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
};

use super::{Bytes, PATIENCE, bytes::mix};
use crate::caller;

/// Length of a request or response: the seed, the sequence number, and data derived from both.
pub(super) const MESSAGE: usize = 64;
const HEAD: usize = 16;

/// An open session.
#[derive(Debug)]
pub struct Conversation {
    socket: TcpStream,
    seed: u64,
    sequence: u64,
}

/// Why a session failed.
#[derive(Debug)]
pub enum Broken {
    /// The connection failed, closed or timed out.
    Lost(io::Error),
    /// Unexpected data arrived.
    Wrong(String),
}

impl Conversation {
    /// Connects and completes the first round trip.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the round trip fails.
    pub fn open(address: SocketAddr, seed: u64) -> Result<Self, Broken> {
        let mut conversation = Self::connect(address, seed)?;
        conversation.ask()?;
        Ok(conversation)
    }

    /// Connects without sending a request. The target may still be unreachable.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn connect(address: SocketAddr, seed: u64) -> io::Result<Self> {
        let socket = caller::connect(address)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(Self { socket, seed, sequence: 0 })
    }

    /// The caller's address, as the gateway sees it.
    ///
    /// # Errors
    ///
    /// Fails if the socket has no local address.
    pub fn local(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// The number of the next request.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Sends the next request and verifies its response.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an unexpected response.
    pub fn ask(&mut self) -> Result<(), Broken> {
        self.socket.write_all(&request(self.seed, self.sequence))?;
        let mut got = [0; MESSAGE];
        self.socket.read_exact(&mut got)?;
        if got != answer(self.seed, self.sequence) {
            let (other, number) = (word(&got, 0), word(&got, 8));
            return Err(Broken::Wrong(format!(
                "received response {number} of the session with seed {other}"
            )));
        }
        self.sequence += 1;
        Ok(())
    }

    /// Half-closes the connection and waits for the target's EOF.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if more data arrives.
    pub fn finish(&mut self) -> Result<(), Broken> {
        self.socket.shutdown(Shutdown::Write)?;
        match self.socket.read(&mut [0])? {
            0 => Ok(()),
            1.. => Err(Broken::Wrong("received data after the last response".to_owned())),
        }
    }
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(error) => write!(f, "{error}"),
            Self::Wrong(what) => f.write_str(what),
        }
    }
}

pub(super) fn request(seed: u64, sequence: u64) -> [u8; MESSAGE] {
    message(seed, sequence, Bytes::new(mix(seed)))
}

pub(super) fn answer(seed: u64, sequence: u64) -> [u8; MESSAGE] {
    message(seed, sequence, Bytes::new(mix(!seed)))
}

/// Reads a big-endian field of the message header.
pub(super) fn word(message: &[u8; MESSAGE], at: usize) -> u64 {
    u64::from_be_bytes(message[at..at + 8].try_into().unwrap_or_default())
}

fn message(seed: u64, sequence: u64, rest: Bytes) -> [u8; MESSAGE] {
    let mut message = [0; MESSAGE];
    message[..8].copy_from_slice(&seed.to_be_bytes());
    message[8..HEAD].copy_from_slice(&sequence.to_be_bytes());
    rest.fill(sequence * (MESSAGE - HEAD) as u64, &mut message[HEAD..]);
    message
}
