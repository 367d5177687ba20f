//! What a client is told when it gets no session.

use bytes::Bytes;

use super::message;

/// An error as PostgreSQL's clients show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Five characters, from the list of SQLSTATE codes that clients decide by.
    pub code: &'static str,
    pub message: String,
    /// Empty for none.
    pub detail: String,
}

impl Refusal {
    pub fn new(code: &'static str, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), detail: String::new() }
    }

    pub(super) fn to_message(&self) -> Bytes {
        // The second severity is the one that is never translated.
        let mut fields = vec![(b'S', "FATAL"), (b'V', "FATAL"), (b'C', self.code), (b'M', &self.message)];
        if !self.detail.is_empty() {
            fields.push((b'D', &self.detail));
        }
        let mut body = Vec::new();
        for (kind, text) in fields {
            body.push(kind);
            body.extend(text.bytes().filter(|byte| *byte != 0));
            body.push(0);
        }
        body.push(0);
        message::write(b'E', &[&body])
    }
}
