//! Decodes `aws-chunked` request bodies with trailing checksums (Amazon S3 API Reference, "Transferring
//! Payload in Multiple Chunks").
//!
//! ```text
//! 5;chunk-signature=…␍␊ hello ␍␊ 0␍␊ x-amz-checksum-crc32:NhCmhg==␍␊ ␍␊
//! ```
//! Chunk signatures are not verified, because these bodies arrive over TLS or from the caller's own host.

use bytes::{Buf, Bytes, BytesMut};

/// Maximum length of a chunk header or trailer line, in bytes.
const LINE_MAX: usize = 1024;
const TRAILERS_MAX: usize = 16;

/// An incremental decoder for the `aws-chunked` content encoding.
#[derive(Debug, Default)]
pub struct Chunks {
    state: State,
    /// The trailers read so far, as lowercase names and values.
    pub trailers: Vec<(String, String)>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Size,
    /// The number of bytes that remain in the current chunk.
    Data(u64),
    AfterData,
    Trailers,
    Done,
}

impl Chunks {
    /// Consumes `input` and returns the next decoded bytes, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Returns a description of the framing error if the body is malformed.
    pub fn next(&mut self, read: &mut BytesMut) -> Result<Option<Bytes>, &'static str> {
        loop {
            if let State::Data(left) = self.state {
                let count = read.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                if count == 0 {
                    return Ok(None);
                }
                let left = left - count as u64;
                self.state = if left == 0 { State::AfterData } else { State::Data(left) };
                return Ok(Some(read.split_to(count).freeze()));
            }
            if self.state == State::Done {
                read.clear();
                return Ok(None);
            }
            let Some(line) = line(read)? else { return Ok(None) };
            self.state = match self.state {
                State::Size => {
                    let size = line.split(';').next().unwrap_or_default().trim();
                    match u64::from_str_radix(size, 16).map_err(|_| "invalid chunk size")? {
                        0 => State::Trailers,
                        size => State::Data(size),
                    }
                }
                State::AfterData if line.is_empty() => State::Size,
                State::AfterData => return Err("chunk is longer than its declared size"),
                State::Trailers if line.is_empty() => State::Done,
                state => {
                    let (name, value) = line.split_once(':').ok_or("malformed trailer")?;
                    if self.trailers.len() == TRAILERS_MAX {
                        return Err("too many trailers");
                    }
                    self.trailers.push((name.trim().to_ascii_lowercase(), value.trim().to_owned()));
                    state
                }
            };
        }
    }

    /// Returns whether the final chunk has been read. Some clients omit the empty line after the trailers.
    pub fn is_whole(&self) -> bool {
        matches!(self.state, State::Trailers | State::Done)
    }
}

fn line(read: &mut BytesMut) -> Result<Option<String>, &'static str> {
    let Some(end) = read.iter().take(LINE_MAX).position(|byte| *byte == b'\n') else {
        return if read.len() < LINE_MAX { Ok(None) } else { Err("chunk header is too long") };
    };
    let line = read.split_to(end);
    read.advance(1);
    let line = std::str::from_utf8(&line).map_err(|_| "chunk header is not valid UTF-8")?;
    Ok(Some(line.trim_end_matches('\r').to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The content, the trailers, and whether the body is complete.
    type Body = (Vec<u8>, Vec<(String, String)>, bool);

    /// Reads a body that arrives in pieces of `size` bytes.
    fn read(body: &[u8], size: usize) -> Result<Body, &'static str> {
        let (mut chunks, mut buffer, mut content) = (Chunks::default(), BytesMut::new(), Vec::new());
        for piece in body.chunks(size) {
            buffer.extend_from_slice(piece);
            while let Some(bytes) = chunks.next(&mut buffer)? {
                content.extend_from_slice(&bytes);
            }
        }
        let is_whole = chunks.is_whole();
        Ok((content, chunks.trailers, is_whole))
    }

    #[test]
    fn content_is_the_same_however_it_arrives() {
        let unsigned = &b"5\r\nhello\r\n6\r\n\r\n0\r\n!\r\n0\r\nx-amz-checksum-crc32:abc=\r\n\r\n"[..];
        let signed = b"5;chunk-signature=ad80\r\nhello\r\n6;chunk-signature=b\r\n\r\n0\r\n!\r\n0;chunk-signature=c\r\nX-Amz-Checksum-CRC32: abc=\n\r\n";
        for (body, size) in [1, 2, 3, 7, 1000].into_iter().flat_map(|size| [(unsigned, size), (signed, size)])
        {
            let (content, trailers, is_whole) = read(body, size).unwrap();
            assert_eq!(content, b"hello\r\n0\r\n!");
            assert_eq!(trailers, [("x-amz-checksum-crc32".to_owned(), "abc=".to_owned())]);
            assert!(is_whole);
        }
    }

    #[test]
    fn what_is_cut_or_wrong_is_never_whole() {
        assert!(!read(b"5\r\nhel", 9).unwrap().2 && !read(b"5\r\nhello\r\n", 9).unwrap().2);
        for wrong in
            [&b"x\r\n"[..], b"-1\r\n", b"2\r\nhello\r\n", b"0\r\nno header\r\n", &[b'1'; 2000], b"\xff\r\n"]
        {
            assert!(read(wrong, 4096).is_err(), "{wrong:?}");
        }
    }
}
