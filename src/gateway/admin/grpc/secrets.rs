//! The `Secrets` service: manages secrets that are encrypted for a site's key.

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{
        AgentSiteKey, DeleteSecretRequest, DeleteSecretResponse, ListSecretsRequest, ListSecretsResponse,
        Secret, SecretInfo, SetSecret, SetSecretRequest, change_request::Command, secrets_server::Secrets,
    },
};
use warren_core::{id::Name, sealed_secret_format::SealedSecret};
use warren_identity::SitePublicKey;
use warren_store::GroupRecord;

use super::{AdminServices, RpcResult};
use crate::{api::ScopedApi, auth::Actor, error::Problem, validate};

#[tonic::async_trait]
impl Secrets for AdminServices {
    async fn set(&self, request: Request<SetSecretRequest>) -> RpcResult<Secret> {
        let apply = |api: ScopedApi, actor: Actor, params: SetSecretRequest| async move {
            let group = api.find_group(&params.group).await?;
            let name: Name = validate::parse_field("name", &params.name)?;
            if params.sealed_value.is_empty() {
                return Err(Problem::invalid_field("sealed_value", "required"));
            }
            let sealed = SealedSecret::parse(&params.sealed_value).map_err(|error| {
                let message = format!("must be encrypted with the site's public key: {error}");
                Problem::invalid_field("sealed_value", message)
            })?;
            check_site_key(sealed.fingerprint, &api.load_overview(group.clone()).await?.site_keys())?;
            api.set_secret(&group, &actor, &name, params.sealed_value).await?;
            let view = api.cached_snapshot(&group)?;
            let info = view.secrets.iter().find(|secret| secret.name == name.as_str());
            Ok(info.map(|info| secret_to_proto(&group, info)).unwrap_or_default())
        };
        let subject = |params: &SetSecretRequest| format!("{}/{}", params.group, params.name);
        self.run_audited_change(request, "secrets.set", apply, subject).await
    }

    async fn list(&self, request: Request<ListSecretsRequest>) -> RpcResult<ListSecretsResponse> {
        let api = self.scoped_api(&request)?;
        let group = api.find_group(&request.get_ref().group).await?;
        let view = api.require_snapshot(&group).await?;
        let overview = api.load_overview(group.clone()).await?;
        Ok(Response::new(ListSecretsResponse {
            secrets: view.secrets.iter().map(|secret| secret_to_proto(&group, secret)).collect(),
            group_id: group.id.to_string(),
            site_keys: overview.site_keys(),
        }))
    }

    async fn delete(&self, request: Request<DeleteSecretRequest>) -> RpcResult<DeleteSecretResponse> {
        let apply = |api: ScopedApi, actor: Actor, params: DeleteSecretRequest| async move {
            let group = api.find_group(&params.group).await?;
            let name: Name = validate::parse_field("name", &params.name)?;
            api.set_secret(&group, &actor, &name, String::new()).await?;
            Ok(DeleteSecretResponse {})
        };
        let subject = |params: &DeleteSecretRequest| format!("{}/{}", params.group, params.name);
        self.run_audited_change(request, "secrets.delete", apply, subject).await
    }
}

impl ScopedApi {
    /// Stores an encrypted secret in the group, or deletes it if `sealed` is empty. Waits until this gateway
    /// has seen the change.
    async fn set_secret(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &Name,
        sealed: String,
    ) -> Result<(), Problem> {
        let before =
            self.cached_snapshot(group).ok().and_then(|view| secret_update_time(&view.secrets, name));
        let command = SetSecret { name: name.to_string(), sealed };
        self.propose(group, actor, Command::Secret(command)).await?;
        self.wait_for_snapshot(group.id, |view| secret_update_time(&view.secrets, name) != before).await;
        Ok(())
    }
}

/// Rejects a secret that no connected agent could decrypt, since it would replace one that works.
///
/// One agent with the key is enough: while a key is rotated, the agents have different keys.
fn check_site_key(fingerprint: &str, reported: &[AgentSiteKey]) -> Result<(), Problem> {
    let keys = reported.iter().filter_map(|agent| agent.public_key.parse::<SitePublicKey>().ok());
    let fingerprints: Vec<_> = keys.map(|key| key.fingerprint()).collect();
    // Without any connected agent, the proposal fails with a more useful error.
    if reported.is_empty() || fingerprints.iter().any(|loaded| loaded == fingerprint) {
        return Ok(());
    }
    let message = if fingerprints.is_empty() {
        "no connected agent has loaded a site key; set `site_key` in each agent's config file and reload the agents"
    } else {
        "encrypted for a site key that no connected agent has loaded; use the site's current key, or load the new \
         key on an agent first"
    };
    Err(Problem::invalid_field("sealed_value", message).with_reason("unknown_site_key"))
}

fn secret_update_time(secrets: &[SecretInfo], name: &Name) -> Option<u64> {
    secrets.iter().find(|secret| secret.name == name.as_str()).map(|secret| secret.at_ms)
}

fn secret_to_proto(group: &GroupRecord, secret: &SecretInfo) -> Secret {
    Secret {
        name: secret.name.clone(),
        group: group.name.to_string(),
        author: secret.author.clone(),
        update_time: time::from_millis(secret.at_ms),
        site_key_fingerprint: secret.sealed_for.clone(),
        policy: secret.policy.clone(),
    }
}

#[cfg(test)]
mod tests {
    use warren_identity::SiteKey;

    use super::*;

    #[test]
    fn secret_requires_key_of_one_connected_agent() {
        let [old, new] = ["a", "b"].map(|c| SiteKey::from_text(&c.repeat(32)).unwrap());
        let accepts = |keys: &[Option<&SiteKey>]| {
            let report = |key: &Option<&SiteKey>| AgentSiteKey {
                agent_name: "agent".to_owned(),
                public_key: key.map(|key| key.public().to_string()).unwrap_or_default(),
            };
            check_site_key(&new.public().fingerprint(), &keys.iter().map(report).collect::<Vec<_>>()).is_ok()
        };
        assert!(accepts(&[Some(&new)]) && accepts(&[Some(&old), None, Some(&new)]));
        assert!(!accepts(&[Some(&old)]) && !accepts(&[None]));
    }
}
