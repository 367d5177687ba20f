//! Authorizes members' requests on the leader, and determines the author that the log records.
//!
//! On its own behalf (`agent agt-…`), a member may only report its probe results, declare its quick-start
//! resources and leave the group. Everything else must come from a gateway and carry the gateway's signature.
//! The log then records the author that the gateway named, and the member that forwarded the request.

use warren_core::{
    config::{RESOURCES_MAX, Resource, ResourceKind},
    id::{AgentId, Name},
    sealed_secret::SealedSecret,
    state::{Change, Command, GroupState, Level, Proposal, Refusal, Revision},
};

use crate::request::{Ask, Asker};

/// Prefix that marks an author as an agent.
const OWN: &str = "agent ";
/// Maximum length of an author, in bytes. Authors in signed requests are truncated to half of this.
const AUTHOR_MAX: usize = 256;
/// Maximum length of a health detail or a resource description from an agent, in bytes.
const DETAIL_MAX: usize = 1_024;
/// Maximum number of quick-start resources per agent.
const QUICK_STARTS_MAX: usize = 8;

/// Returns the author of requests that `member` makes on its own behalf.
pub(crate) fn sign(member: AgentId) -> String {
    format!("{OWN}{member}")
}

/// Returns whether the author is an agent.
pub(crate) fn is_own(author: &str) -> bool {
    author.starts_with(OWN)
}

/// Checks that the sender may make this request, and returns it with its verified author.
pub(crate) fn admit(ask: Ask, by: Asker, state: &GroupState) -> Result<Ask, Refusal> {
    let Asker { agent: from, for_gateway } = by;
    match ask {
        Ask::ReadIndex => Ok(ask),
        Ask::Remove { request, author, member } if is_own(&author) && member == from => {
            Ok(Ask::Remove { request, author: sign(from), member })
        }
        Ask::Propose(proposal) if is_own(&proposal.author) => {
            may_ask(&proposal.command, from, state)?;
            Ok(Ask::Propose(Proposal { author: sign(from), through: None, ..proposal }))
        }
        Ask::Remove { ref author, .. } if for_gateway && is_gateways(author) => Ok(ask),
        Ask::Propose(proposal)
            if for_gateway && is_gateways(&proposal.author) && gateways_ask(&proposal.command) =>
        {
            // Checked before the entry is appended: a refusal at apply time would leave it in every agent's
            // log.
            if let Command::Secret { sealed: Some(text), .. } = &proposal.command {
                SealedSecret::parse(text).map_err(|_| Refusal::SecretNotSealed)?;
            }
            let through = (state.level >= Level::THROUGH).then_some(from);
            Ok(Ask::Propose(Proposal { through, ..proposal }))
        }
        Ask::Remove { .. } | Ask::Propose(_) => Err(Refusal::NotPermitted(from)),
    }
}

fn is_gateways(author: &str) -> bool {
    !is_own(author) && author.len() <= AUTHOR_MAX
}

fn gateways_ask(command: &Command) -> bool {
    match command {
        Command::Config { .. }
        | Command::Intent { .. }
        | Command::Weight { .. }
        | Command::Tier { .. }
        | Command::Secret { .. } => true,
        // Only the leader itself issues these commands.
        Command::Join { .. } | Command::Leave { .. } | Command::Verdicts { .. } | Command::Level { .. } => {
            false
        }
    }
}

/// Checks that agent `from` may issue this command on its own behalf.
fn may_ask(command: &Command, from: AgentId, state: &GroupState) -> Result<(), Refusal> {
    let author = sign(from);
    let declared = |name: &Name| state.last_author(name) == Some(author.as_str());
    let permitted = match command {
        // An agent reports only its own probe results. Member health comes from the leader.
        Command::Verdicts { changes } => {
            let own = changes.iter().all(|change| {
                change.member == from && change.resource.is_some() && change.detail.len() <= DETAIL_MAX
            });
            own && changes.len() <= RESOURCES_MAX
        }
        Command::Config { expected, change: Change::PutResource { name, resource } } => {
            // The proposal must apply to the same revision that is checked here.
            current(*expected, state.revision)?;
            // A resource with a login would make every member send the site's password to a target of this
            // agent's choice.
            let ResourceKind::Tcp(target) = &resource.kind else {
                return Err(Refusal::NotPermitted(from));
            };
            match state.config.resources.get(name) {
                // An agent may change only the target, and only until someone else edits the resource.
                Some(known) => {
                    let moved =
                        known.kind.with_target(target.clone()).map(|kind| Resource { kind, ..known.clone() });
                    declared(name) && moved.as_ref() == Some(resource)
                }
                None => {
                    let declared = state.config.resources.keys().filter(|name| declared(name)).count();
                    declared < QUICK_STARTS_MAX && resource.description.len() <= DETAIL_MAX
                }
            }
        }
        Command::Config { .. }
        | Command::Intent { .. }
        | Command::Weight { .. }
        | Command::Tier { .. }
        | Command::Join { .. }
        | Command::Leave { .. }
        | Command::Level { .. }
        | Command::Secret { .. } => false,
    };
    if permitted { Ok(()) } else { Err(Refusal::NotPermitted(from)) }
}

fn current(expected: Option<Revision>, actual: Revision) -> Result<(), Refusal> {
    match expected {
        Some(expected) if expected == actual => Ok(()),
        _ => Err(Refusal::Stale { expected: expected.unwrap_or_default(), actual }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use warren_core::state::RequestId;

    use super::*;

    const ME: AgentId = AgentId::from_random(1);
    const OTHER: AgentId = AgentId::from_random(2);

    fn ask(author: &str, command: Value) -> Ask {
        let command = serde_json::from_value(command).unwrap();
        let (request, author) = (RequestId(rand::random()), author.to_owned());
        Ask::Propose(Proposal { request, author, through: Some(OTHER), at_ms: 0, command })
    }

    fn put(name: &str, target: &str, expected: u64) -> Value {
        let change = json!({ "put_resource": { "name": name, "resource": { "target": target } } });
        json!({ "config": { "expected": expected, "change": change } })
    }

    /// Returns the author and the forwarding member that the log would record, or the rejection reason.
    fn judge(ask: Ask, state: &GroupState) -> Result<(String, Option<AgentId>), &'static str> {
        match admit(ask, Asker { agent: ME, for_gateway: true }, state).map_err(|refusal| refusal.reason())? {
            Ask::Propose(proposal) => Ok((proposal.author, proposal.through)),
            Ask::Remove { author, .. } => Ok((author, None)),
            Ask::ReadIndex => panic!("unexpected read index request"),
        }
    }

    /// Returns a state in which this agent declared `db`, another agent `web`, and a user `app`.
    fn state() -> GroupState {
        let mut state = GroupState::default();
        state.level = Level::NEWEST;
        let authors = [("db", sign(ME)), ("web", sign(OTHER)), ("app", "ann".to_owned())];
        for ((name, author), revision) in authors.into_iter().zip(0..) {
            let Ask::Propose(proposal) = ask(&author, put(name, "h:1", revision)) else { panic!() };
            state.apply(&proposal).unwrap();
        }
        state
    }

    #[test]
    fn unsealed_secret_never_enters_the_log() {
        let set = |text: Option<&str>| {
            judge(ask("ann", json!({ "secret": { "name": "db", "sealed": text } })), &state())
        };
        let policy = serde_json::from_value(json!({ "for": ["db:1"], "use": ["database"] })).unwrap();
        let header = warren_core::sealed_secret::format_header(&["0000"; 8].join("-"), &policy).unwrap();
        for text in ["hunter2", "warren-secret-1.key.hunter2", format!("{header}.hunter22").as_str()] {
            assert_eq!(set(Some(text)), Err("secret_not_sealed"), "{text}");
        }
        assert!(set(Some(&format!("{header}.{}", "A".repeat(80)))).is_ok());
        assert!(set(None).is_ok());
    }

    #[test]
    fn what_a_gateway_asked_keeps_its_author_and_names_the_member() {
        let mut state = state();
        let weight = || json!({ "weight": { "member": OTHER, "weight": 5 } });
        assert_eq!(judge(ask("ann", weight()), &state), Ok(("ann".to_owned(), Some(ME))));
        assert_eq!(judge(ask("ann", put("app", "h:2", 9)), &state), Ok(("ann".to_owned(), Some(ME))));
        state.level = Level::OLDEST;
        assert_eq!(judge(ask("ann", weight()), &state), Ok(("ann".to_owned(), None)));
        for command in [
            json!({ "leave": { "member": OTHER } }),
            json!({ "level": { "level": 1 } }),
            json!({ "verdicts": { "changes": [] } }),
        ] {
            assert_eq!(judge(ask("ann", command), &state), Err("not_permitted"));
        }
        assert_eq!(judge(ask(&"a".repeat(AUTHOR_MAX + 1), weight()), &state), Err("not_permitted"));
    }

    #[test]
    fn nobody_is_believed_that_a_gateway_asked() {
        let state = state();
        let by = Asker { agent: ME, for_gateway: false };
        let remove = Ask::Remove { request: RequestId(1), author: "ann".to_owned(), member: OTHER };
        for ask in [ask("ann", put("app", "h:2", 3)), remove] {
            assert_eq!(admit(ask, by, &state).map(drop), Err(Refusal::NotPermitted(ME)));
        }
        assert!(admit(ask(&sign(ME), put("db", "h:2", 3)), by, &state).is_ok());
    }

    #[test]
    fn in_its_own_name_a_member_tells_of_itself_only() {
        let state = state();
        let verdict = |member: AgentId, resource: Option<&str>| {
            let change = json!({ "member": member, "resource": resource, "verdict": "down", "detail": "" });
            json!({ "verdicts": { "changes": [change] } })
        };
        let table = [
            (verdict(ME, Some("db")), Ok(())),
            (verdict(OTHER, Some("db")), Err("not_permitted")),
            (verdict(ME, None), Err("not_permitted")),
            (put("new", "h:1", 3), Ok(())),
            (put("db", "h:2", 3), Ok(())),
            (put("db", "h:2", 2), Err("revision_conflict")),
            (put("web", "h:2", 3), Err("not_permitted")),
            (put("app", "h:2", 3), Err("not_permitted")),
            (json!({ "weight": { "member": ME, "weight": 5 } }), Err("not_permitted")),
            (json!({ "leave": { "member": ME } }), Err("not_permitted")),
        ];
        for (command, expected) in table {
            let told = format!("{command}");
            // The request names another agent as its author, which is ignored.
            let judged = judge(ask(&sign(OTHER), command), &state);
            assert_eq!(judged, expected.map(|()| (sign(ME), None)), "{told}");
        }
    }

    #[test]
    fn a_member_takes_out_nobody_but_itself() {
        let remove =
            |author: &str, member| Ask::Remove { request: RequestId(1), author: author.to_owned(), member };
        let judge = |ask| judge(ask, &GroupState::default()).map(|(author, _)| author);
        assert_eq!(judge(remove(&sign(ME), ME)), Ok(sign(ME)));
        assert_eq!(judge(remove(&sign(ME), OTHER)), Err("not_permitted"));
        assert_eq!(judge(remove("ann", OTHER)), Ok("ann".to_owned()));
    }
}
