//! An incremental decoder for WebSocket frames (RFC 6455, section 5.2).

use bytes::{Buf, Bytes, BytesMut};

use super::{
    FIN_BIT, LENGTH_16, LENGTH_64, LENGTH_BITS, MASK_BIT, MAX_CONTROL_LEN, MAX_MESSAGE_LEN,
    OPCODE_BITS, Opcode, RESERVED_BITS, WebSocketError, WebSocketSide,
};

/// The size of a header without an extended length or a masking key, in bytes.
const MIN_HEADER_LEN: usize = 2;
const MASKING_KEY_LEN: usize = 4;

/// An item decoded from the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WebSocketItem {
    /// The next bytes of the binary stream.
    Payload(Bytes),
    /// A ping, which requires a pong with the same payload.
    Ping(Bytes),
    Pong,
    /// A close frame, with its status code if it has one.
    Close(Option<u16>),
}

/// Decodes input in chunks of any size. [`push`](Self::push) a chunk, then call
/// [`next_item`](Self::next_item) until it returns `None`.
#[derive(Debug)]
pub struct WebSocketDecoder {
    side: WebSocketSide,
    chunk: BytesMut,
    /// The start of an incomplete header or control frame.
    partial: BytesMut,
    frame: Option<PartialFrame>,
    /// The length so far of a fragmented message.
    message_len: Option<u64>,
    failed: Option<WebSocketError>,
}

#[derive(Debug, Clone, Copy)]
struct PartialFrame {
    opcode: Opcode,
    remaining: u64,
    key: [u8; 4],
}

impl WebSocketDecoder {
    /// Creates a decoder for `side`, which receives the other side's frames.
    pub fn new(side: WebSocketSide) -> Self {
        Self {
            side,
            chunk: BytesMut::new(),
            partial: BytesMut::new(),
            frame: None,
            message_len: None,
            failed: None,
        }
    }

    /// Supplies the next chunk. [`next_item`](Self::next_item) must have consumed the previous one.
    pub fn push(&mut self, chunk: BytesMut) {
        debug_assert!(
            self.chunk.is_empty(),
            "next_item must return None before the next push"
        );
        self.chunk = chunk;
    }

    /// Returns the next item, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Fails on an invalid frame. All later calls return the same error.
    pub fn next_item(&mut self) -> Result<Option<WebSocketItem>, WebSocketError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        self.decode_next()
            .inspect_err(|error| self.failed = Some(*error))
    }

    fn decode_next(&mut self) -> Result<Option<WebSocketItem>, WebSocketError> {
        loop {
            let frame = match self.frame {
                Some(frame) => frame,
                None => {
                    let Some(frame) = self.read_header()? else {
                        return Ok(None);
                    };
                    *self.frame.insert(frame)
                }
            };

            if frame.opcode == Opcode::Binary {
                if frame.remaining == 0 {
                    self.frame = None;
                    continue;
                }
                return Ok(self.take_payload(frame).map(WebSocketItem::Payload));
            }

            // Unlike a binary frame, a control frame is returned whole.
            if !self.buffer_up_to(frame.remaining as usize) {
                return Ok(None);
            }
            self.frame = None;
            let mut bytes = self.partial.split();
            unmask(&mut bytes, frame.key);
            return Ok(Some(match frame.opcode {
                Opcode::Ping => WebSocketItem::Ping(bytes.freeze()),
                Opcode::Close => WebSocketItem::Close((bytes.len() >= 2).then(|| bytes.get_u16())),
                Opcode::Pong | Opcode::Binary | Opcode::Continuation => WebSocketItem::Pong,
            }));
        }
    }

    /// Unmasks and returns the payload bytes that have arrived.
    fn take_payload(&mut self, mut frame: PartialFrame) -> Option<Bytes> {
        if self.chunk.is_empty() {
            return None;
        }
        let len = usize::try_from(frame.remaining)
            .unwrap_or(usize::MAX)
            .min(self.chunk.len());
        let mut bytes = self.chunk.split_to(len);
        unmask(&mut bytes, frame.key);
        frame.key.rotate_left(len % 4);
        frame.remaining -= len as u64;
        self.frame = (frame.remaining > 0).then_some(frame);
        Some(bytes.freeze())
    }

    /// Parses the next header once it is complete. Continuation frames are reported as binary.
    fn read_header(&mut self) -> Result<Option<PartialFrame>, WebSocketError> {
        if !self.buffer_up_to(MIN_HEADER_LEN) {
            return Ok(None);
        }

        let first = self.partial[0];
        let second = self.partial[1];
        let fin = first & FIN_BIT != 0;
        let masked = second & MASK_BIT != 0;

        if first & RESERVED_BITS != 0 {
            return Err(WebSocketError::Reserved(first & RESERVED_BITS));
        }
        let code = first & OPCODE_BITS;
        let opcode = Opcode::from_repr(code).ok_or(WebSocketError::Opcode(code))?;
        match (self.side, masked) {
            (WebSocketSide::Server, false) => return Err(WebSocketError::NotMasked),
            (WebSocketSide::Client, true) => return Err(WebSocketError::Masked),
            _ => {}
        }

        let length_field = second & LENGTH_BITS;
        let extended_len = match length_field {
            LENGTH_16 => size_of::<u16>(),
            LENGTH_64 => size_of::<u64>(),
            _ => 0,
        };
        let key_len = if masked { MASKING_KEY_LEN } else { 0 };
        if !self.buffer_up_to(MIN_HEADER_LEN + extended_len + key_len) {
            return Ok(None);
        }

        let mut rest = &self.partial[MIN_HEADER_LEN..];
        let (remaining, shortest) = match length_field {
            LENGTH_16 => (u64::from(rest.get_u16()), u64::from(LENGTH_16)),
            LENGTH_64 => (rest.get_u64(), u64::from(u16::MAX) + 1),
            len => (u64::from(len), 0),
        };
        let key = if masked {
            rest.get_u32().to_be_bytes()
        } else {
            [0; MASKING_KEY_LEN]
        };
        self.partial.clear();

        if remaining < shortest {
            return Err(WebSocketError::NonMinimalLength(remaining));
        }
        let opcode = self.check_fragmentation(opcode, fin, remaining)?;
        Ok(Some(PartialFrame {
            opcode,
            remaining,
            key,
        }))
    }

    fn check_fragmentation(
        &mut self,
        opcode: Opcode,
        fin: bool,
        len: u64,
    ) -> Result<Opcode, WebSocketError> {
        let before = match (opcode, self.message_len) {
            (Opcode::Close | Opcode::Ping | Opcode::Pong, _) if !fin => {
                return Err(WebSocketError::ControlFragmented);
            }
            (Opcode::Close | Opcode::Ping | Opcode::Pong, _) if len > MAX_CONTROL_LEN as u64 => {
                return Err(WebSocketError::ControlTooLong(len));
            }
            (Opcode::Close | Opcode::Ping | Opcode::Pong, _) => return Ok(opcode),
            (Opcode::Continuation, None) => return Err(WebSocketError::UnexpectedContinuation),
            (Opcode::Binary, Some(_)) => return Err(WebSocketError::InterleavedMessage),
            (_, before) => before.unwrap_or(0),
        };

        let message = before.saturating_add(len);
        if message > MAX_MESSAGE_LEN {
            return Err(WebSocketError::TooLong);
        }
        self.message_len = (!fin).then_some(message);
        Ok(Opcode::Binary)
    }

    /// Moves input into `partial` until it holds `len` bytes. Returns `false` if the chunk runs out
    /// first.
    fn buffer_up_to(&mut self, len: usize) -> bool {
        let missing = len.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial.extend_from_slice(&self.chunk[..missing]);
        self.chunk.advance(missing);
        self.partial.len() >= len
    }
}

fn unmask(bytes: &mut [u8], key: [u8; 4]) {
    if key == [0; 4] {
        return;
    }
    for chunk in bytes.chunks_mut(4) {
        for (byte, key) in chunk.iter_mut().zip(key) {
            *byte ^= key;
        }
    }
}
