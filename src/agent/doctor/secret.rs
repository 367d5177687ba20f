//! Checks that each secret in the config file can be read from its source.

use warren_agent_config::AgentConfig;
use warren_core::id::Name;
use warren_secrets::{SecretSource, SourceError, VaultClient};

use super::{
    CheckRunner,
    check_result::{CheckKind, CheckResult},
    evaluate,
};

pub(super) async fn check_secrets(config: &AgentConfig, runner: &mut CheckRunner<'_>) {
    let secrets = config.reloadable.secrets.clone();
    let vault_client = VaultClient::new(move || secrets.clone());

    for (name, secret) in &config.reloadable.secrets.local {
        let source = &secret.source;
        let check = match source {
            SecretSource::Env(variable) => {
                let reason =
                    format!("environment variable {variable} is only visible to the running agent");
                CheckKind::Secret.skipped(reason).with_subject(name)
            }
            _ => match runner
                .run_step(runner.timeouts.step, vault_client.check_readable(source))
                .await
            {
                Ok(timed) => evaluate_read(name, source, timed.result).with_duration(timed.elapsed),
                Err(timed_out) => {
                    evaluate::timed_out_result(CheckKind::Secret, timed_out).with_subject(name)
                }
            },
        };
        runner.record(check);
    }

    vault_client.shutdown().await;
}

fn evaluate_read(
    name: &Name,
    source: &SecretSource,
    result: Result<(), SourceError>,
) -> CheckResult {
    let from = source.description();
    let check = match result {
        Ok(()) => CheckKind::Secret.passed(format!("readable from {from}")),
        Err(reason) => {
            let hint = "logins that use this secret will fail; fix the secret's source or its definition in the agent's config file";
            CheckKind::Secret.failed(format!("failed to read from {from}: {reason}"), hint)
        }
    };
    check.with_subject(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CheckStatus;

    #[test]
    fn unreadable_secret_fails_with_its_name() {
        let name = "orders-db".parse().unwrap();
        let source = "vault:kv/data/orders#password".parse().unwrap();
        let check = evaluate_read(
            &name,
            &source,
            Err(SourceError::VaultRequest("Vault is sealed".into())),
        );
        assert_eq!(
            (check.status, check.subject.as_deref()),
            (CheckStatus::Failed, Some("orders-db"))
        );
        assert_eq!(check.message, "failed to read from Vault: Vault is sealed");
        assert_eq!(
            evaluate_read(&name, &source, Ok(())).status,
            CheckStatus::Ok
        );
    }
}
