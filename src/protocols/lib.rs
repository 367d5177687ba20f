//! Protocols in which Warren takes part for the length of a login.
//!
//! ```text
//! caller ── its token ──▶ FRONT (gateway) ══ tunnel ══▶ END (agent) ── the site's account ──▶ target
//!    ◀──────────────────── after the login: bytes, copied unread ────────────────────────▶
//! ```
//! The front asks a caller for its token in the caller's own protocol. The end logs in at the target with an account whose password
//! never leaves the site. What the caller said first, such as the database that it wants, travels from one to the other as the
//! session's preface. Gateways and agents use this crate; it knows neither.
//!
//! HTTP has no login: there both ends read each request, see [`http`].

pub mod account;
pub mod commands;
pub mod http;
pub mod local_proxy;
pub mod mysql;
pub mod ntlm;
mod parts;
pub mod postgres;
pub mod s3;
pub mod sqlserver;
pub mod target;
