//! Authorizes members' requests on the leader.
//!
//! On its own behalf, a member may only report its probe results, declare its labels and
//! quick-start resource, publish its pauses, and leave the group. A config, or the removal of
//! another member, needs a gateway's signature.

use warren_core::{
    config::{MAX_LABELS, MAX_RESOURCES},
    group::{
        signed::VerifyingKey,
        signed_config::Setting,
        state::{GroupCommand, ProposalRejection},
    },
    id::{AgentId, GroupId},
    secret_policy::sealed_secret_format::SealedSecret,
};

use crate::proposals::leader_message_types::LeaderRequest;

/// Maximum length of a health detail from an agent, in bytes.
const MAX_DETAIL_BYTES: usize = 1_024;

/// Checks that the member `from` may make this request.
pub(crate) fn authorize_request(
    request: &LeaderRequest,
    from: AgentId,
    group: GroupId,
    gateway: &impl VerifyingKey,
) -> Result<(), ProposalRejection> {
    let is_permitted = match request {
        LeaderRequest::Leave => true,
        LeaderRequest::Remove(removal) => {
            return require_signature(removal.is_valid(group, gateway));
        }
        LeaderRequest::Propose(proposal) => match &proposal.command {
            GroupCommand::Install { update } => {
                require_signature(update.head.is_valid(group, gateway))?;

                // A rejection by the state machine would leave the value in every agent's log.
                let has_plaintext = update.entries.iter().any(|entry| {
                    matches!(&entry.setting, Setting::Secret(_, Some(secret)) if SealedSecret::parse(&secret.text).is_err())
                });
                return if has_plaintext {
                    Err(ProposalRejection::SecretNotSealed)
                } else {
                    Ok(())
                };
            }
            // An agent reports only its own probe results. Member health comes from the leader.
            GroupCommand::Health { changes } => {
                let is_own = changes.iter().all(|change| {
                    change.member == from
                        && change.resource.is_some()
                        && change.detail.len() <= MAX_DETAIL_BYTES
                });
                is_own && changes.len() <= MAX_RESOURCES
            }
            GroupCommand::Declare { member, attributes } => {
                *member == from && attributes.labels.len() <= MAX_LABELS
            }
            GroupCommand::Pause { member, notice } => *member == from && notice.is_within_limits(),
            GroupCommand::ClaimFolder { member, .. } => *member == from,
            // Only the leader itself issues these commands.
            GroupCommand::Join { .. } | GroupCommand::Leave { .. } | GroupCommand::Level { .. } => {
                false
            }
        },
    };

    if is_permitted {
        Ok(())
    } else {
        Err(ProposalRejection::NotPermitted(from))
    }
}

fn require_signature(is_valid: bool) -> Result<(), ProposalRejection> {
    if is_valid {
        Ok(())
    } else {
        Err(ProposalRejection::BadGatewaySignature)
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        config::{AgentAttributes, feature_level::FeatureLevel},
        group::{
            membership::MemberRemoval,
            signed::Signed,
            signed_config::{
                Setting, SignedConfig,
                testing::{self, TestKey},
            },
            state::{HealthChange, HealthState, Proposal, RequestId},
        },
    };
    use warren_identity::KeyRing;

    use super::*;

    fn propose(command: GroupCommand) -> LeaderRequest {
        LeaderRequest::Propose(Proposal {
            request: RequestId(1),
            at_ms: 0,
            command,
        })
    }

    #[test]
    fn member_speaks_only_for_itself() {
        let [me, other] = [1, 2].map(AgentId::from_random);
        let health = |member, resource: Option<&str>, detail: usize| {
            let resource = resource.map(|name| name.parse().unwrap());
            let change = HealthChange {
                member,
                resource,
                status: HealthState::Down,
                detail: "x".repeat(detail),
            };
            GroupCommand::Health {
                changes: vec![change],
            }
        };
        let declare = |member| GroupCommand::Declare {
            member,
            attributes: AgentAttributes::default(),
        };
        let join = GroupCommand::Join {
            member: me,
            name: "a".into(),
            peer_address: "a:1".into(),
            version: "1".into(),
        };
        for (command, is_permitted) in [
            (health(me, Some("db"), 9), true),
            (health(other, Some("db"), 9), false),
            (health(me, None, 9), false),
            (health(me, Some("db"), MAX_DETAIL_BYTES + 1), false),
            (declare(me), true),
            (declare(other), false),
            (join, false),
            (GroupCommand::Leave { member: other }, false),
            (
                GroupCommand::Level {
                    level: FeatureLevel::NEWEST,
                },
                false,
            ),
        ] {
            let result = authorize_request(
                &propose(command.clone()),
                me,
                GroupId::from_random(1),
                &TestKey,
            );
            assert_eq!(result.is_ok(), is_permitted, "{command:?}");
        }
    }

    #[test]
    fn config_and_removal_need_a_signature_for_this_group() {
        let me = AgentId::from_random(1);
        let group = GroupId::from_random(1);
        let settings = vec![Setting::Bandwidth("1Mbps".parse().unwrap())];
        let update = testing::update(&SignedConfig::default(), settings).unwrap();
        let removal = Signed::new(
            MemberRemoval {
                group,
                member: AgentId::from_random(2),
            },
            &TestKey,
        );
        for request in [
            propose(GroupCommand::Install { update }),
            LeaderRequest::Remove(removal),
        ] {
            let rejected = Err(ProposalRejection::BadGatewaySignature);
            assert_eq!(authorize_request(&request, me, group, &TestKey), Ok(()));
            assert_eq!(
                authorize_request(&request, me, GroupId::from_random(2), &TestKey),
                rejected
            );
            assert_eq!(
                authorize_request(&request, me, group, &KeyRing::generate().unwrap()),
                rejected
            );
        }
    }
}
