//! A model of the group's replicated log.
//!
//! This does not simulate Raft, only its guarantees: there is one log, an entry is in it once a
//! leader in touch with a majority has accepted it, and members apply the entries in order, some
//! time later. The entries and their effects are core's own code.

use std::sync::Arc;

use warren_core::group::state::{GroupCommand, GroupState, Proposal, ProposalResult, RequestId};

use super::queue::Ms;

/// How long a group without a leader needs to elect one.
const ELECTION_DURATION: Ms = 900;

#[derive(Debug, Default)]
pub(crate) struct ReplicatedLog {
    pub(crate) log: Vec<Proposal>,
    pub(crate) leader: Option<usize>,
    pub(crate) term: u64,
    leaderless_since: Option<Ms>,
    /// The leader's state after each entry, for members that apply it later.
    states: Vec<Arc<GroupState>>,
}

impl ReplicatedLog {
    /// Keeps a leader with a majority, or elects one after a while. `can_lead` are members with a
    /// majority.
    pub(crate) fn elect(&mut self, can_lead: &[usize], now: Ms) -> bool {
        if self.leader.is_some_and(|leader| can_lead.contains(&leader)) {
            return false;
        }
        self.leader = None;
        let since = *self.leaderless_since.get_or_insert(now);
        let Some(next) = can_lead
            .first()
            .filter(|_| now >= since + ELECTION_DURATION)
        else {
            return false;
        };
        self.leader = Some(*next);
        self.leaderless_since = None;
        self.term += 1;
        true
    }

    /// The leader accepts a proposal, and answers.
    pub(crate) fn append(
        &mut self,
        request: u128,
        at_ms: u64,
        command: GroupCommand,
    ) -> ProposalResult {
        let proposal = Proposal {
            request: RequestId(request),
            at_ms,
            command,
        };
        let mut state = self.latest_state().as_ref().clone();
        let answer = state.apply(&proposal);
        self.log.push(proposal);
        self.states.push(Arc::new(state));
        answer
    }

    /// The group's state after the whole log.
    pub(crate) fn latest_state(&self) -> Arc<GroupState> {
        self.states.last().cloned().unwrap_or_default()
    }

    /// The group's state after `applied` entries.
    pub(crate) fn state_at(&self, applied: usize) -> Arc<GroupState> {
        applied
            .checked_sub(1)
            .map(|last| self.states[last].clone())
            .unwrap_or_default()
    }
}
