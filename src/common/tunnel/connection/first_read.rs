//! The first thing that a session receives, by which a gateway judges how the target responds.

use bytes::Bytes;

use crate::frame::ResetReason;

/// The result of a session's first read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstRead {
    /// The first chunk of data.
    Data(Bytes),
    /// The peer closed its sending direction without data.
    Eof,
    /// The session was reset before any data arrived.
    Reset(ResetReason),
}
