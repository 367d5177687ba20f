//! Decides which agents may send this member `AppendEntries`, `InstallSnapshot` and `RequestVote` RPCs.
//!
//! Raft accepts these RPCs from servers outside its current configuration, because that configuration may be
//! stale (Raft thesis, section 4.1). Any enrolled agent could then take over the log, so a sender that is not
//! a known voter needs independent confirmation.

use warren_core::id::AgentId;

use crate::member::Member;

/// What this member knows about a sender of Raft RPCs that is not a voter in the local log.
#[derive(Debug, Clone, Copy, Default)]
struct Claimant {
    seated: bool,
    left: bool,
    /// This member's latest vote is for the sender.
    chosen: bool,
    /// This member is the leader or follows a live one, so its log is current.
    in_touch: bool,
    /// This member has no log yet, and is about to receive one.
    new: bool,
    /// Whether the gateway considers the sender a voter, if known.
    votes: Option<bool>,
    /// A known voter reports the sender as its leader.
    followed: bool,
}

impl Claimant {
    /// A member that was offline may not know the current voters. It then relies on the gateway or on a known
    /// voter, never on the sender's own claim.
    fn may_lead(self) -> bool {
        match self {
            Self { seated: false, left: true, .. } => false,
            Self { chosen: true, .. } => true,
            Self { in_touch: true, .. } => false,
            Self { new: true, votes, .. } => votes != Some(false),
            Self { votes, followed, .. } => votes == Some(true) || followed,
        }
    }
}

/// Returns whether `caller` may act as this member's leader or request its vote.
pub(crate) fn may_lead(member: &Member, caller: AgentId) -> bool {
    let roster = member.roster();
    if roster.voters.contains(&caller) {
        return true;
    }
    let claimant = Claimant {
        seated: roster.seats.contains_key(&caller),
        left: member.state().departed.contains(&caller),
        chosen: member.log.chosen() == Some(caller),
        in_touch: member.is_in_touch(),
        new: roster.seats.is_empty(),
        votes: member.trust.votes(caller),
        followed: member.watched.follow(caller, &roster.voters),
    };
    claimant.may_lead()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_no_vote_leads_only_by_the_word_of_others() {
        let away = Claimant::default();
        let table = [
            (away, false),
            (Claimant { seated: true, ..away }, false),
            (Claimant { votes: Some(true), ..away }, true),
            (Claimant { votes: Some(false), ..away }, false),
            (Claimant { followed: true, ..away }, true),
            (Claimant { followed: true, votes: Some(false), ..away }, true),
            (Claimant { followed: true, votes: Some(true), in_touch: true, ..away }, false),
            (Claimant { followed: true, votes: Some(true), left: true, ..away }, false),
            (Claimant { chosen: true, in_touch: true, ..away }, true),
            (Claimant { chosen: true, left: true, ..away }, false),
            (Claimant { chosen: true, left: true, seated: true, ..away }, true),
            (Claimant { new: true, ..away }, true),
            (Claimant { new: true, votes: Some(true), ..away }, true),
            (Claimant { new: true, votes: Some(false), ..away }, false),
        ];
        for (claimant, expected) in table {
            assert_eq!(claimant.may_lead(), expected, "{claimant:?}");
        }
    }
}
