//! Reads the text files that users provide, in the encodings that
//! [`warren_core::settings::text_file`] accepts.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use warren_core::settings::text_file::decode;

/// Reads a file as text. Root reads it as the user who controls its directory.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(crate::path_owner::read(path.as_ref())?)
}

/// Reads a file that Warren wrote as the current user, even in another user's directory.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn read_own(path: impl AsRef<Path>) -> io::Result<String> {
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
