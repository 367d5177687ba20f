//! Reads the text files that users provide, in the encodings that
//! [`warren_core::settings::text_file`] accepts.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use warren_core::settings::text_file::decode;

/// Reads a file as text.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(fs::read(path)?)
}

/// Reads text from `source`, such as stdin, until it ends.
///
/// # Errors
///
/// Fails if reading fails, if there are more than `max_bytes` bytes, or if the encoding is not
/// supported.
pub fn read_limited(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source
        .take(max_bytes.saturating_add(1))
        .read_to_end(&mut bytes)? as u64
        > max_bytes
    {
        let message = format!("the input exceeds the size limit of {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    decode(bytes)
}
