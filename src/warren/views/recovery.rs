//! Output of `warren recover`.

use serde::Serialize;
use warren_agent::StoppedAgent;
use warren_core::id::AgentId;

use crate::output::{TableRow, TextPage, View, cells};

/// The plan or result of a quorum recovery. Scripts depend on these field names.
#[derive(Debug, Serialize)]
pub(crate) struct RecoveryView {
    pub(crate) recovered: bool,
    group: String,
    group_id: String,
    /// The ID of the agent that becomes the only voter.
    survivor: String,
    epoch: u64,
    pub(crate) next_epoch: u64,
    revision: u64,
    term: u64,
    last_log: u64,
    committed: u64,
    members: Vec<RecoveryMemberView>,
}

#[derive(Debug, Serialize)]
struct RecoveryMemberView {
    id: String,
    name: String,
    address: String,
    voter: bool,
    reachable: bool,
    /// Whether the agent's Raft log is kept.
    retained: bool,
}

impl RecoveryView {
    pub(crate) fn new(agent: &StoppedAgent, reachable: &[AgentId]) -> Self {
        let recovery = agent.recovery_plan();
        let members = recovery.members.iter().map(|member| RecoveryMemberView {
            id: member.agent.to_string(),
            name: member.name.clone(),
            address: member.address.clone(),
            voter: member.voter,
            reachable: reachable.contains(&member.agent),
            retained: member.agent == recovery.me,
        });
        Self {
            recovered: false,
            group: agent.group_name().to_owned(),
            group_id: recovery.group.to_string(),
            survivor: recovery.me.to_string(),
            epoch: recovery.epoch,
            next_epoch: recovery.next_epoch,
            revision: recovery.revision,
            term: recovery.term,
            last_log: recovery.last_log,
            committed: recovery.committed,
            members: members.collect(),
        }
    }

    /// Returns the warning that is printed before the confirmation prompt.
    pub(crate) fn warning(&self) -> Vec<String> {
        let uncommitted = self.last_log.saturating_sub(self.committed);
        let mut lines = vec![
            format!(
                "Agent {} will become the only voter of group {} (epoch {}):",
                self.survivor, self.group, self.next_epoch
            ),
            format!(
                "  Its Raft log will be retained through index {} (term {}, config revision {}).",
                self.last_log, self.term, self.revision
            ),
            "  Any changes that were not replicated to this agent will be lost.".to_owned(),
        ];
        if uncommitted > 0 {
            lines.push(format!(
                "  Pending log entries that recovery will commit: {uncommitted}"
            ));
        }
        for member in self.members.iter().filter(|member| !member.retained) {
            let id = &member.id;
            let name = &member.name;
            let address = &member.address;
            let reachable_note = if member.reachable {
                " is STILL REACHABLE and"
            } else {
                ""
            };
            lines.push(format!(
                "  Agent {name} ({id}) at {address}{reachable_note} will lose its vote. When it returns, it discards its Raft log and rejoins."
            ));
        }
        lines
    }
}

impl View for RecoveryView {
    fn render(&self, page: &mut TextPage) {
        page.field("group", format_args!("{} ({})", self.group, self.group_id));
        page.field("surviving agent", &self.survivor);
        page.field(
            "epoch",
            format_args!("{} ({} after recovery)", self.epoch, self.next_epoch),
        );
        page.field("config revision", self.revision);
        page.field(
            "Raft log",
            format_args!(
                "last index {}, term {}, commit index {}",
                self.last_log, self.term, self.committed
            ),
        );
        page.rows(&self.members);
    }
}

impl TableRow for RecoveryMemberView {
    const COLUMNS: &'static [&'static str] =
        &["ID", "NAME", "ADDRESS", "VOTER", "REACHABLE", "RETAINED"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.address,
            yes_or_no(self.voter),
            yes_or_no(self.reachable),
            yes_or_no(self.retained)
        ]
    }
}

const fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}
