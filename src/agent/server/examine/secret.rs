//! Checks that each secret in the config file can be read from its source.

use std::time::Duration;

use warren_core::id::Name;
use warren_secrets::{Place, SourceError, VaultServer};

use super::{
    Sheet,
    check::{Check, Hop},
    verdict,
};
use crate::config::AgentConfig;

/// Timeout for one secret: up to 3 s for a command, plus a Vault login.
const READ_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let secrets = config.live.secrets.clone();
    let server = VaultServer::new(move || secrets.clone());
    for (name, secret) in &config.live.secrets.local {
        let place = &secret.source;
        let check = match place {
            Place::Env(variable) => {
                let why = format!("environment variable {variable} is only visible to the running agent");
                Check::skipped(Hop::Secret, why).of(name)
            }
            _ => match sheet.step(READ_WITHIN, server.check_readable(place)).await {
                Ok(timed) => judge(name, place, timed.came).took(timed.took),
                Err(late) => verdict::late(Hop::Secret, late).of(name),
            },
        };
        sheet.note(check);
    }
    server.end().await;
}

fn judge(name: &Name, place: &Place, read: Result<(), SourceError>) -> Check {
    let from = place.kind();
    let check = match read {
        Ok(()) => Check::ok(Hop::Secret, format!("readable from {from}")),
        Err(why) => {
            let advice = "logins that use this secret will fail; fix the secret's source or its definition in the agent's config file";
            Check::failed(Hop::Secret, format!("failed to read from {from}: {why}"), advice)
        }
    };
    check.of(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::examine::Status;

    #[test]
    fn a_secret_that_cannot_be_read_fails_by_its_name() {
        let (name, place) = ("orders-db".parse().unwrap(), "vault:kv/data/orders#password".parse().unwrap());
        let check = judge(&name, &place, Err(SourceError::VaultRequest("Vault is sealed".into())));
        assert_eq!((check.status, check.subject.as_deref()), (Status::Failed, Some("orders-db")));
        assert_eq!(check.message, "failed to read from Vault: Vault is sealed");
        assert_eq!(judge(&name, &place, Ok(())).status, Status::Ok);
    }
}
