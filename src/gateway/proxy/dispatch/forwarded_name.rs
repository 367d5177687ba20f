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
use warren_fleet::resource_key::ResourceKey;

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
        let (group, resource) = words.next()?.split_once('/')?;
        Some(Self {
            key: ResourceKey {
                group: group.parse().ok()?,
                resource: resource.parse().ok()?,
            },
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
        let ResourceKey { group, resource } = &self.key;
        let protocol = self.protocol.map_or(NONE, Protocol::as_str);
        let caller = self
            .caller
            .map_or_else(|| NONE.to_owned(), |id| id.to_string());
        let agent = self
            .only_agent
            .map_or_else(|| NONE.to_owned(), |id| id.to_string());
        write!(
            f,
            "{group}/{resource} {} {protocol} {caller} {agent}",
            self.entry.into_str()
        )
    }
}

#[cfg(test)]
mod tests {
    use warren_fleet::testing::{name, test_group_id};
    use warren_tunnel::frame::MAX_NAME_LEN;

    use super::*;

    fn longest_name() -> ForwardedName {
        ForwardedName {
            key: ResourceKey {
                group: test_group_id(),
                resource: name(&"a".repeat(63)),
            },
            entry: EntryPoint::LoopbackPort,
            protocol: Some(Protocol::Http),
            caller: Some(CallerId::from_random(1)),
            only_agent: Some(AgentId::from_random(2)),
        }
    }

    #[test]
    fn longest_name_fits_in_a_frame_and_round_trips() {
        let text = longest_name().to_string();
        assert!(text.len() <= MAX_NAME_LEN);
        assert_eq!(ForwardedName::parse(&text), Some(longest_name()));
    }

    #[test]
    fn invalid_resource_path_is_rejected() {
        let text = longest_name().to_string();
        let (_, rest) = text.split_once(' ').unwrap();
        for path in ["", "db", "grp-x/db", "/db", "grp-0000000001/d b"] {
            assert_eq!(
                ForwardedName::parse(&format!("{path} {rest}")),
                None,
                "{path}"
            );
        }
    }
}
