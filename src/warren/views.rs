//! What commands print: the API's answers in the names and shapes that scripts rely on.
//!
//! These types are separate from the protocol's messages on purpose. They are a contract with scripts and
//! change only by addition.

use serde::Serialize;

mod agent;
mod caller;
mod config;
mod group;
mod member;
mod moment;
mod people;
mod receiver;
mod recovery;
mod resource;
mod secret;
mod session;
#[cfg(test)]
mod tests;
mod token;
mod trial;

pub(crate) use agent::Agent;
pub(crate) use caller::{Caller, NewCaller};
pub(crate) use config::{ConfigDiff, ConfigDocument, HistoryEntry};
pub(crate) use group::{Group, GroupStatus};
pub(crate) use moment::Moment;
pub(crate) use people::{AuditEntry, Customer, NewUser, User};
pub(crate) use receiver::{Receiver, Tested};
pub(crate) use recovery::Recovered;
pub(crate) use resource::Resource;
pub(crate) use secret::Secret;
pub(crate) use session::{Session, bytes};
pub(crate) use token::{NewToken, Token};
pub(crate) use trial::ProbeResult;

/// The result of a change: the changed thing, and the config revision after the change.
#[derive(Debug, Serialize)]
pub(crate) struct Changed<'a> {
    pub(crate) id: &'a str,
    pub(crate) revision: u64,
}

/// A deleted thing.
#[derive(Debug, Serialize)]
pub(crate) struct Gone<'a> {
    pub(crate) deleted: &'a str,
}

/// The protocol uses an empty text for "none".
fn some(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
