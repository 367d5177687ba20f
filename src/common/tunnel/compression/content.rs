//! Finds the parts of a session's data that must not be compressed.
//!
//! The size of compressed data reveals whether an attacker's text matches a secret next to it, as in
//! the CRIME attack. Secrets are usually in HTTP header fields, or in a login at the start of a
//! connection. The protocol is recognized from the data, so plain TCP resources are covered too.

use httparse::{EMPTY_HEADER, Header, Status};

/// This many bytes at the start of a stream that is not HTTP are taken for its login.
const LOGIN_LEN: u64 = 4096;
/// After a message head with more bytes or fields, nothing is compressed.
const MAX_HEAD_LEN: usize = 16 * 1024;
const MAX_FIELDS: usize = 256;
/// The same applies to a head that arrives in more pieces, because each one is parsed from its start.
const MAX_PIECES: u8 = 64;
/// The size of the first piece in which the end of a head is searched, in bytes.
const HEAD_STEP_LEN: usize = 1024;
/// The start and the length of the client's connection preface (RFC 9113, section 3.4).
const HTTP2_PREFACE_START: &[u8] = b"PRI * ";
const HTTP2_PREFACE_LEN: u64 = 24;
/// RFC 9113, sections 4.1, 6.1 and 6.5.
const FRAME_HEADER_LEN: usize = 9;
const DATA_FRAME: u8 = 0;
const SETTINGS_FRAME: u8 = 4;

/// Follows a session's outgoing data and, on the agent, the requests that it answers.
#[derive(Debug, Default)]
pub(super) struct ContentScanner {
    outgoing: StreamScanner,
    incoming: StreamScanner,
    exchanges: Exchanges,
}

/// Consecutive bytes that are treated alike.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) len: usize,
    pub(super) is_compressible: bool,
}

/// Matches HTTP/1 responses with requests, because only the request shows that a response to `HEAD`
/// or `CONNECT` has no body.
#[derive(Debug, Default)]
struct Exchanges {
    unanswered: u32,
    /// One bit for each unanswered request, from the lowest, which is set for those methods.
    bodiless: u64,
}

impl Exchanges {
    fn push_request(&mut self, method: Option<&str>) {
        // The response to these has no body, whatever its fields say.
        let is_bodiless = matches!(method, Some("HEAD" | "CONNECT"));
        self.bodiless |= u64::from(is_bodiless).unbounded_shl(self.unanswered);
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Removes the oldest request, and returns whether its response has no body.
    fn pop_request(&mut self) -> bool {
        let is_bodiless = self.bodiless & 1 == 1;
        self.bodiless >>= 1;
        self.unanswered = self.unanswered.saturating_sub(1);
        is_bodiless
    }

    /// Whether there are more unanswered requests than bits.
    const fn has_overflowed(&self) -> bool {
        self.unanswered > u64::BITS
    }
}

#[derive(Debug, Default)]
struct StreamScanner {
    part: Part,
    /// The bytes of `part` so far, if its length is not known.
    buffer: Vec<u8>,
    pieces: u8,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Bytes of an unknown protocol.
    #[default]
    Start,
    Head,
    ChunkSize,
    Trailers,
    FrameHeader,
    /// A known number of remaining bytes, which is not 0.
    Sized(Content, u64),
    /// The rest of the stream, which may be compressed.
    Opaque,
    /// The rest of a stream that began as HTTP. It is never compressed.
    Unparsable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Login,
    Body,
    Chunk,
    DataFrame,
    OtherFrame,
}

/// A part that is complete.
#[derive(Debug, Clone, Copy)]
struct ParsedPart {
    len: usize,
    next: Part,
}

/// `None` if more bytes are needed.
type Parsed = Option<ParsedPart>;

/// The bytes are malformed, or exceed a limit.
#[derive(Debug)]
struct Unparsable;

impl ContentScanner {
    /// Consumes the first run of `data`, which must not be empty.
    pub(super) fn scan_outgoing(&mut self, data: &[u8]) -> Run {
        let is_compressible = self.outgoing.part.is_compressible();
        let mut len = 0;
        while len < data.len() && self.outgoing.part.is_compressible() == is_compressible {
            if self.incoming.part == Part::Unparsable && self.outgoing.part == Part::Head {
                // A `HEAD` request may have gone unnoticed.
                self.outgoing.part = Part::Unparsable;
            }
            len += self.outgoing.advance(&data[len..], &mut self.exchanges);
        }
        Run {
            len,
            is_compressible,
        }
    }

    pub(super) fn scan_requests(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            data = &data[self.incoming.advance(data, &mut self.exchanges)..];
        }
    }
}

impl StreamScanner {
    /// Consumes at least one byte, all of the current part, and returns their number.
    fn advance(&mut self, data: &[u8], exchanges: &mut Exchanges) -> usize {
        let step = match self.part {
            Part::Opaque | Part::Unparsable => return data.len(),
            Part::Sized(content, remaining) => {
                let len = remaining.min(data.len() as u64) as usize;
                self.part = match content {
                    Content::Login if mentions_http(&data[..len]) => Part::Unparsable,
                    _ => Part::sized(content, remaining - len as u64),
                };
                return len;
            }
            Part::Start | Part::Head | Part::Trailers => HEAD_STEP_LEN,
            Part::ChunkSize | Part::FrameHeader => FRAME_HEADER_LEN,
        };

        let before = self.buffer.len();
        let step = step.max(before).min(data.len()).min(MAX_HEAD_LEN - before);
        self.pieces += 1;
        self.buffer.extend_from_slice(&data[..step]);

        let ParsedPart { len, next } = match self.parse_buffer(exchanges) {
            Ok(Some(parsed)) => parsed,
            Ok(None) if self.buffer.len() < MAX_HEAD_LEN => return step,
            Ok(None) | Err(Unparsable) => ParsedPart {
                len: self.buffer.len(),
                next: Part::Unparsable,
            },
        };

        *self = Self {
            part: next,
            ..Self::default()
        };
        len - before
    }

    fn parse_buffer(&self, exchanges: &mut Exchanges) -> Result<Parsed, Unparsable> {
        if self.pieces > MAX_PIECES {
            return Err(Unparsable);
        }

        match self.part {
            Part::Start => Ok(parse_start(&self.buffer, exchanges)),
            Part::Head => parse_head(&self.buffer, exchanges).map_err(|_| Unparsable),
            Part::ChunkSize => parse_chunk_size(&self.buffer).map_err(|_| Unparsable),
            Part::Trailers => parse_trailers(&self.buffer).map_err(|_| Unparsable),
            Part::FrameHeader => Ok(parse_frame_header(&self.buffer)),
            // These are never buffered.
            Part::Sized(..) | Part::Opaque | Part::Unparsable => Err(Unparsable),
        }
    }
}

impl Part {
    /// Returns the part for `len` bytes of `content`, or the one after it if there are none.
    fn sized(content: Content, len: u64) -> Self {
        match content {
            _ if len > 0 => Self::Sized(content, len),
            Content::Login => Self::Opaque,
            Content::Body => Self::Head,
            Content::Chunk => Self::ChunkSize,
            Content::DataFrame | Content::OtherFrame => Self::FrameHeader,
        }
    }

    fn is_compressible(self) -> bool {
        use Content::{Body, Chunk, DataFrame};
        matches!(
            self,
            Self::Sized(Body | Chunk | DataFrame, _) | Self::ChunkSize | Self::Opaque
        )
    }
}

/// Recognizes the protocol of a stream.
fn parse_start(bytes: &[u8], exchanges: &mut Exchanges) -> Parsed {
    let header = bytes.first_chunk::<FRAME_HEADER_LEN>()?;
    if bytes.starts_with(HTTP2_PREFACE_START) {
        let rest = HTTP2_PREFACE_LEN - FRAME_HEADER_LEN as u64;
        return Some(ParsedPart {
            len: FRAME_HEADER_LEN,
            next: Part::sized(Content::OtherFrame, rest),
        });
    }
    if matches!(header, [0, _, _, SETTINGS_FRAME, 0, 0, 0, 0, 0]) {
        return parse_frame_header(bytes);
    }

    parse_head(bytes, exchanges).unwrap_or_else(|_| {
        let next = if mentions_http(bytes) {
            Part::Unparsable
        } else {
            Part::sized(Content::Login, LOGIN_LEN)
        };
        Some(ParsedPart {
            len: bytes.len(),
            next,
        })
    })
}

/// Finds HTTP that is malformed, or that follows something else, such as a PROXY protocol header.
fn mentions_http(bytes: &[u8]) -> bool {
    const VERSION: &[u8] = b"HTTP/1.";
    bytes.windows(VERSION.len()).any(|word| word == VERSION)
}

/// Parses the head of a request or of a response (RFC 9112, sections 2.1 and 6.3).
fn parse_head(bytes: &[u8], exchanges: &mut Exchanges) -> Result<Parsed, httparse::Error> {
    if bytes.starts_with(b"HTTP/") {
        parse_response_head(bytes, exchanges)
    } else {
        parse_request_head(bytes, exchanges)
    }
}

fn parse_request_head(bytes: &[u8], exchanges: &mut Exchanges) -> Result<Parsed, httparse::Error> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    let mut request = httparse::Request::new(&mut fields);
    let Status::Complete(len) = request.parse(bytes)? else {
        return Ok(None);
    };

    exchanges.push_request(request.method);
    let next = find_body(request.headers).unwrap_or(Part::Head);
    Ok(Some(ParsedPart { len, next }))
}

fn parse_response_head(bytes: &[u8], exchanges: &mut Exchanges) -> Result<Parsed, httparse::Error> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    let mut response = httparse::Response::new(&mut fields);
    let Status::Complete(len) = response.parse(bytes)? else {
        return Ok(None);
    };

    let next = match response.code {
        _ if exchanges.has_overflowed() => Part::Unparsable,
        Some(101) => Part::Unparsable,
        Some(100..200) => Part::Head,
        code => {
            let is_bodiless = exchanges.pop_request();
            if is_bodiless || matches!(code, Some(204 | 304)) {
                Part::Head
            } else {
                find_body(response.headers).unwrap_or(Part::Opaque)
            }
        }
    };
    Ok(Some(ParsedPart { len, next }))
}

/// Returns the first part of the body that `fields` announce, if any.
fn find_body(fields: &[Header<'_>]) -> Option<Part> {
    if find_field(fields, "transfer-encoding").is_some() {
        return Some(Part::ChunkSize);
    }

    let length = str::from_utf8(find_field(fields, "content-length")?).unwrap_or_default();
    Some(match length.trim().parse() {
        Ok(len) => Part::sized(Content::Body, len),
        Err(_) => Part::Unparsable,
    })
}

/// Returns the value of the first field with this name.
fn find_field<'a>(fields: &[Header<'a>], name: &str) -> Option<&'a [u8]> {
    let field = fields
        .iter()
        .find(|field| field.name.eq_ignore_ascii_case(name))?;
    Some(field.value)
}

/// RFC 9112, section 7.1.
fn parse_chunk_size(bytes: &[u8]) -> Result<Parsed, httparse::InvalidChunkSize> {
    Ok(match httparse::parse_chunk_size(bytes)? {
        Status::Partial => None,
        Status::Complete((len, 0)) => Some(ParsedPart {
            len,
            next: Part::Trailers,
        }),
        // A line break follows the data.
        Status::Complete((len, size)) => Some(ParsedPart {
            len,
            next: Part::sized(Content::Chunk, size.saturating_add(2)),
        }),
    })
}

fn parse_trailers(bytes: &[u8]) -> Result<Parsed, httparse::Error> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    Ok(match httparse::parse_headers(bytes, &mut fields)? {
        Status::Partial => None,
        Status::Complete((len, _)) => Some(ParsedPart {
            len,
            next: Part::Head,
        }),
    })
}

fn parse_frame_header(bytes: &[u8]) -> Parsed {
    let [high, middle, low, kind, ..] = *bytes.first_chunk::<FRAME_HEADER_LEN>()?;
    let len = u32::from_be_bytes([0, high, middle, low]);
    let content = match kind {
        DATA_FRAME => Content::DataFrame,
        _ => Content::OtherFrame,
    };
    Some(ParsedPart {
        len: FRAME_HEADER_LEN,
        next: Part::sized(content, len.into()),
    })
}
