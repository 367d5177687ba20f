//! A request-response session with an [`InteractiveTarget`](super::InteractiveTarget). Every
//! message is derived from the session's seed and a sequence number, so both sides can verify it.

use std::{
    fmt,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
};

use super::{BytePattern, IO_TIMEOUT, pattern::splitmix64};
use crate::{caller, uninterrupted};

/// Length of a request or response: the seed, the sequence number, and data derived from both.
pub(super) const MESSAGE_LEN: usize = 64;
const HEADER_LEN: usize = 16;

/// An open session.
#[derive(Debug)]
pub struct Conversation {
    socket: TcpStream,
    seed: u64,
    sequence: u64,
}

/// Why a session failed.
#[derive(Debug)]
pub enum ConversationError {
    /// The connection failed, closed or timed out.
    Lost(io::Error),
    /// Unexpected data arrived.
    Corrupted(String),
}

impl Conversation {
    /// Connects and completes the first round trip.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the round trip fails.
    pub fn open(address: SocketAddr, seed: u64) -> Result<Self, ConversationError> {
        let mut conversation = Self::connect(address, seed)?;
        conversation.round_trip()?;
        Ok(conversation)
    }

    /// Connects without sending a request. The target may still be unreachable.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub fn connect(address: SocketAddr, seed: u64) -> io::Result<Self> {
        let socket = caller::connect(address)?;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        Ok(Self {
            socket,
            seed,
            sequence: 0,
        })
    }

    /// The caller's address, as the gateway sees it.
    ///
    /// # Errors
    ///
    /// Fails if the socket has no local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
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
    pub fn round_trip(&mut self) -> Result<(), ConversationError> {
        self.socket
            .write_all(&encode_request(self.seed, self.sequence))?;
        let mut received = [0; MESSAGE_LEN];
        self.socket.read_exact(&mut received)?;
        if received != encode_response(self.seed, self.sequence) {
            let other = read_u64(&received, 0);
            let number = read_u64(&received, 8);
            return Err(ConversationError::Corrupted(format!(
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
    pub fn finish(&mut self) -> Result<(), ConversationError> {
        self.socket.shutdown(Shutdown::Write)?;
        match uninterrupted(|| self.socket.read(&mut [0]))? {
            0 => Ok(()),
            1.. => Err(ConversationError::Corrupted(
                "received data after the last response".to_owned(),
            )),
        }
    }
}

impl From<io::Error> for ConversationError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

impl fmt::Display for ConversationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(error) => write!(f, "{error}"),
            Self::Corrupted(what) => f.write_str(what),
        }
    }
}

pub(super) fn encode_request(seed: u64, sequence: u64) -> [u8; MESSAGE_LEN] {
    encode_message(seed, sequence, BytePattern::new(splitmix64(seed)))
}

pub(super) fn encode_response(seed: u64, sequence: u64) -> [u8; MESSAGE_LEN] {
    encode_message(seed, sequence, BytePattern::new(splitmix64(!seed)))
}

/// Reads a big-endian field of the message header.
pub(super) fn read_u64(message: &[u8; MESSAGE_LEN], offset: usize) -> u64 {
    u64::from_be_bytes(message[offset..offset + 8].try_into().unwrap_or_default())
}

fn encode_message(seed: u64, sequence: u64, pattern: BytePattern) -> [u8; MESSAGE_LEN] {
    let mut message = [0; MESSAGE_LEN];
    message[..8].copy_from_slice(&seed.to_be_bytes());
    message[8..HEADER_LEN].copy_from_slice(&sequence.to_be_bytes());
    pattern.fill(
        sequence * (MESSAGE_LEN - HEADER_LEN) as u64,
        &mut message[HEADER_LEN..],
    );
    message
}
