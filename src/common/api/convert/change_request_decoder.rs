//! Decodes the change requests that a gateway sends to a group.

use std::sync::Arc;

use prost::Message;
use warren_core::{
    id::{AgentId, GroupId},
    state::{ConfigEdit, ConfigVersion, GroupCommand, MAX_TIER, MAX_WEIGHT, PortableConfig, RequestId},
};

use super::{
    ConvertError, admin_state_from_proto, config_checkpoint::config_version_from_proto,
    parse_config_document, parse_optional_agent_id, read_resource,
};
use crate::v1;

/// A change to a group's replicated state, requested by a user through a gateway.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupChangeRequest {
    pub id: RequestId,
    pub author: String,
    pub group: GroupId,
    /// The last Raft log index that the gateway knew of when it made the request.
    pub known_index: u64,
    /// The epoch that the request is meant for, or 0 if the gateway knew of none.
    pub epoch: u64,
    /// The latest change that a gateway has acknowledged.
    pub acknowledged: ConfigVersion,
    pub command: GroupOperation,
}

/// The requested operation: a single log entry, or a member removal, which also changes the Raft membership.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub enum GroupOperation {
    Command(GroupCommand),
    RemoveMember(AgentId),
}

/// Decodes a serialized `v1::ChangeRequest`.
///
/// # Errors
///
/// Fails if the message cannot be decoded, or a field is missing or invalid.
pub fn decode_change_request(bytes: &[u8]) -> Result<GroupChangeRequest, ConvertError> {
    use v1::change_request::Command as Wire;
    let request = v1::ChangeRequest::decode(bytes)?;
    let command = match request.command.as_ref().ok_or(ConvertError::MissingField("command"))? {
        Wire::Config(config) => {
            let change =
                change_from_proto(config.change.as_ref().ok_or(ConvertError::MissingField("change"))?)?;
            GroupOperation::Command(GroupCommand::Config { expected: config.expected_revision, change })
        }
        Wire::Intent(set) => GroupOperation::Command(GroupCommand::AdminState {
            member: parse_agent_id(&set.member)?,
            admin_state: admin_state_from_proto(set.intent)?,
            force: set.force,
        }),
        Wire::Weight(set) => {
            let in_bounds = u16::try_from(set.weight).ok().filter(|weight| (1..=MAX_WEIGHT).contains(weight));
            let weight = in_bounds.ok_or(ConvertError::Weight(set.weight))?;
            GroupOperation::Command(GroupCommand::Weight { member: parse_agent_id(&set.member)?, weight })
        }
        Wire::Tier(set) => {
            let in_bounds = u8::try_from(set.tier).ok().filter(|tier| *tier <= MAX_TIER);
            let tier = in_bounds.ok_or(ConvertError::Tier(set.tier))?;
            GroupOperation::Command(GroupCommand::Tier { member: parse_agent_id(&set.member)?, tier })
        }
        Wire::Secret(set) => GroupOperation::Command(GroupCommand::Secret {
            name: set.name.parse()?,
            sealed: Some(set.sealed.clone()).filter(|sealed| !sealed.is_empty()),
        }),
        Wire::Restore(config) => GroupOperation::Command(GroupCommand::Restore {
            config: Arc::new(PortableConfig::from_bytes(config)?),
        }),
        Wire::Remove(remove) => GroupOperation::RemoveMember(parse_agent_id(&remove.member)?),
    };
    Ok(GroupChangeRequest {
        id: request.request_id.parse()?,
        author: request.author,
        group: request.group.parse()?,
        known_index: request.known_index,
        epoch: request.epoch,
        acknowledged: request.acknowledged.map(config_version_from_proto).unwrap_or_default(),
        command,
    })
}

fn change_from_proto(change: &v1::config_change::Change) -> Result<ConfigEdit, ConvertError> {
    use v1::config_change::Change as Wire;
    Ok(match change {
        Wire::Create(resource) => {
            ConfigEdit::CreateResource { name: resource.name.parse()?, resource: read_resource(resource)? }
        }
        Wire::Put(resource) => {
            ConfigEdit::PutResource { name: resource.name.parse()?, resource: read_resource(resource)? }
        }
        Wire::Delete(name) => ConfigEdit::DeleteResource { name: name.parse()? },
        Wire::Replace(document) => ConfigEdit::Replace { config: parse_config_document(document)? },
        Wire::Rollback(to) => ConfigEdit::Rollback { to: *to },
    })
}

fn parse_agent_id(text: &str) -> Result<AgentId, ConvertError> {
    parse_optional_agent_id(text)?.ok_or(ConvertError::MissingField("member"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(command: Option<v1::change_request::Command>) -> Result<GroupChangeRequest, ConvertError> {
        let request = v1::ChangeRequest {
            request_id: RequestId(5).to_string(),
            author: "ann".into(),
            group: GroupId::from_random(1).to_string(),
            known_index: 7,
            epoch: 0,
            acknowledged: None,
            command,
        };
        decode_change_request(&request.encode_to_vec())
    }

    #[test]
    fn config_change_is_decoded() {
        let resource =
            v1::Resource { name: "db".into(), target: "db.corp:5432".into(), ..Default::default() };
        let change = v1::ConfigChange {
            expected_revision: Some(4),
            change: Some(v1::config_change::Change::Create(resource)),
        };
        let request = round_trip(Some(v1::change_request::Command::Config(change))).unwrap();
        let GroupOperation::Command(GroupCommand::Config { expected: Some(4), change }) = request.command
        else {
            panic!("{request:?}")
        };
        assert!(matches!(change, ConfigEdit::CreateResource { name, .. } if name.as_str() == "db"));
    }

    #[test]
    fn decode_errors_name_the_field() {
        assert_eq!(round_trip(None).unwrap_err().to_string(), "missing field `command`");
        let weight = v1::SetWeight { member: "agt-0000000001".into(), weight: 5_000 };
        let error = round_trip(Some(v1::change_request::Command::Weight(weight))).unwrap_err();
        assert_eq!(error.to_string(), "invalid weight 5000: must be between 1 and 1000");
        let tier = v1::SetTier { member: "agt-0000000001".into(), tier: 10 };
        let error = round_trip(Some(v1::change_request::Command::Tier(tier))).unwrap_err();
        assert_eq!(error.to_string(), "invalid tier 10: must be between 0 and 9");
        let intent = v1::SetIntent { member: "agt-0000000001".into(), intent: 9, force: false };
        let error = round_trip(Some(v1::change_request::Command::Intent(intent))).unwrap_err();
        assert_eq!(error.to_string(), "unknown value 9 for field `admin_state`");
    }
}
