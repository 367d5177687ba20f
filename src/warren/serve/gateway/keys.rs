//! `warren gateway --rotate-ca` and the operator key flags.

use serde::Serialize;
use warren_gateway::{
    GatewayConfig,
    setup::{self, Behind, Rotation, Stage, Step},
};

use super::super::flags::{CaStep, KeyArgs};
use crate::{
    output::{Format, Page, View, talk},
    views::Moment,
};

/// Runs the key operation that the flags request. Returns `false` if they request none.
pub(super) async fn change(args: &KeyArgs, config: &GatewayConfig, format: Format) -> anyhow::Result<bool> {
    if let Some(step) = args.rotate_ca {
        let step = match step {
            CaStep::Begin => Step::Begin,
            CaStep::Status => Step::Status,
            CaStep::Finish => Step::Finish { force: false },
            CaStep::ForceFinish => Step::Finish { force: true },
        };
        let rotation = setup::rotate_ca(config, step).await?;
        if step == Step::Begin {
            talk(
                "CA rotation started. `warren ca` now prints both CA certificates. Before you finish the rotation, distribute both certificates to users and to any new agents.",
            );
        }
        format.show(&Shown::from(rotation))?;
    } else if let Some(path) = &args.add_operator_key {
        let key = setup::add_operator_key(config, path).await?;
        let told = format!("Added operator key {key}. Restart each gateway with the new key.");
        format.done(&Key { operator_key: &key }, told)?;
    } else if args.drop_other_operator_keys {
        let key = setup::drop_other_operator_keys(config).await?;
        format.done(
            &Key { operator_key: &key },
            format!("Secrets are now encrypted only with operator key {key}."),
        )?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

#[derive(Debug, Serialize)]
struct Key<'a> {
    /// The key's fingerprint, which is not secret.
    operator_key: &'a str,
}

#[derive(Debug, Serialize)]
struct Shown {
    stage: &'static str,
    /// What the operator should do next.
    next: &'static str,
    pending_agents: Vec<ShownBehind>,
}

#[derive(Debug, Serialize)]
struct ShownBehind {
    agent: String,
    name: String,
    group: String,
    certificate_expires: Moment,
}

impl From<Rotation> for Shown {
    fn from(Rotation { stage, behind }: Rotation) -> Self {
        let (stage, next) = match (stage, behind.is_empty()) {
            (Stage::Settled, _) => ("idle", "none; no rotation is in progress"),
            (Stage::Spreading, _) => (
                "distributing",
                "wait until all agents have the new CA certificate; each agent receives it at its next certificate renewal",
            ),
            (Stage::Signing, false) => (
                "signing",
                "wait for all agents to get certificates from the new CA, then run `--rotate-ca finish`",
            ),
            (Stage::Signing, true) => ("signing", "run `--rotate-ca finish` to remove the old CA"),
        };
        let shown = |behind: Behind| ShownBehind {
            agent: behind.agent.to_string(),
            name: behind.name.to_string(),
            group: behind.group.to_string(),
            certificate_expires: Moment::from_seconds(behind.certificate_expires_s),
        };
        Self { stage, next, pending_agents: behind.into_iter().map(shown).collect() }
    }
}

impl View for Shown {
    fn page(&self, page: &mut Page) {
        page.field("stage", self.stage);
        page.field("next step", self.next);
        if !self.pending_agents.is_empty() {
            let rows = self.pending_agents.iter().map(|behind| {
                let ends = behind.certificate_expires.ago();
                vec![behind.agent.clone(), behind.name.clone(), behind.group.clone(), ends]
            });
            page.table(&["PENDING AGENT", "NAME", "GROUP", "CERTIFICATE EXPIRES"], rows);
        }
    }
}
