//! Decides which agents may send this member `AppendEntries`, `InstallSnapshot` and `RequestVote`
//! RPCs.
//!
//! Raft accepts these RPCs from servers outside its current configuration, because that
//! configuration may be stale (Raft thesis, section 4.1). Any enrolled agent could then take over
//! the log, so a sender that is not a known voter needs independent confirmation.

use warren_core::id::AgentId;

use crate::local_member_state::LocalMember;

/// What this member knows about a peer that sends Raft RPCs although the local log does not list it
/// as a voter.
#[derive(Debug, Clone, Copy, Default)]
struct UnknownSender {
    is_member: bool,
    is_removed: bool,
    /// This member's latest vote is for the sender.
    has_our_vote: bool,
    /// This member is the leader or follows a live one, so its log is current.
    log_is_current: bool,
    /// This member has no log yet, and is about to receive one.
    log_is_empty: bool,
    /// Whether the gateway considers the sender a voter, if known.
    voter_per_gateway: Option<bool>,
    /// A known voter reports the sender as its leader.
    followed_by_voter: bool,
}

impl UnknownSender {
    /// Returns whether to accept Raft RPCs from this sender. A member that was offline may not know
    /// the current voters. It then relies on the gateway or on a known voter, never on the sender's
    /// own claim.
    fn may_act_as_leader(self) -> bool {
        match self {
            Self {
                is_member: false,
                is_removed: true,
                ..
            } => false,
            Self {
                has_our_vote: true, ..
            } => true,
            Self {
                log_is_current: true,
                ..
            } => false,
            Self {
                log_is_empty: true,
                voter_per_gateway,
                ..
            } => voter_per_gateway != Some(false),
            Self {
                voter_per_gateway,
                followed_by_voter,
                ..
            } => voter_per_gateway == Some(true) || followed_by_voter,
        }
    }
}

/// Returns whether `caller` may act as this member's leader or request its vote.
pub(crate) fn may_act_as_leader(member: &LocalMember, caller: AgentId) -> bool {
    let membership = member.membership();
    if membership.voters.contains(&caller) {
        return true;
    }

    let sender = UnknownSender {
        is_member: membership.nodes.contains_key(&caller),
        is_removed: member.state().departed.contains(&caller),
        has_our_vote: member.log.voted_for() == Some(caller),
        log_is_current: member.has_live_leader(),
        log_is_empty: membership.nodes.is_empty(),
        voter_per_gateway: member.trust.is_voter_per_gateway(caller),
        followed_by_voter: member
            .peers
            .is_followed_by_voter(caller, &membership.voters),
    };
    sender.may_act_as_leader()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_voter_may_lead_only_with_confirmation() {
        let unknown = UnknownSender::default();
        let table = [
            (unknown, false),
            (
                UnknownSender {
                    is_member: true,
                    ..unknown
                },
                false,
            ),
            (
                UnknownSender {
                    voter_per_gateway: Some(true),
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    voter_per_gateway: Some(false),
                    ..unknown
                },
                false,
            ),
            (
                UnknownSender {
                    followed_by_voter: true,
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    followed_by_voter: true,
                    voter_per_gateway: Some(false),
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    followed_by_voter: true,
                    voter_per_gateway: Some(true),
                    log_is_current: true,
                    ..unknown
                },
                false,
            ),
            (
                UnknownSender {
                    followed_by_voter: true,
                    voter_per_gateway: Some(true),
                    is_removed: true,
                    ..unknown
                },
                false,
            ),
            (
                UnknownSender {
                    has_our_vote: true,
                    log_is_current: true,
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    has_our_vote: true,
                    is_removed: true,
                    ..unknown
                },
                false,
            ),
            (
                UnknownSender {
                    has_our_vote: true,
                    is_removed: true,
                    is_member: true,
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    log_is_empty: true,
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    log_is_empty: true,
                    voter_per_gateway: Some(true),
                    ..unknown
                },
                true,
            ),
            (
                UnknownSender {
                    log_is_empty: true,
                    voter_per_gateway: Some(false),
                    ..unknown
                },
                false,
            ),
        ];
        for (sender, expected) in table {
            assert_eq!(sender.may_act_as_leader(), expected, "{sender:?}");
        }
    }
}
