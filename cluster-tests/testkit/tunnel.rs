//! A hand-written agent side of the tunnel protocol, with which tests can also send invalid frames.
//!
//! It deliberately duplicates the frame layout instead of using the product's codec.

use std::{
    io::{self, Read, Write},
    net::SocketAddr,
};

use crate::{
    tls::{AgentCredentials, TlsStream},
    uninterrupted,
};

const HELLO: u8 = 1;
const OPEN: u8 = 2;
const OPEN_ACK: u8 = 3;
const DATA: u8 = 4;
const FIN: u8 = 6;
const PING: u8 = 8;
const PONG: u8 = 9;
const CLOSE: u8 = 11;
const ECHO: u8 = 2;
const RESULT_OK: u8 = 0;
const RESULT_UNKNOWN: u8 = 7;
const HEADER_LEN: usize = 16;
const WINDOW: u32 = 256 << 10;

/// One tunnel, from the agent's side.
#[derive(Debug)]
pub struct RawTunnel {
    stream: TlsStream,
    websocket_buffer: Vec<u8>,
    frame_buffer: Vec<u8>,
}

/// A received frame.
#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub session: u64,
    pub payload: Vec<u8>,
}

/// The gateway's last frame, with the reason for closing the tunnel.
#[derive(Debug, PartialEq, Eq)]
pub struct CloseFrame {
    pub reason: u8,
    pub detail: String,
}

/// Encodes a frame with any type and payload.
pub fn encode_frame(kind: u8, session: u64, payload: &[u8]) -> Vec<u8> {
    encode_frame_with_length(kind, session, payload.len() as u32, payload)
}

/// Like [`encode_frame`], with a length that may be wrong.
pub fn encode_frame_with_length(kind: u8, session: u64, length: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![kind, 0, 0, 0];
    bytes.extend(length.to_be_bytes());
    bytes.extend(session.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Encodes a client WebSocket frame with an all-zero masking key (RFC 6455, section 5.2).
pub fn encode_websocket_frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0x80 | opcode];
    match payload.len() {
        length @ 0..=125 => bytes.push(0x80 | length as u8),
        length @ 126..=0xFFFF => {
            bytes.push(0x80 | 126);
            bytes.extend((length as u16).to_be_bytes());
        }
        length => {
            bytes.push(0x80 | 127);
            bytes.extend((length as u64).to_be_bytes());
        }
    }
    bytes.extend([0; 4]);
    bytes.extend(payload);
    bytes
}

impl RawTunnel {
    /// Performs the TLS handshake and the WebSocket upgrade, without sending a frame.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails or the gateway rejects the upgrade.
    pub fn upgrade(gateway: SocketAddr, credentials: &AgentCredentials) -> io::Result<Self> {
        let mut stream = credentials.connect(gateway, &gateway.ip().to_string(), "http/1.1")?;
        stream.write_all(
            b"GET /tunnel HTTP/1.1\r\nhost: gateway\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
              sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
        )?;
        let mut header = Vec::new();
        while !header.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            header.extend(byte);
        }
        if !header.starts_with(b"HTTP/1.1 101 ") {
            return Err(io::Error::other(
                String::from_utf8_lossy(&header).into_owned(),
            ));
        }
        Ok(Self {
            stream,
            websocket_buffer: Vec::new(),
            frame_buffer: Vec::new(),
        })
    }

    /// Establishes a verified tunnel: sends the hello and serves the gateway's echo session.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the gateway rejects or closes the tunnel.
    pub fn connect(
        gateway: SocketAddr,
        credentials: &AgentCredentials,
        hello: Hello,
    ) -> io::Result<Self> {
        let mut tunnel = Self::upgrade(gateway, credentials)?;
        tunnel.send(&hello.encode())?;
        loop {
            let frame = tunnel.next_frame()?;
            tunnel.respond_to(&frame)?;
            if frame.kind == FIN {
                return Ok(tunnel);
            }
        }
    }

    /// Sends frames, or any other bytes, in one binary message.
    ///
    /// # Errors
    ///
    /// Fails if the write fails.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.send_raw(&encode_websocket_frame(2, bytes))
    }

    /// Sends raw bytes, without a WebSocket frame.
    ///
    /// # Errors
    ///
    /// Fails if the write fails.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    /// Sends a ping and waits for its pong, responding to other frames meanwhile.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the gateway closes the tunnel.
    pub fn ping(&mut self, nonce: u64) -> io::Result<()> {
        self.send(&encode_frame(PING, 0, &nonce.to_be_bytes()))?;
        loop {
            let frame = self.next_frame()?;
            if frame.kind == PONG && frame.payload == nonce.to_be_bytes() {
                return Ok(());
            }
            self.respond_to(&frame)?;
        }
    }

    /// Reads until the gateway closes the tunnel, and checks that the stream ends afterwards.
    ///
    /// # Errors
    ///
    /// Fails if no close frame arrives, or if the stream stays open after it.
    pub fn wait_for_close(self) -> io::Result<CloseFrame> {
        self.wait_for_close_responding(|_| false)
    }

    /// Like [`RawTunnel::wait_for_close`], but responds to the frame types that `should_respond`
    /// selects.
    ///
    /// # Errors
    ///
    /// Fails if no close frame arrives, or if the stream stays open after it.
    pub fn wait_for_close_responding(
        mut self,
        should_respond: impl Fn(u8) -> bool,
    ) -> io::Result<CloseFrame> {
        let closed = loop {
            let frame = self.next_frame()?;
            if frame.kind == CLOSE {
                break CloseFrame {
                    reason: frame.payload[0],
                    detail: String::from_utf8_lossy(&frame.payload[3..]).into_owned(),
                };
            }
            if should_respond(frame.kind) {
                self.respond_to(&frame)?;
            }
        };
        match io::copy(&mut self.stream, &mut io::sink()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            // The stream may end without a TLS close_notify.
            _ => Ok(closed),
        }
    }

    /// Responds to a frame as a real agent would.
    fn respond_to(&mut self, received: &Frame) -> io::Result<()> {
        let (kind, response) = match received.kind {
            OPEN => {
                let result = if received.payload[0] == ECHO {
                    RESULT_OK
                } else {
                    RESULT_UNKNOWN
                };
                let mut ack = vec![result];
                ack.extend(WINDOW.to_be_bytes());
                ack.extend([0, 0]);
                (OPEN_ACK, ack)
            }
            DATA | FIN => (received.kind, received.payload.clone()),
            PING => (PONG, received.payload.clone()),
            CLOSE => {
                return Err(io::Error::other(format!(
                    "closed by the gateway: {received:?}"
                )));
            }
            _ => return Ok(()),
        };
        self.send(&encode_frame(kind, received.session, &response))
    }

    fn next_frame(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(frame) = self.decode_frame() {
                return Ok(frame);
            }
            let mut buffer = [0; 4096];
            match uninterrupted(|| self.stream.read(&mut buffer))? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => self.websocket_buffer.extend(&buffer[..count]),
            }
            while self.decode_websocket_frame() {}
        }
    }

    /// Moves the payload of one complete WebSocket frame to the frame buffer. Returns `false` if
    /// there is none.
    fn decode_websocket_frame(&mut self) -> bool {
        let (start, length) = match self.websocket_buffer[..] {
            [_, length @ 0..=125, ..] => (2, usize::from(length)),
            [_, 126, high, low, ..] => (4, usize::from(u16::from_be_bytes([high, low]))),
            [_, 127, 0, 0, 0, 0, a, b, c, d, ..] => (10, u32::from_be_bytes([a, b, c, d]) as usize),
            _ => return false,
        };
        if self.websocket_buffer.len() < start + length {
            return false;
        }
        let is_data = matches!(self.websocket_buffer[0] & 0x0F, 0 | 2);
        let payload = self.websocket_buffer.drain(..start + length).skip(start);
        if is_data {
            self.frame_buffer.extend(payload);
        }
        true
    }

    fn decode_frame(&mut self) -> Option<Frame> {
        let header = self.frame_buffer.first_chunk::<HEADER_LEN>()?;
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]) as usize;
        let session = u64::from_be_bytes(*header.last_chunk()?);
        let kind = header[0];
        let frame_len = HEADER_LEN + length;
        (self.frame_buffer.len() >= frame_len).then(|| {
            let payload = self
                .frame_buffer
                .drain(..frame_len)
                .skip(HEADER_LEN)
                .collect();
            Frame {
                kind,
                session,
                payload,
            }
        })
    }
}

/// The fields of a hello.
#[derive(Debug, Clone, Copy)]
pub struct Hello {
    /// Identifies one run of an agent.
    pub boot_id: u64,
    /// Counts the tunnels of one boot.
    pub epoch: u64,
    pub slot: u16,
}

impl Hello {
    pub fn encode(self) -> Vec<u8> {
        let mut payload = Vec::new();
        payload.extend([0, 1, 0, 1]);
        // Agents omit their location, and this one has no features.
        payload.extend([0; 16]);
        payload.extend(self.boot_id.to_be_bytes());
        payload.extend(self.epoch.to_be_bytes());
        payload.extend(self.slot.to_be_bytes());
        payload.extend(WINDOW.to_be_bytes());
        payload.extend((64_u32 << 10).to_be_bytes());
        encode_frame(HELLO, 0, &payload)
    }
}
