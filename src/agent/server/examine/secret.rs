//! The secrets that the agent's file names, each read as the agent would read it.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use warren_core::id::Name;

use super::{
    Sheet,
    check::{Check, Hop},
    verdict,
};
use crate::{config::AgentConfig, secrets::Place, vault_server::VaultServer};

/// A program may take three seconds, and a login at Vault comes on top.
const READ_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let (_live, live) = watch::channel(Arc::new(config.live.clone()));
    let server = VaultServer::new(live);
    for (name, secret) in &config.live.secrets {
        let place = &secret.source;
        let reading = async {
            match place {
                Place::Vault(place) => server.look(place).await,
                place => place.read().await.map(drop),
            }
        };
        let check = match place {
            Place::Env(variable) => {
                let why = format!("environment variable {variable} is only visible to the running agent");
                Check::skipped(Hop::Secret, why).of(name)
            }
            _ => match sheet.step(READ_WITHIN, reading).await {
                Ok(timed) => judge(name, place, timed.came).took(timed.took),
                Err(late) => verdict::late(Hop::Secret, late).of(name),
            },
        };
        sheet.note(check);
    }
    server.end().await;
}

fn judge(name: &Name, place: &Place, read: Result<(), String>) -> Check {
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
        let check = judge(&name, &place, Err("Vault is sealed".into()));
        assert_eq!((check.status, check.subject.as_deref()), (Status::Failed, Some("orders-db")));
        assert_eq!(check.message, "failed to read from Vault: Vault is sealed");
        assert_eq!(judge(&name, &place, Ok(())).status, Status::Ok);
    }
}
