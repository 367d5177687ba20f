//! The application protocols that Warren terminates, and the registry of login protocols.
//!
//! ```text
//! client ── token ──▶ Frontend (gateway) ══ tunnel ══▶ Backend (agent) ── site's account ──▶ server
//!    ◀───────────────────────── after the login, bytes are copied ──────────────────────────▶
//! ```
//!
//! A [`Frontend`] authenticates a client by its caller token, in the client's own protocol. A
//! [`Backend`] logs in to the server with an account whose password never leaves the site. The
//! client's login parameters, such as its database, travel from one to the other as the session's
//! preface.
//!
//! Each login protocol has one directory. [`frontend_for`] and [`backend_for`] are the only places
//! that select one. This crate depends on neither the gateway nor the agent.
//!
//! The gateway's and the agent's Rust code never names a protocol. Each side implements a context
//! trait, which keeps the security decisions out of the protocols:
//!
//! - The protocol negotiates TLS and reads the token. The gateway limits and times out
//!   unauthenticated connections.
//! - The protocol calls `authenticate`. The gateway verifies the token, selects the resource and
//!   checks permissions.
//! - The protocol encodes a `Rejection` as its own error. The gateway counts, logs and records it.
//! - The protocol requests the password once the server has chosen a method. The agent checks the
//!   secret's policy, does not resend a rejected password, and falls back to the previous one
//!   during a rotation.
//! - The protocol follows a redirect. The agent applies the egress policy to the new target.
//!
//! The contexts also offer a greeting cache for servers that speak first, and cancel keys that work
//! across gateways. Sessions are never opened in advance, because they would show the server's
//! state from before the client connected. To add a protocol, see `CONTRIBUTING.md`.
//!
//! HTTP has no login. Both sides process every request instead; see [`http`].

use warren_core::config::LoginProtocol;

use crate::{backend::Backend, frontend::Frontend};

pub mod activity;
pub mod backend;
pub mod caller_tunnel;
pub mod command_result_header;
pub mod frontend;
pub mod http;
pub mod idle_gate;
pub mod ldap;
pub mod local_proxy;
pub mod mysql;
pub mod ntlm;
pub mod postgres;
mod reader;
pub mod rejection;
pub mod s3;
pub mod site_account;
pub mod sqlserver;
pub mod stream;

/// Creates the gateway's side of a protocol.
pub fn frontend_for(protocol: LoginProtocol) -> Box<dyn Frontend> {
    match protocol {
        LoginProtocol::Postgres => Box::new(postgres::PostgresFrontend),
        LoginProtocol::Mysql => Box::new(mysql::MysqlFrontend),
        LoginProtocol::Sqlserver => Box::new(sqlserver::SqlServerFrontend),
        LoginProtocol::Ldap => Box::new(ldap::LdapFrontend),
    }
}

/// Returns the agent's side of a protocol.
pub fn backend_for(protocol: LoginProtocol) -> &'static dyn Backend {
    match protocol {
        LoginProtocol::Postgres => &postgres::PostgresBackend,
        LoginProtocol::Mysql => &mysql::MysqlBackend,
        LoginProtocol::Sqlserver => &sqlserver::SqlServerBackend,
        LoginProtocol::Ldap => &ldap::LdapBackend,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_first_byte_selects_at_most_one_protocol_and_tls_selects_none() {
        let frontends = LoginProtocol::ALL.map(frontend_for);
        for byte in 0..=u8::MAX {
            let matches = frontends
                .iter()
                .filter(|frontend| frontend.recognizes_first_byte(byte))
                .count();
            assert!(
                matches <= usize::from(byte != frontend::TLS_HANDSHAKE),
                "{byte:#04x}"
            );
        }
    }
}
