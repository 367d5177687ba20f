//! Output of `warren groups recover`.

use warren_api::v1;

use crate::output::{TableRow, TextPage, View, cells};

/// Explains what a recovery does.
pub fn explain_recovery(plan: &v1::RecoverGroupResponse) -> [String; 3] {
    let survivor = plan.agents.iter().find(|agent| agent.id == plan.survivor);
    let v1::RecoveryCandidate { name, revision, .. } = survivor.cloned().unwrap_or_default();
    let config = if plan.behind {
        format!(
            "It has config revision {revision} of {}. The gateway will install the rest.",
            plan.acknowledged_revision
        )
    } else {
        format!("It has config revision {revision}, with every change that was acknowledged.")
    };
    [
        format!(
            "Agent {name} ({}) will continue as the only voter of the group.",
            plan.survivor
        ),
        config,
        "Sessions are not interrupted. The other agents rejoin automatically when they can."
            .to_owned(),
    ]
}

impl View for v1::RecoverGroupResponse {
    fn render(&self, page: &mut TextPage) {
        page.lines(explain_recovery(self));
        page.rows(&self.agents);
    }
}

impl TableRow for v1::RecoveryCandidate {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "ROLE",
        "STATUS",
        "REVISION",
        "EPOCH",
        "TERM",
        "LAST INDEX",
    ];

    fn cells(&self) -> Vec<String> {
        let role = if self.voter { "voter" } else { "learner" };
        let status = if self.revoked {
            "revoked"
        } else if self.connected {
            "connected"
        } else {
            "unreachable"
        };

        let mut row = cells![self.id, self.name, role, status];
        if self.connected {
            row.extend(cells![
                self.revision,
                self.epoch,
                self.last_log_term,
                self.last_log_index
            ]);
        }
        row.resize(Self::COLUMNS.len(), String::new());
        row
    }
}
