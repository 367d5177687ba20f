//! The name in the request for a forwarded session: `GROUP/RESOURCE ENTRY PROTOCOL CALLER AGENT`,
//! with `-` for none.
//!
//! It has what the peer needs to repeat the access decision, because either gateway may have the
//! later policy.

use std::fmt;

use warren_access::{Access, EntryPoint};
use warren_core::{
    config::{Protocol, ResourceType},
    id::{AgentId, CallerId},
};
use warren_fleet::{
    peering::{format_resource_path, parse_resource_path},
    resource_key::ResourceKey,
};

const NONE: &str = "-";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ForwardedName {
    pub(crate) key: ResourceKey,
    pub(crate) entry: EntryPoint,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) caller: Option<CallerId>,
    /// The agent that must serve the session.
    pub(crate) only_agent: Option<AgentId>,
}

impl ForwardedName {
    pub(crate) fn new(access: &Access, only_agent: Option<AgentId>) -> Self {
        Self {
            key: access.request.key.clone(),
            entry: access.request.entry,
            protocol: access.request.protocol,
            caller: access
                .credential
                .as_ref()
                .and_then(|credential| credential.principal().caller),
            only_agent,
        }
    }

    /// Ignores further words, which a later version may add.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        Some(Self {
            key: parse_resource_path(words.next()?)?,
            entry: words.next()?.parse().ok()?,
            protocol: parse_optional::<ResourceType>(words.next()?)?
                .and_then(ResourceType::protocol),
            caller: parse_optional(words.next()?)?,
            only_agent: parse_optional(words.next()?)?,
        })
    }
}

fn parse_optional<T: std::str::FromStr>(word: &str) -> Option<Option<T>> {
    if word == NONE {
        Some(None)
    } else {
        word.parse().ok().map(Some)
    }
}

impl fmt::Display for ForwardedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = format_resource_path(&self.key);
        let protocol = self.protocol.map_or(NONE, Protocol::as_str);
        let caller = self
            .caller
            .map_or_else(|| NONE.to_owned(), |id| id.to_string());
        let agent = self
            .only_agent
            .map_or_else(|| NONE.to_owned(), |id| id.to_string());
        write!(
            f,
            "{path} {} {protocol} {caller} {agent}",
            self.entry.into_str()
        )
    }
}
