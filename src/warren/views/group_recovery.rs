//! Output of `warren groups recover`.

use serde::Serialize;
use warren_api::v1;

use crate::output::{TextPage, View};

/// The plan or result of an online recovery. Scripts depend on these field names.
#[derive(Debug, Serialize)]
pub(crate) struct GroupRecoveryView {
    recovered: bool,
    group: String,
    /// The ID of the agent that continues as the only voter.
    pub(crate) survivor: String,
    behind: bool,
    acknowledged_revision: u64,
    epoch: u64,
    agents: Vec<RecoveryCandidateView>,
}

#[derive(Debug, Serialize)]
struct RecoveryCandidateView {
    id: String,
    name: String,
    voter: bool,
    revoked: bool,
    connected: bool,
    revision: Option<u64>,
    epoch: Option<u64>,
    last_log_term: Option<u64>,
    last_log_index: Option<u64>,
}

impl GroupRecoveryView {
    pub(crate) fn new(group: &str, response: v1::RecoverGroupResponse) -> Self {
        let agents = response
            .agents
            .into_iter()
            .map(|agent| RecoveryCandidateView {
                voter: agent.voter,
                revoked: agent.revoked,
                connected: agent.connected,
                revision: agent.connected.then_some(agent.revision),
                epoch: agent.connected.then_some(agent.epoch),
                last_log_term: agent.connected.then_some(agent.last_log_term),
                last_log_index: agent.connected.then_some(agent.last_log_index),
                id: agent.id,
                name: agent.name,
            });
        Self {
            recovered: response.recovered,
            group: group.to_owned(),
            survivor: response.survivor,
            behind: response.behind,
            acknowledged_revision: response.acknowledged_revision,
            epoch: response.epoch,
            agents: agents.collect(),
        }
    }

    /// Explains what the recovery does.
    pub(crate) fn explanation(&self) -> Vec<String> {
        let survivor = self.agents.iter().find(|agent| agent.id == self.survivor);
        let name = survivor.map_or("", |agent| agent.name.as_str());
        let revision = survivor
            .and_then(|agent| agent.revision)
            .unwrap_or_default();
        let config = match self.behind {
            true => format!(
                "It has config revision {revision} of {}. The gateway will install the rest.",
                self.acknowledged_revision
            ),
            false => format!(
                "It has config revision {revision}, with every change that was acknowledged."
            ),
        };
        vec![
            format!(
                "Agent {name} ({}) will continue as the only voter of group {}.",
                self.survivor, self.group
            ),
            config,
            "Sessions are not interrupted. The other agents rejoin automatically when they can."
                .to_owned(),
        ]
    }
}

impl View for GroupRecoveryView {
    fn render(&self, page: &mut TextPage) {
        page.lines(self.explanation());
        let number =
            |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let rows = self.agents.iter().map(|agent| {
            let status = match (agent.revoked, agent.connected) {
                (true, _) => "revoked",
                (false, true) => "connected",
                (false, false) => "unreachable",
            };
            let role = if agent.voter { "voter" } else { "learner" };
            let mut cells = vec![
                agent.id.clone(),
                agent.name.clone(),
                role.to_owned(),
                status.to_owned(),
            ];
            cells.extend(
                [
                    agent.revision,
                    agent.epoch,
                    agent.last_log_term,
                    agent.last_log_index,
                ]
                .map(number),
            );
            cells
        });
        page.table(
            &[
                "ID",
                "NAME",
                "ROLE",
                "STATUS",
                "REVISION",
                "EPOCH",
                "TERM",
                "LAST INDEX",
            ],
            rows,
        );
    }
}
