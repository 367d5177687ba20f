//! Decodes the text files that users provide, such as configs, tokens, certificates and passwords.
//!
//! Windows tools write a byte order mark (BOM), and PowerShell 5 redirects output as UTF-16.

use std::io;

use thiserror::Error;

const PEM_BEGIN_AFTER_BOM: &str = "\u{feff}-----BEGIN ";

/// Why the content of a file is not text. The message never quotes the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EncodingError {
    #[error("the text is not valid UTF-8; save it as UTF-8")]
    Utf8,
    #[error("the text has a UTF-16 byte order mark but is not valid UTF-16; save it as UTF-8")]
    Utf16,
    #[error(
        "the text contains a NUL byte, as UTF-16 without a byte order mark does; save it as UTF-8"
    )]
    Nul,
}

/// Decodes UTF-8 with or without a BOM, or UTF-16 with a BOM. Line endings are unchanged.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] with an [`EncodingError`] for any other content.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(decode_secret(bytes)?).map_err(|_| EncodingError::Utf8.into())
}

/// Like [`decode`], but returns content that is not valid UTF-8 unchanged, because a password may
/// use a legacy encoding. Content without a BOM is never copied.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] with an [`EncodingError`] for invalid UTF-16 or a NUL
/// byte.
pub fn decode_secret(mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    match bytes.as_slice() {
        [0xef, 0xbb, 0xbf, ..] => drop(bytes.drain(..3)),
        [0xff, 0xfe, rest @ ..] => bytes = decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => bytes = decode_utf16(rest, u16::from_be_bytes)?,
        _ => {}
    }
    if bytes.contains(&0) {
        return Err(EncodingError::Nul.into());
    }
    // Concatenating PEM files leaves BOMs in the middle, where a parser would skip the next
    // certificate.
    Ok(match str::from_utf8(&bytes) {
        Ok(text) if text.contains(PEM_BEGIN_AFTER_BOM) => {
            text.replace(PEM_BEGIN_AFTER_BOM, "-----BEGIN ").into()
        }
        _ => bytes,
    })
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Result<Vec<u8>, EncodingError> {
    let (pairs, []) = bytes.as_chunks::<2>() else {
        return Err(EncodingError::Utf16);
    };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(to_unit)).collect();
    text.map(String::into_bytes)
        .map_err(|_| EncodingError::Utf16)
}

impl From<EncodingError> for io::Error {
    fn from(error: EncodingError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn text_is_the_same_in_every_encoding(text in "[^\\x00\u{feff}]{0,40}") {
            let marked = format!("\u{feff}{text}");
            let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect::<Vec<_>>();
            for bytes in [text.clone().into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                prop_assert_eq!(decode(bytes).unwrap(), text.as_str());
            }
        }
    }

    #[test]
    fn other_encodings_are_refused() {
        for (bytes, expected) in [
            (&b"K\xf6ln"[..], EncodingError::Utf8),
            (b"a\0b\0", EncodingError::Nul),
            (b"\xff\xfe\0\0a\0\0\0", EncodingError::Nul),
            (b"\xff\xfea\0\n", EncodingError::Utf16),
            (b"\xff\xfe\x00\xd8", EncodingError::Utf16),
        ] {
            assert_eq!(
                decode(bytes.to_vec()).unwrap_err().to_string(),
                expected.to_string()
            );
        }
        assert_eq!(decode_secret(b" K\xf6ln ".to_vec()).unwrap(), b" K\xf6ln ");
    }

    #[test]
    fn concatenated_pem_files_lose_every_byte_order_mark() {
        let pem = "-----BEGIN CERTIFICATE-----\r\nAA==\r\n-----END CERTIFICATE-----\r\n";
        assert_eq!(
            decode(format!("\u{feff}{pem}").repeat(2).into()).unwrap(),
            pem.repeat(2)
        );
    }
}
