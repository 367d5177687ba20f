//! A one-line summary of an HTTP response that did not come from a gateway, such as a proxy's block
//! page.

use std::fmt;

use hyper::StatusCode;

/// Maximum length of the quoted text, in characters.
const MAX_TITLE_CHARS: usize = 100;

/// A response from a proxy, firewall or load balancer. It says nothing about the client's
/// credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MiddleboxResponse {
    pub status: StatusCode,
    /// The title of an HTML page or the start of a text, without control characters. May be empty.
    pub title: String,
}

impl MiddleboxResponse {
    /// Summarizes a response. `body` may be truncated.
    pub fn new(status: StatusCode, body: &str) -> Self {
        let text = if body.trim_start().starts_with('<') {
            html_title(body).unwrap_or_default()
        } else {
            body
        };
        let words = text
            .split(|c: char| c.is_whitespace() || c.is_control())
            .filter(|word| !word.is_empty());
        Self {
            status,
            title: words
                .collect::<Vec<_>>()
                .join(" ")
                .chars()
                .take(MAX_TITLE_CHARS)
                .collect(),
        }
    }
}

impl fmt::Display for MiddleboxResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a proxy or load balancer responded instead of the gateway: HTTP {}",
            self.status.as_u16()
        )?;
        match (self.title.as_str(), self.status.canonical_reason()) {
            ("", None) => Ok(()),
            ("", Some(reason)) => write!(f, " {reason}"),
            (title, _) => write!(f, " \"{title}\""),
        }
    }
}

fn html_title(page: &str) -> Option<&str> {
    // Changing the case of ASCII letters keeps all offsets.
    let start = page.to_ascii_lowercase().find("<title")?;
    page[start..].split_once('>')?.1.split('<').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_reduced_to_one_short_line() {
        let long = "é".repeat(500);
        let cut = format!("HTTP 403 \"{}\"", &long[..200]);
        for (body, expected) in [
            ("", "HTTP 403 Forbidden"),
            (
                "Access was\r\nrevoked.\u{1b}\n",
                "HTTP 403 \"Access was revoked.\"",
            ),
            (
                "\n<!DOCTYPE html><TITLE lang=en>\n Blocked\n site</TITLE><p>x",
                "HTTP 403 \"Blocked site\"",
            ),
            ("<html><body>no title", "HTTP 403 Forbidden"),
            ("<html><title", "HTTP 403 Forbidden"),
            (long.as_str(), cut.as_str()),
        ] {
            let message = MiddleboxResponse::new(StatusCode::FORBIDDEN, body).to_string();
            assert!(message.ends_with(expected), "{message}");
        }
    }
}
