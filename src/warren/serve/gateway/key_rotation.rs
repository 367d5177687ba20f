//! `warren gateway --rotate-ca` and the operator key flags.

use serde::Serialize;
use warren_gateway::{
    GatewayConfig,
    setup::{self, RotationCommand, RotationStage, RotationStatus},
    store::AgentRecord,
};

use super::super::flags::{CaRotationStep, KeyRotationArgs};
use crate::{
    output::{OutputFormat, TextPage, View, cells, print_stderr},
    views::DisplayTime,
};

/// Runs the key operation that the flags request. Returns `false` if they request none.
pub(super) async fn run_if_requested(
    args: &KeyRotationArgs,
    config: &GatewayConfig,
    format: OutputFormat,
) -> anyhow::Result<bool> {
    if let Some(step) = args.rotate_ca {
        let step = match step {
            CaRotationStep::Begin => RotationCommand::Begin,
            CaRotationStep::Status => RotationCommand::Status,
            CaRotationStep::Finish => RotationCommand::Finish { force: false },
            CaRotationStep::ForceFinish => RotationCommand::Finish { force: true },
        };
        let rotation = setup::rotate_ca(config, step).await?;
        if step == RotationCommand::Begin {
            print_stderr(
                "CA rotation started. `warren ca` now prints both CA certificates. Before you finish the rotation, distribute both certificates to users and to any new agents.",
            );
        }
        format.show(&CaRotationView::from(rotation))?;
    } else if let Some(path) = &args.add_operator_key {
        let key = setup::add_operator_key(config, path).await?;
        let message = format!("Added operator key {key}. Restart each gateway with the new key.");
        format.show_result(&OperatorKeyOutput { operator_key: &key }, message)?;
    } else if args.drop_other_operator_keys {
        let key = setup::drop_other_operator_keys(config).await?;
        let message = format!("Secrets are now encrypted only with operator key {key}.");
        format.show_result(&OperatorKeyOutput { operator_key: &key }, message)?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

#[derive(Debug, Serialize)]
struct OperatorKeyOutput<'a> {
    /// The key's fingerprint, which is not secret.
    operator_key: &'a str,
}

#[derive(Debug, Serialize)]
struct CaRotationView {
    stage: &'static str,
    /// What the operator should do next.
    next: &'static str,
    pending_agents: Vec<PendingAgentView>,
}

#[derive(Debug, Serialize)]
struct PendingAgentView {
    agent: String,
    name: String,
    group: String,
    certificate_expire_time: DisplayTime,
}

impl From<RotationStatus> for CaRotationView {
    fn from(
        RotationStatus {
            stage,
            pending_agents,
        }: RotationStatus,
    ) -> Self {
        let (stage, next) = match (stage, pending_agents.is_empty()) {
            (RotationStage::Idle, _) => ("idle", "none; no rotation is in progress"),
            (RotationStage::Distributing, _) => (
                "distributing",
                "wait until all agents have the new CA certificate; each agent receives it at its next certificate renewal",
            ),
            (RotationStage::Signing, false) => (
                "signing",
                "wait for all agents to get certificates from the new CA, then run `--rotate-ca finish`",
            ),
            (RotationStage::Signing, true) => {
                ("signing", "run `--rotate-ca finish` to remove the old CA")
            }
        };
        let to_view = |pending: AgentRecord| PendingAgentView {
            agent: pending.id.to_string(),
            name: pending.name.to_string(),
            group: pending.group.to_string(),
            certificate_expire_time: DisplayTime::from_seconds(pending.not_after_s),
        };
        Self {
            stage,
            next,
            pending_agents: pending_agents.into_iter().map(to_view).collect(),
        }
    }
}

impl View for CaRotationView {
    fn render(&self, page: &mut TextPage) {
        page.field("stage", self.stage);
        page.field("next step", self.next);
        if !self.pending_agents.is_empty() {
            let rows = self.pending_agents.iter().map(|pending| {
                let expires = pending.certificate_expire_time.relative();
                cells![pending.agent, pending.name, pending.group, expires]
            });
            page.table(
                &["PENDING AGENT", "NAME", "GROUP", "CERTIFICATE EXPIRES"],
                rows,
            );
        }
    }
}
