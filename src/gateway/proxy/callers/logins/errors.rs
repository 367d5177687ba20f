//! What callers of a database are told, with the SQLSTATE codes that drivers decide by.

use warren_protocols::postgres::{FrontError, Refusal, TOO_MANY};
use warren_tunnel::OpenResult;

use super::super::Refused;
use crate::{dispatch::NotOpened, sessions::Failure};

const PROTOCOL: &str = "08P01";
const NO_LOGIN: &str = "28000";
const WRONG_PASSWORD: &str = "28P01";
/// Pools try again soon, and clients with a list of hosts go on to the next.
const NOT_NOW: &str = "57P03";

pub(super) fn no_tls() -> Refusal {
    Refusal::new(NO_LOGIN, "this gateway requires TLS; connect with sslmode=require or stricter")
}

/// For clients of MySQL, whose words for TLS differ.
pub(super) fn no_tls_asked() -> Refusal {
    Refusal::new(NO_LOGIN, "this gateway requires TLS; enable TLS in your client")
}

/// For a login that shows something else than a password.
pub(super) fn no_password(error: &impl std::error::Error) -> Refusal {
    Refusal::new(NO_LOGIN, error.to_string())
}

/// Some programs send an empty password in place of one that is too long for them.
pub(super) fn no_token_received() -> Refusal {
    Refusal::new(WRONG_PASSWORD, "empty password; use a caller token as the password")
}

pub(super) fn lost() -> Refusal {
    Refusal::new(NOT_NOW, "lost the connection to the site during login")
}

/// The caller was told what the server no longer says.
pub(super) fn changed() -> Refusal {
    Refusal::new(NOT_NOW, "the database server's settings changed during login; reconnect")
}

pub(super) fn late() -> Refusal {
    Refusal::new(NO_LOGIN, "timed out waiting for a token")
}

pub(super) fn malformed(error: &FrontError) -> Refusal {
    Refusal::new(PROTOCOL, error.to_string())
}

pub(super) fn of(refused: &Refused) -> Refusal {
    let code = match refused {
        Refused::NoToken
        | Refused::UnknownToken
        | Refused::WrongProof
        | Refused::Registration
        | Refused::NotAToken
        | Refused::Ended { .. } => WRONG_PASSWORD,
        Refused::Full => TOO_MANY,
        Refused::Stopping | Refused::Store(_) => NOT_NOW,
        Refused::Version
        | Refused::Viewer { .. }
        | Refused::NoRight { .. }
        | Refused::NoRights { .. }
        | Refused::Ambiguous { .. }
        | Refused::Database { .. }
        | Refused::NoHost { .. }
        | Refused::NoLogin { .. }
        | Refused::NotOpened { .. }
        | Refused::AccessKey
        | Refused::Signature(_)
        | Refused::Upgrade(_) => NO_LOGIN,
    };
    let message = match refused {
        Refused::NoToken => "token required; use a caller token as the password".to_owned(),
        refused => refused.to_string(),
    };
    Refusal::new(code, message)
}

pub(super) fn not_opened(not: &NotOpened) -> Refusal {
    let code = match not.failure {
        Failure::Answered(OpenResult::Busy) | Failure::GatewayFull => TOO_MANY,
        Failure::Answered(OpenResult::Denied) | Failure::CallerDenied => NO_LOGIN,
        _ => NOT_NOW,
    };
    let detail = format!("Reason: {}. Warren session ID: {}.", not.failure.as_str(), not.session);
    Refusal { detail, ..Refusal::new(code, not.detail.clone()) }
}
