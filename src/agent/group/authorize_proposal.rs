//! Authorizes members' requests on the leader, and determines the author that the log records.
//!
//! On its own behalf (`agent agt-…`), a member may only report its probe results, declare its labels and
//! quick-start resource, and leave the group. Everything else must come from a gateway and carry the gateway's signature.
//! The log then records the author that the gateway named, and the member that forwarded the request.

use warren_core::{
    config::{MAX_LABELS, MAX_RESOURCES},
    id::AgentId,
    sealed_secret_format::SealedSecret,
    state::{FeatureLevel, GroupCommand, GroupState, Proposal, ProposalRejection, QuickStartStatus},
};

use crate::leader_message_types::{LeaderRequest, RequestOrigin};

/// Prefix of the author name that is recorded for a change that an agent makes itself.
const AGENT_AUTHOR_PREFIX: &str = "agent ";
/// Maximum length in bytes of an author, the name that the log records as having made a change.
const MAX_AUTHOR_BYTES: usize = 256;
/// Maximum length of a health detail from an agent, in bytes.
const MAX_DETAIL_BYTES: usize = 1_024;
/// Agents cannot create quick-start resources while the group has this many that no member serves. Each one
/// holds a port on the gateway, and an agent leaves one behind whenever it declares another name.
const MAX_ABANDONED_RESOURCES: usize = 16;

/// Returns the author name that is recorded for changes that `member` makes on its own behalf.
pub(crate) fn agent_author(member: AgentId) -> String {
    format!("{AGENT_AUTHOR_PREFIX}{member}")
}

pub(crate) fn is_agent_author(author: &str) -> bool {
    author.starts_with(AGENT_AUTHOR_PREFIX)
}

/// Checks that the sender may make this request, and returns it with its verified author.
pub(crate) fn authorize_request(
    leader_request: LeaderRequest,
    sender: RequestOrigin,
    state: &GroupState,
) -> Result<LeaderRequest, ProposalRejection> {
    let RequestOrigin { agent: from, from_gateway } = sender;
    match leader_request {
        LeaderRequest::ReadIndex => Ok(leader_request),
        LeaderRequest::Remove { request, author, member } if is_agent_author(&author) && member == from => {
            Ok(LeaderRequest::Remove { request, author: agent_author(from), member })
        }
        LeaderRequest::Propose(proposal) if is_agent_author(&proposal.author) => {
            check_agent_command(&proposal.command, from, state)?;
            Ok(LeaderRequest::Propose(Proposal { author: agent_author(from), via_agent: None, ..proposal }))
        }
        LeaderRequest::Remove { ref author, .. } if from_gateway && is_valid_gateway_author(author) => {
            Ok(leader_request)
        }
        LeaderRequest::Propose(proposal)
            if from_gateway
                && is_valid_gateway_author(&proposal.author)
                && is_gateway_command(&proposal.command) =>
        {
            // Checked before the entry is appended: a refusal at apply time would leave it in every agent's
            // log.
            if let GroupCommand::Secret { sealed: Some(text), .. } = &proposal.command {
                SealedSecret::parse(text).map_err(|_| ProposalRejection::SecretNotSealed)?;
            }
            if let GroupCommand::Restore { config } = &proposal.command
                && config.secrets.values().any(|secret| SealedSecret::parse(&secret.value.text).is_err())
            {
                return Err(ProposalRejection::SecretNotSealed);
            }
            let via_agent = (state.level >= FeatureLevel::VIA_AGENT).then_some(from);
            Ok(LeaderRequest::Propose(Proposal { via_agent, ..proposal }))
        }
        LeaderRequest::Remove { .. } | LeaderRequest::Propose(_) => {
            Err(ProposalRejection::NotPermitted(from))
        }
    }
}

fn is_valid_gateway_author(author: &str) -> bool {
    !is_agent_author(author) && author.len() <= MAX_AUTHOR_BYTES
}

fn is_gateway_command(command: &GroupCommand) -> bool {
    match command {
        GroupCommand::Config { .. }
        | GroupCommand::AdminState { .. }
        | GroupCommand::Weight { .. }
        | GroupCommand::Tier { .. }
        | GroupCommand::Secret { .. }
        | GroupCommand::Restore { .. } => true,
        // Only the leader itself issues these commands.
        GroupCommand::Join { .. }
        | GroupCommand::Declare { .. }
        | GroupCommand::Leave { .. }
        | GroupCommand::Health { .. }
        | GroupCommand::Level { .. } => false,
    }
}

/// Checks that agent `from` may issue this command on its own behalf.
fn check_agent_command(
    command: &GroupCommand,
    from: AgentId,
    state: &GroupState,
) -> Result<(), ProposalRejection> {
    let permitted = match command {
        // An agent reports only its own probe results. Member health comes from the leader.
        GroupCommand::Health { changes } => {
            let own = changes.iter().all(|change| {
                change.member == from && change.resource.is_some() && change.detail.len() <= MAX_DETAIL_BYTES
            });
            own && changes.len() <= MAX_RESOURCES
        }
        GroupCommand::Declare { member, attributes } => {
            let creates = attributes
                .quick_start
                .as_ref()
                .is_some_and(|declared| state.quick_start_status(declared) == QuickStartStatus::Missing);
            *member == from
                && attributes.labels.len() <= MAX_LABELS
                && (!creates || count_abandoned_resources(state) < MAX_ABANDONED_RESOURCES)
        }
        GroupCommand::Config { .. }
        | GroupCommand::AdminState { .. }
        | GroupCommand::Weight { .. }
        | GroupCommand::Tier { .. }
        | GroupCommand::Join { .. }
        | GroupCommand::Leave { .. }
        | GroupCommand::Level { .. }
        | GroupCommand::Secret { .. }
        | GroupCommand::Restore { .. } => false,
    };
    if permitted { Ok(()) } else { Err(ProposalRejection::NotPermitted(from)) }
}

/// Counts the quick-start resources that no member serves.
fn count_abandoned_resources(state: &GroupState) -> usize {
    let declared =
        state.config.resources.iter().filter(|(_, resource)| resource.agents.quick_start.is_some());
    declared.filter(|(name, _)| !state.members.keys().any(|member| state.selects(*member, name))).count()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use warren_core::state::RequestId;

    use super::*;

    const ME: AgentId = AgentId::from_random(1);
    const OTHER: AgentId = AgentId::from_random(2);

    fn proposal_from(author: &str, command: Value) -> LeaderRequest {
        let command = serde_json::from_value(command).unwrap();
        let (request, author) = (RequestId(rand::random()), author.to_owned());
        LeaderRequest::Propose(Proposal { request, author, via_agent: Some(OTHER), at_ms: 0, command })
    }

    fn put(name: &str, target: &str, expected: u64) -> Value {
        let change = json!({ "put_resource": { "name": name, "resource": { "target": target } } });
        json!({ "config": { "expected": expected, "change": change } })
    }

    fn declare(member: AgentId, resource: &str) -> Value {
        let attributes = json!({ "quick_start": { "resource": resource, "target": "h:1" } });
        json!({ "declare": { "member": member, "attributes": attributes } })
    }

    /// Returns the author and the forwarding member that the log would record, or the rejection reason.
    fn authorized_author(
        leader_request: LeaderRequest,
        state: &GroupState,
    ) -> Result<(String, Option<AgentId>), &'static str> {
        match authorize_request(leader_request, RequestOrigin { agent: ME, from_gateway: true }, state)
            .map_err(|refusal| refusal.reason())?
        {
            LeaderRequest::Propose(proposal) => Ok((proposal.author, proposal.via_agent)),
            LeaderRequest::Remove { author, .. } => Ok((author, None)),
            LeaderRequest::ReadIndex => panic!("unexpected read index request"),
        }
    }

    /// Returns a state in which this agent declared `db`, another agent `web`, and a user `app`.
    fn state() -> GroupState {
        let mut state = GroupState::default();
        state.level = FeatureLevel::NEWEST;
        let authors = [("db", agent_author(ME)), ("web", agent_author(OTHER)), ("app", "ann".to_owned())];
        for ((name, author), revision) in authors.into_iter().zip(0..) {
            let LeaderRequest::Propose(proposal) = proposal_from(&author, put(name, "h:1", revision)) else {
                panic!()
            };
            state.apply(&proposal).unwrap();
        }
        state
    }

    #[test]
    fn unsealed_secret_never_enters_the_log() {
        let set = |text: Option<&str>| {
            authorized_author(
                proposal_from("ann", json!({ "secret": { "name": "db", "sealed": text } })),
                &state(),
            )
        };
        let policy = serde_json::from_value(json!({ "for": ["db:1"], "use": ["database"] })).unwrap();
        let header =
            warren_core::sealed_secret_format::format_header(&["0000"; 8].join("-"), &policy).unwrap();
        for text in ["hunter2", "warren-secret-1.key.hunter2", format!("{header}.hunter22").as_str()] {
            assert_eq!(set(Some(text)), Err("secret_not_sealed"), "{text}");
        }
        assert!(set(Some(&format!("{header}.{}", "A".repeat(80)))).is_ok());
        assert!(set(None).is_ok());
    }

    #[test]
    fn gateway_request_records_author_and_forwarder() {
        let mut state = state();
        let weight = || json!({ "weight": { "member": OTHER, "weight": 5 } });
        assert_eq!(
            authorized_author(proposal_from("ann", weight()), &state),
            Ok(("ann".to_owned(), Some(ME)))
        );
        assert_eq!(
            authorized_author(proposal_from("ann", put("app", "h:2", 9)), &state),
            Ok(("ann".to_owned(), Some(ME)))
        );
        state.level = FeatureLevel::OLDEST;
        assert_eq!(authorized_author(proposal_from("ann", weight()), &state), Ok(("ann".to_owned(), None)));
        for command in [
            json!({ "leave": { "member": OTHER } }),
            json!({ "level": { "level": 1 } }),
            json!({ "verdicts": { "changes": [] } }),
        ] {
            assert_eq!(authorized_author(proposal_from("ann", command), &state), Err("not_permitted"));
        }
        assert_eq!(
            authorized_author(proposal_from(&"a".repeat(MAX_AUTHOR_BYTES + 1), weight()), &state),
            Err("not_permitted")
        );
    }

    #[test]
    fn unsigned_request_cannot_claim_gateway_author() {
        let state = state();
        let sender = RequestOrigin { agent: ME, from_gateway: false };
        let remove = LeaderRequest::Remove { request: RequestId(1), author: "ann".to_owned(), member: OTHER };
        for leader_request in [proposal_from("ann", put("app", "h:2", 3)), remove] {
            assert_eq!(
                authorize_request(leader_request, sender, &state).map(drop),
                Err(ProposalRejection::NotPermitted(ME))
            );
        }
        assert!(
            authorize_request(proposal_from(&agent_author(ME), declare(ME, "db")), sender, &state).is_ok()
        );
    }

    #[test]
    fn agent_may_only_change_its_own_health_and_resources() {
        let state = state();
        let health_report = |member: AgentId, resource: Option<&str>| {
            let change = json!({ "member": member, "resource": resource, "verdict": "down", "detail": "" });
            json!({ "verdicts": { "changes": [change] } })
        };
        let table = [
            (health_report(ME, Some("db")), Ok(())),
            (health_report(OTHER, Some("db")), Err("not_permitted")),
            (health_report(ME, None), Err("not_permitted")),
            (declare(ME, "new"), Ok(())),
            (declare(OTHER, "new"), Err("not_permitted")),
            (put("new", "h:1", 3), Err("not_permitted")),
            (put("db", "h:2", 3), Err("not_permitted")),
            (put("web", "h:2", 3), Err("not_permitted")),
            (put("app", "h:2", 3), Err("not_permitted")),
            (json!({ "weight": { "member": ME, "weight": 5 } }), Err("not_permitted")),
            (json!({ "leave": { "member": ME } }), Err("not_permitted")),
        ];
        for (command, expected) in table {
            let description = format!("{command}");
            // The request names another agent as its author, which is ignored.
            let result = authorized_author(proposal_from(&agent_author(OTHER), command), &state);
            assert_eq!(result, expected.map(|()| (agent_author(ME), None)), "{description}");
        }
    }

    #[test]
    fn agent_cannot_fill_the_group_with_quick_start_resources() {
        let mut state = GroupState::default();
        let join = json!({ "join": { "member": ME, "name": "a", "peer_address": "a:1", "version": "1" } });
        let LeaderRequest::Propose(join) = proposal_from("", join) else { panic!() };
        state.apply(&join).unwrap();
        for number in 0..100 {
            let request = proposal_from(&agent_author(ME), declare(ME, &format!("db-{number}")));
            let sender = RequestOrigin { agent: ME, from_gateway: false };
            if let Ok(LeaderRequest::Propose(proposal)) = authorize_request(request, sender, &state) {
                state.apply(&proposal).unwrap();
            }
        }
        assert_eq!(state.config.resources.len(), MAX_ABANDONED_RESOURCES + 1);
    }

    #[test]
    fn agent_may_only_remove_itself() {
        let remove = |author: &str, member| LeaderRequest::Remove {
            request: RequestId(1),
            author: author.to_owned(),
            member,
        };
        let authorized = |leader_request| {
            authorized_author(leader_request, &GroupState::default()).map(|(author, _)| author)
        };
        assert_eq!(authorized(remove(&agent_author(ME), ME)), Ok(agent_author(ME)));
        assert_eq!(authorized(remove(&agent_author(ME), OTHER)), Err("not_permitted"));
        assert_eq!(authorized(remove("ann", OTHER)), Ok("ann".to_owned()));
    }
}
