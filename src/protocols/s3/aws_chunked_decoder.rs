//! Decodes `aws-chunked` request bodies with trailing checksums (Amazon S3 API Reference,
//! "Transferring Payload in Multiple Chunks").
//!
//! ```text
//! 5;chunk-signature=…␍␊ hello ␍␊ 0␍␊ x-amz-checksum-crc32:NhCmhg==␍␊ ␍␊
//! ```
//! Chunk signatures are not verified, because these bodies arrive over TLS or from the caller's own
//! host.

use bytes::{Buf, Bytes, BytesMut};

/// Maximum length of a chunk header or trailer line, in bytes.
const MAX_LINE_LEN: usize = 1024;
const MAX_TRAILERS: usize = 16;

/// An incremental decoder for the `aws-chunked` content encoding.
#[derive(Debug, Default)]
pub struct AwsChunkedDecoder {
    state: DecoderState,
    /// The trailers read so far, as lowercase names and values.
    pub trailers: Vec<(String, String)>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum DecoderState {
    #[default]
    Size,
    /// The number of bytes that remain in the current chunk.
    Data(u64),
    AfterData,
    Trailers,
    Done,
}

impl AwsChunkedDecoder {
    /// Consumes `input` and returns the next decoded bytes, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Returns a description of the framing error if the body is malformed.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Bytes>, &'static str> {
        loop {
            if let DecoderState::Data(remaining) = self.state {
                let count = input
                    .len()
                    .min(usize::try_from(remaining).unwrap_or(usize::MAX));
                if count == 0 {
                    return Ok(None);
                }

                let remaining = remaining - count as u64;
                self.state = if remaining == 0 {
                    DecoderState::AfterData
                } else {
                    DecoderState::Data(remaining)
                };
                return Ok(Some(input.split_to(count).freeze()));
            }

            if self.state == DecoderState::Done {
                input.clear();
                return Ok(None);
            }

            let Some(line) = take_line(input)? else {
                return Ok(None);
            };
            self.state = match self.state {
                DecoderState::Size => {
                    let size = line.split(';').next().unwrap_or_default().trim();
                    match u64::from_str_radix(size, 16).map_err(|_| "invalid chunk size")? {
                        0 => DecoderState::Trailers,
                        size => DecoderState::Data(size),
                    }
                }
                DecoderState::AfterData if line.is_empty() => DecoderState::Size,
                DecoderState::AfterData => return Err("chunk is longer than its declared size"),
                DecoderState::Trailers if line.is_empty() => DecoderState::Done,
                state => {
                    let (name, value) = line.split_once(':').ok_or("malformed trailer")?;
                    if self.trailers.len() == MAX_TRAILERS {
                        return Err("too many trailers");
                    }
                    self.trailers
                        .push((name.trim().to_ascii_lowercase(), value.trim().to_owned()));
                    state
                }
            };
        }
    }

    /// Returns whether the final chunk has been read. Some clients omit the empty line after the
    /// trailers.
    pub fn is_complete(&self) -> bool {
        matches!(self.state, DecoderState::Trailers | DecoderState::Done)
    }
}

fn take_line(input: &mut BytesMut) -> Result<Option<String>, &'static str> {
    let Some(end) = input
        .iter()
        .take(MAX_LINE_LEN)
        .position(|byte| *byte == b'\n')
    else {
        return if input.len() < MAX_LINE_LEN {
            Ok(None)
        } else {
            Err("chunk header is too long")
        };
    };
    let line = input.split_to(end);
    input.advance(1);
    let line = std::str::from_utf8(&line).map_err(|_| "chunk header is not valid UTF-8")?;
    Ok(Some(line.trim_end_matches('\r').to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The content, the trailers, and whether the body is complete.
    type DecodedBody = (Vec<u8>, Vec<(String, String)>, bool);

    /// Reads a body that arrives in pieces of `size` bytes.
    fn decode_in_pieces(body: &[u8], size: usize) -> Result<DecodedBody, &'static str> {
        let mut chunks = AwsChunkedDecoder::default();
        let mut buffer = BytesMut::new();
        let mut content = Vec::new();
        for piece in body.chunks(size) {
            buffer.extend_from_slice(piece);
            while let Some(bytes) = chunks.decode(&mut buffer)? {
                content.extend_from_slice(&bytes);
            }
        }
        let is_complete = chunks.is_complete();
        Ok((content, chunks.trailers, is_complete))
    }

    #[test]
    fn decoding_is_independent_of_read_size() {
        let unsigned =
            &b"5\r\nhello\r\n6\r\n\r\n0\r\n!\r\n0\r\nx-amz-checksum-crc32:abc=\r\n\r\n"[..];
        let signed = b"5;chunk-signature=ad80\r\nhello\r\n6;chunk-signature=b\r\n\r\n0\r\n!\r\n0;chunk-signature=c\r\nX-Amz-Checksum-CRC32: abc=\n\r\n";
        for (body, size) in [1, 2, 3, 7, 1000]
            .into_iter()
            .flat_map(|size| [(unsigned, size), (signed, size)])
        {
            let (content, trailers, is_complete) = decode_in_pieces(body, size).unwrap();
            assert_eq!(content, b"hello\r\n0\r\n!");
            assert_eq!(
                trailers,
                [("x-amz-checksum-crc32".to_owned(), "abc=".to_owned())]
            );
            assert!(is_complete);
        }
    }

    #[test]
    fn truncated_or_malformed_body_is_never_complete() {
        assert!(
            !decode_in_pieces(b"5\r\nhel", 9).unwrap().2
                && !decode_in_pieces(b"5\r\nhello\r\n", 9).unwrap().2
        );
        for wrong in [
            &b"x\r\n"[..],
            b"-1\r\n",
            b"2\r\nhello\r\n",
            b"0\r\nno header\r\n",
            &[b'1'; 2000],
            b"\xff\r\n",
        ] {
            assert!(decode_in_pieces(wrong, 4096).is_err(), "{wrong:?}");
        }
    }
}
