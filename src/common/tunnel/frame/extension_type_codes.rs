//! Type codes of extension fields ("Extension fields" in this crate's `README.md`).
//!
//! Each field is a 2-byte type, a 2-byte length and a value. A type means the same in every frame
//! and version.

/// Type code of the extension field that holds the caller's name, as UTF-8.
pub(super) const CALLER_NAME: u16 = 1;
/// Type code of the extension field that holds the length of the preface, as a 2-byte integer.
pub(super) const PREFACE: u16 = 2;
/// Type code of the extension field that holds the session's public ID, as UTF-8.
pub(super) const PUBLIC_ID: u16 = 3;
/// Type code of the extension field that offers compression. Its value is empty.
pub(super) const COMPRESSION: u16 = 4;
