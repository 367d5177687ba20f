//! `warren gateway --rotate-ca`, `--rotate-keys` and the operator key flags.

use std::path::{Path, PathBuf};

use serde::Serialize;
use warren_gateway::{
    GatewayConfig,
    setup::{self, RotationCommand, RotationStage, RotationStatus},
    store::{AgentRecord, IssuedCredentialKind},
};
use warren_terminal::{
    output::{OutputFormat, TextPage, View, cells, print, print_stderr},
    timestamp::DisplayTime,
};

use super::super::flags::{CaRotationStep, KeyRotationArgs};

/// A maintenance operation on the gateway's CA or keys.
#[derive(Debug, Clone, Copy)]
pub(super) enum KeyOperation<'a> {
    RotateCa(CaRotationStep),
    AddOperatorKey(&'a Path),
    DropOtherOperatorKeys,
    RotateKeys { path: &'a Path, revoke_tokens: bool },
    PrintCallerCa,
}

impl<'a> KeyOperation<'a> {
    /// Returns the operation that the flags request, if any.
    pub(super) fn from_args(args: &'a KeyRotationArgs) -> Option<Self> {
        if let Some(step) = args.rotate_ca {
            Some(Self::RotateCa(step))
        } else if let Some(path) = &args.add_operator_key {
            Some(Self::AddOperatorKey(path))
        } else if args.drop_other_operator_keys {
            Some(Self::DropOtherOperatorKeys)
        } else if let Some(path) = &args.rotate_keys {
            Some(Self::RotateKeys {
                path,
                revoke_tokens: args.revoke_tokens,
            })
        } else if args.caller_ca {
            Some(Self::PrintCallerCa)
        } else {
            None
        }
    }

    pub(super) async fn run(
        self,
        config: &GatewayConfig,
        format: OutputFormat,
    ) -> anyhow::Result<()> {
        match self {
            Self::RotateCa(step) => rotate_ca(config, step, format).await,
            Self::AddOperatorKey(path) => {
                let key = setup::add_operator_key(config, path).await?;
                let message =
                    format!("Added operator key {key}. Restart each gateway with the new key.");
                format.show_result(&OperatorKeyOutput { operator_key: &key }, message)
            }
            Self::DropOtherOperatorKeys => {
                let key = setup::drop_other_operator_keys(config).await?;
                let message = format!("Secrets are now encrypted only with operator key {key}.");
                format.show_result(&OperatorKeyOutput { operator_key: &key }, message)
            }
            Self::RotateKeys {
                path,
                revoke_tokens,
            } => rotate_keys(config, path, revoke_tokens, format).await,
            Self::PrintCallerCa => print(&setup::caller_ca(config).await?),
        }
    }
}

async fn rotate_ca(
    config: &GatewayConfig,
    step: CaRotationStep,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let command = match step {
        CaRotationStep::Begin => RotationCommand::Begin,
        CaRotationStep::Status => RotationCommand::Status,
        CaRotationStep::Finish => RotationCommand::Finish { force: false },
        CaRotationStep::ForceFinish => RotationCommand::Finish { force: true },
    };
    let rotation = setup::rotate_ca(config, command).await?;

    if command == RotationCommand::Begin {
        print_stderr(
            "CA rotation started. `warren ca` now prints both CA certificates. Before you finish the rotation, distribute both certificates to users and to any new agents.",
        );
    }
    format.show(&CaRotationView::from(rotation))
}

/// Replaces the CA and the key ring. `path` is the file with the new operator key.
async fn rotate_keys(
    config: &GatewayConfig,
    path: &Path,
    revoke_tokens: bool,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let rotated = Box::pin(setup::rotate_keys(config, path, revoke_tokens)).await?;

    let reissue = rotated
        .credentials
        .into_iter()
        .map(|credential| CredentialView {
            kind: credential.kind.to_string(),
            id: credential.id,
            name: credential.name,
            reason: reissue_reason(credential.kind, revoke_tokens),
        });
    format.show(&RotatedKeysView {
        version: rotated.version,
        admin_token: rotated.admin_token,
        reissue: reissue.collect(),
    })?;

    print_stderr(format!(
        "Replaced the CA and the key ring. Start each gateway with the operator key in {}, give clients the new ca.pem, and take a new backup.",
        path.display()
    ));
    if rotated.reuses_operator_key {
        print_stderr(
            "warning: that operator key is not new; if it existed during the breach, run this again with another file",
        );
    }
    Ok(())
}

fn reissue_reason(kind: IssuedCredentialKind, are_tokens_revoked: bool) -> &'static str {
    use IssuedCredentialKind::{Caller, RegistrationToken, User, Webhook};

    match kind {
        Webhook => "its URL and signing secret were in the store",
        User if !are_tokens_revoked => "only if a gateway host was compromised",
        Caller if !are_tokens_revoked => {
            "its S3 keys have changed; its token only if a gateway host was compromised"
        }
        User | Caller | RegistrationToken => "it no longer works",
    }
}

#[derive(Debug, Serialize)]
struct RotatedKeysView {
    version: usize,
    admin_token: Option<PathBuf>,
    reissue: Vec<CredentialView>,
}

#[derive(Debug, Serialize)]
struct CredentialView {
    kind: String,
    id: String,
    name: String,
    reason: &'static str,
}

impl View for RotatedKeysView {
    fn render(&self, page: &mut TextPage) {
        page.field("key version", self.version);
        if let Some(path) = &self.admin_token {
            page.field("new admin token", path.display());
        }
        let rows = self
            .reissue
            .iter()
            .map(|it| cells![it.kind, it.id, it.name, it.reason]);
        page.table(&["REISSUE", "ID", "NAME", "REASON"], rows);
    }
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

        let pending_agents = pending_agents
            .into_iter()
            .map(|pending: AgentRecord| PendingAgentView {
                agent: pending.id.to_string(),
                name: pending.name.to_string(),
                group: pending.group.to_string(),
                certificate_expire_time: DisplayTime::from_seconds(pending.not_after_s),
            })
            .collect();
        Self {
            stage,
            next,
            pending_agents,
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
