//! The types that commands print, converted from the API's responses.
//!
//! They are deliberately separate from the protobuf messages: scripts depend on their JSON form, so fields
//! may only be added.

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

/// The result of a change: the ID of the changed object, and the resulting config revision.
#[derive(Debug, Serialize)]
pub(crate) struct Changed<'a> {
    pub(crate) id: &'a str,
    pub(crate) revision: u64,
}

/// The result of a deletion.
#[derive(Debug, Serialize)]
pub(crate) struct Gone<'a> {
    pub(crate) deleted: &'a str,
}

/// Converts protobuf's empty string to `None`.
fn some(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
