//! What a caller experiences once its session is open, and how to tell that from a target's first
//! bytes.

use std::time::Duration;

/// How the target responded to a session, or to one HTTP request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// The first bytes arrived this long after the attempt began. `is_greeting` is set if they show
    /// a protocol in which the server speaks first.
    Answered {
        after: Duration,
        is_greeting: bool,
    },
    Failed(PathFault),
    /// Nothing arrived before the deadline. That is a fault only if the target usually answers.
    Silent,
    /// The target closed without a byte, after the caller had finished sending. That is a fault
    /// only if the target usually answers.
    Unanswered,
    /// A session that was reported as [`Self::Silent`] got its answer this long after the attempt
    /// began.
    Late(Duration),
}

/// How a session failed at the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum PathFault {
    /// The agent could not connect or log in.
    Unreachable,
    /// The server's greeting turned the connection away.
    Refused,
    /// The connection was reset before any response.
    Reset,
    /// The connection was closed before any response.
    EmptyReply,
    /// An HTTP response with a 5xx status.
    ServerError,
    /// No first byte arrived in several times the usual time.
    Timeout,
}

impl PathFault {
    /// What happened to the sessions, as a phrase in the past tense.
    pub(super) const fn describe(self) -> &'static str {
        match self {
            Self::Unreachable => "could not reach the target",
            Self::Refused => "were refused in the server's greeting",
            Self::Reset => "were reset before a response",
            Self::EmptyReply => "were closed without a response",
            Self::ServerError => "got an HTTP 5xx response",
            Self::Timeout => "got no response in time",
        }
    }
}

impl Response {
    /// Classifies a target's first bytes, which arrived `after` the attempt began. An unknown
    /// protocol counts as an answer.
    pub fn from_first_bytes(bytes: &[u8], after: Duration) -> Self {
        if is_refusal(bytes) || is_database_full(bytes) {
            Self::Failed(PathFault::Refused)
        } else if bytes.starts_with(b"HTTP/1.") && bytes.get(8..10) == Some(b" 5") {
            Self::Failed(PathFault::ServerError)
        } else {
            Self::Answered {
                after,
                is_greeting: is_greeting(bytes),
            }
        }
    }
}

/// Whether the bytes start the greeting of SSH (RFC 4253, section 4.2), SMTP (RFC 5321, section
/// 3.1), FTP (RFC 959, section 5.4) or IMAP (RFC 9051, section 7.1).
fn is_greeting(bytes: &[u8]) -> bool {
    let prefixes: [&[u8]; 5] = [b"SSH-", b"220 ", b"220-", b"* OK", b"* PREAUTH"];
    prefixes.iter().any(|prefix| bytes.starts_with(prefix))
}

/// Whether the bytes are what such a server sends instead of its greeting to turn a connection
/// away. The two sentences are OpenSSH's.
fn is_refusal(bytes: &[u8]) -> bool {
    let prefixes: [&[u8]; 3] = [
        b"Not allowed at this time",
        b"Exceeded MaxStartups",
        b"* BYE",
    ];
    // No other codes may replace a greeting (RFC 5321, section 4.3.2; RFC 7504, section 3).
    let is_error_reply = matches!(bytes.first_chunk(), Some(b"421" | b"521" | b"554"))
        && matches!(bytes.get(3), Some(b' ' | b'-'));
    is_error_reply || prefixes.iter().any(|prefix| bytes.starts_with(prefix))
}

/// Whether the bytes answer a login with "too many connections": SQLSTATE 53300 in PostgreSQL, which
/// may follow AuthenticationOk, or error 1040 in MySQL.
fn is_database_full(bytes: &[u8]) -> bool {
    match bytes.strip_prefix(b"R\0\0\0\x08\0\0\0\0").unwrap_or(bytes) {
        [b'E', 0, 0, _, _, fields @ ..] => fields
            .split(|byte| *byte == 0)
            .take(3)
            .any(|field| field == b"C53300"),
        other => matches!(other, [_, 0, 0, _, 0xff, 0x10, 0x04, ..]),
    }
}

#[cfg(test)]
mod tests {
    use warren_core::net::early_data::{is_replayable, is_ssh_identification};

    use super::*;

    #[test]
    fn only_the_opening_of_a_handshake_is_replayable() {
        let openings: [&[u8]; 5] = [
            b"",
            b"SSH-2.0-client\r\n",
            b"\x16\x03\x01\0\x04\x01\0\0\0",
            b"\0\0\0\x08\x04\xd2\x16\x2f",
            b"\0\0\0\x10\0\x03\0\0user\0a\0\0",
        ];
        for opening in openings {
            assert!(is_replayable(opening), "{opening:?}");
            assert!(
                !is_replayable(&[opening, b"more\0\0"].concat()),
                "{opening:?}"
            );
        }
    }

    #[test]
    fn full_database_is_a_refusal_but_a_wrong_login_is_not() {
        let is_refused = |bytes: &[u8]| {
            Response::from_first_bytes(bytes, Duration::ZERO)
                == Response::Failed(PathFault::Refused)
        };
        assert!(is_refused(b"E\0\0\0\x1aSFATAL\0VFATAL\0C53300\0\0"));
        assert!(is_refused(b"\x17\0\0\0\xff\x10\x04Too many connections"));
        assert!(!is_refused(b"E\0\0\0\x1aSFATAL\0VFATAL\0C3D000\0\0"));
    }

    #[test]
    fn first_bytes_are_classified() {
        let after = Duration::from_millis(1);
        let refused = Response::Failed(PathFault::Refused);
        let greeting = Response::Answered {
            after,
            is_greeting: true,
        };
        let answer = Response::Answered {
            after,
            is_greeting: false,
        };
        let table = [
            ("SSH-2.0-OpenSSH_10.5\r\n", greeting),
            ("220-mail.corp ESMTP\r\n", greeting),
            ("* OK ready\r\n", greeting),
            ("Not allowed at this time\r\n", refused),
            ("421 4.7.0 too many connections\r\n", refused),
            ("554-no service\r\n", refused),
            ("* BYE busy\r\n", refused),
            (
                "HTTP/1.1 503 Service Unavailable\r\n",
                Response::Failed(PathFault::ServerError),
            ),
            ("HTTP/1.0 404 Not Found\r\n", answer),
            ("4217", answer),
            ("412 call-1", answer),
            ("H", answer),
        ];
        for (bytes, expected) in table {
            assert_eq!(
                Response::from_first_bytes(bytes.as_bytes(), after),
                expected,
                "{bytes}"
            );
        }
    }

    #[test]
    fn only_a_whole_identification_line_has_no_effect() {
        assert!(is_ssh_identification(b"SSH-2.0-x\r\n"));
        for other in [
            "",
            "SSH-2.0-x",
            "SSH-2.0-x\r\nmore\n",
            "EHLO x\r\n",
            "SSH-KEY-ROTATE host\n",
        ] {
            assert!(!is_ssh_identification(other.as_bytes()), "{other}");
        }
    }
}
