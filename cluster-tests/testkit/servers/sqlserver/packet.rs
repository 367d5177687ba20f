//! TDS packet framing (MS-TDS 2.2.3), with optional TLS.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::Arc,
};

use rustls::{ServerConfig, ServerConnection};

use super::protocol_error;
use crate::uninterrupted;

const STATUS_EOM: u8 = 1;

/// The server side of a TDS connection.
pub(super) struct PacketStream {
    socket: TcpStream,
    tls: Option<ServerConnection>,
    pub(super) max_packet_len: usize,
}

impl PacketStream {
    pub(super) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            tls: None,
            max_packet_len: 4_096,
        }
    }

    /// Performs the TLS handshake, either inside PRELOGIN packets (TDS 7) or directly on the socket
    /// (TDS 8.0).
    pub(super) fn accept_tls(
        &mut self,
        tls: Arc<ServerConfig>,
        in_packets: bool,
    ) -> io::Result<()> {
        let mut tls = ServerConnection::new(tls).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            let incoming = if in_packets {
                let (kind, body) = self.read_message()?;
                if kind != 0x12 {
                    return protocol_error(format!("message {kind} during the handshake"));
                }
                body
            } else {
                self.read_record()?
            };
            let mut rest = &*incoming;
            while !rest.is_empty() {
                tls.read_tls(&mut rest)?;
                let processed = tls.process_new_packets();
                let mut outgoing = Vec::new();
                while tls.wants_write() {
                    tls.write_tls(&mut outgoing)?;
                }
                if in_packets && !outgoing.is_empty() {
                    self.write_message(0x12, &outgoing)?;
                } else {
                    self.socket.write_all(&outgoing)?;
                }
                processed.map_err(io::Error::other)?;
            }
        }
        self.tls = Some(tls);
        Ok(())
    }

    fn read_record(&mut self) -> io::Result<Vec<u8>> {
        let mut record = vec![0; 5];
        self.socket.read_exact(&mut record)?;
        let length = usize::from(u16::from_be_bytes([record[3], record[4]]));
        record.resize(5 + length, 0);
        self.socket.read_exact(&mut record[5..])?;
        Ok(record)
    }

    /// Reads one packet. With TLS, each record must hold exactly one.
    fn read_packet(&mut self) -> io::Result<Vec<u8>> {
        if self.tls.is_none() {
            let mut packet = vec![0; 8];
            self.socket.read_exact(&mut packet)?;
            let length = usize::from(u16::from_be_bytes([packet[2], packet[3]]));
            if length < 8 {
                return protocol_error("a packet that is shorter than its header");
            }
            packet.resize(length, 0);
            self.socket.read_exact(&mut packet[8..])?;
            return Ok(packet);
        }
        loop {
            let record = self.read_record()?;
            let Some(tls) = &mut self.tls else {
                return protocol_error("no TLS");
            };
            let mut rest = &*record;
            let mut count = 0;
            let mut has_ended = false;
            while !rest.is_empty() {
                tls.read_tls(&mut rest)?;
                let state = tls.process_new_packets().map_err(io::Error::other)?;
                count = state.plaintext_bytes_to_read();
                has_ended = state.peer_has_closed();
            }
            let mut packet = vec![0; count];
            tls.reader().read_exact(&mut packet)?;
            if has_ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match packet
                .get(2..4)
                .map(|length| usize::from(u16::from_be_bytes([length[0], length[1]])))
            {
                // A record without application data, such as a session ticket.
                None if packet.is_empty() => {}
                Some(length) if length == packet.len() && length <= self.max_packet_len => {
                    return Ok(packet);
                }
                _ => {
                    return protocol_error(format!(
                        "a TLS record of {count} bytes that is not one packet"
                    ));
                }
            }
        }
    }

    /// Reads a message and returns its packet type and reassembled payload.
    pub(super) fn read_message(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut body = Vec::new();
        loop {
            let packet = self.read_packet()?;
            body.extend_from_slice(&packet[8..]);
            if packet[1] & STATUS_EOM != 0 {
                return Ok((packet[0], body));
            }
        }
    }

    pub(super) fn write_message(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        let mut chunks = body.chunks(self.max_packet_len - 8).peekable();
        let mut sent = Vec::new();
        let mut number = 0_u8;
        while let Some(chunk) = chunks.next() {
            number = number.wrapping_add(1);
            let last = if chunks.peek().is_none() {
                STATUS_EOM
            } else {
                0
            };
            let length = u16::try_from(chunk.len() + 8)
                .unwrap_or(u16::MAX)
                .to_be_bytes();
            let packet = [&[kind, last][..], &length, &[0, 51, number, 0], chunk].concat();
            match &mut self.tls {
                Some(tls) => {
                    tls.writer().write_all(&packet)?;
                    while tls.wants_write() {
                        tls.write_tls(&mut sent)?;
                    }
                }
                None => sent.extend(packet),
            }
            if sent.len() > 100_000 {
                self.socket.write_all(&sent)?;
                sent.clear();
            }
        }
        self.socket.write_all(&sent)
    }

    pub(super) fn peek_first_byte(&self) -> io::Result<u8> {
        let mut first = [0];
        match uninterrupted(|| self.socket.peek(&mut first))? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(first[0]),
        }
    }
}
