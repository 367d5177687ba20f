//! Decodes the change requests that a gateway sends to a group.

use prost::Message;
use warren_core::{
    id::{AgentId, GroupId},
    state::{Change, Command, RequestId, TIER_MAX, WEIGHT_MAX},
};

use super::{ConvertError, read_agent, read_document, read_intent, read_resource};
use crate::v1;

/// A change to a group's replicated state, requested by a user through a gateway.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    pub id: RequestId,
    pub author: String,
    pub group: GroupId,
    /// The last Raft log index that the gateway knew of when it made the request.
    pub seen: u64,
    pub command: Asked,
}

/// The requested operation: a single log entry, or a member removal, which also changes the Raft membership.
#[derive(Debug, Clone, PartialEq)]
pub enum Asked {
    Command(Command),
    RemoveMember(AgentId),
}

/// Decodes a serialized `v1::ChangeRequest`.
///
/// # Errors
///
/// Fails if the message cannot be decoded, or a field is missing or invalid.
pub fn read_ask(bytes: &[u8]) -> Result<Request, ConvertError> {
    use v1::change_request::Command as Wire;
    let ask = v1::ChangeRequest::decode(bytes)?;
    let command = match ask.command.as_ref().ok_or(ConvertError::Missing("command"))? {
        Wire::Config(config) => {
            let change = read_change(config.change.as_ref().ok_or(ConvertError::Missing("change"))?)?;
            Asked::Command(Command::Config { expected: config.expected_revision, change })
        }
        Wire::Intent(set) => Asked::Command(Command::Intent {
            member: required_agent(&set.member)?,
            intent: read_intent(set.intent)?,
            force: set.force,
        }),
        Wire::Weight(set) => {
            let in_bounds = u16::try_from(set.weight).ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
            let weight = in_bounds.ok_or(ConvertError::Weight(set.weight))?;
            Asked::Command(Command::Weight { member: required_agent(&set.member)?, weight })
        }
        Wire::Tier(set) => {
            let in_bounds = u8::try_from(set.tier).ok().filter(|tier| *tier <= TIER_MAX);
            let tier = in_bounds.ok_or(ConvertError::Tier(set.tier))?;
            Asked::Command(Command::Tier { member: required_agent(&set.member)?, tier })
        }
        Wire::Secret(set) => Asked::Command(Command::Secret {
            name: set.name.parse()?,
            sealed: Some(set.sealed.clone()).filter(|sealed| !sealed.is_empty()),
        }),
        Wire::Remove(remove) => Asked::RemoveMember(required_agent(&remove.member)?),
    };
    Ok(Request {
        id: ask.request_id.parse()?,
        author: ask.author,
        group: ask.group.parse()?,
        seen: ask.known_index,
        command,
    })
}

fn read_change(change: &v1::config_change::Change) -> Result<Change, ConvertError> {
    use v1::config_change::Change as Wire;
    Ok(match change {
        Wire::Create(resource) => {
            Change::CreateResource { name: resource.name.parse()?, resource: read_resource(resource)? }
        }
        Wire::Put(resource) => {
            Change::PutResource { name: resource.name.parse()?, resource: read_resource(resource)? }
        }
        Wire::Delete(name) => Change::DeleteResource { name: name.parse()? },
        Wire::Replace(document) => Change::Replace { config: read_document(document)? },
        Wire::Rollback(to) => Change::Rollback { to: *to },
    })
}

fn required_agent(text: &str) -> Result<AgentId, ConvertError> {
    read_agent(text)?.ok_or(ConvertError::Missing("member"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(command: Option<v1::change_request::Command>) -> Result<Request, ConvertError> {
        let ask = v1::ChangeRequest {
            request_id: RequestId(5).to_string(),
            author: "ann".into(),
            group: GroupId::from_random(1).to_string(),
            known_index: 7,
            command,
        };
        read_ask(&ask.encode_to_vec())
    }

    #[test]
    fn a_change_is_understood() {
        let resource =
            v1::Resource { name: "db".into(), target: "db.corp:5432".into(), ..Default::default() };
        let change = v1::ConfigChange {
            expected_revision: Some(4),
            change: Some(v1::config_change::Change::Create(resource)),
        };
        let request = read(Some(v1::change_request::Command::Config(change))).unwrap();
        let Asked::Command(Command::Config { expected: Some(4), change }) = request.command else {
            panic!("{request:?}")
        };
        assert!(matches!(change, Change::CreateResource { name, .. } if name.as_str() == "db"));
    }

    #[test]
    fn mistakes_are_named() {
        assert_eq!(read(None).unwrap_err().to_string(), "missing field `command`");
        let weight = v1::SetWeight { member: "agt-0000000001".into(), weight: 5_000 };
        let error = read(Some(v1::change_request::Command::Weight(weight))).unwrap_err();
        assert_eq!(error.to_string(), "invalid weight 5000: must be between 1 and 1000");
        let tier = v1::SetTier { member: "agt-0000000001".into(), tier: 10 };
        let error = read(Some(v1::change_request::Command::Tier(tier))).unwrap_err();
        assert_eq!(error.to_string(), "invalid tier 10: must be between 0 and 9");
        let intent = v1::SetIntent { member: "agt-0000000001".into(), intent: 9, force: false };
        let error = read(Some(v1::change_request::Command::Intent(intent))).unwrap_err();
        assert_eq!(error.to_string(), "unknown value 9 for field `admin_state`");
    }
}
