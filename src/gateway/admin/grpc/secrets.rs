//! The `Secrets` service: manages secrets that are encrypted for a site's key.

use std::sync::Arc;

use tonic::{Request, Response};
use warren_api::{
    convert::secret_policy_to_proto,
    time,
    v1::{
        AgentSiteKey, DeleteSecretRequest, DeleteSecretResponse, ListSecretsRequest,
        ListSecretsResponse, Secret, SetSecretRequest, secrets_server::Secrets,
    },
};
use warren_core::{
    group::signed_config::{Setting, SignedConfig, StoredSecret},
    id::Name,
    secret_policy::sealed_secret_format::SealedSecret,
};
use warren_identity::SitePublicKey;
use warren_problem::{Problem, RpcResult};
use warren_store::{GroupRecord, clock::now_ms};

use super::AdminServices;
use crate::{
    api::{
        ScopedApi,
        config_editor::{ConfigEditor, read_config},
        group_agent_status::load_overview,
    },
    validate,
};

impl Secrets for AdminServices {
    async fn set(&self, request: Request<SetSecretRequest>) -> RpcResult<Secret> {
        self.run_change(request, set_secret, |params| {
            format!("{}/{}", params.group, params.name)
        })
        .await
    }

    async fn list(&self, request: Request<ListSecretsRequest>) -> RpcResult<ListSecretsResponse> {
        let api = self.scoped_api(&request)?;
        let group = api.find_group(&request.get_ref().group).await?;
        let config = read_config(&api, &group).await?;
        let overview = load_overview(&api, group.clone()).await?;
        Ok(Response::new(ListSecretsResponse {
            secrets: config
                .secrets()
                .map(|(name, secret)| secret_to_proto(&group, name, secret))
                .collect(),
            group_id: group.id.to_string(),
            site_keys: overview.site_keys(),
        }))
    }

    async fn delete(
        &self,
        request: Request<DeleteSecretRequest>,
    ) -> RpcResult<DeleteSecretResponse> {
        self.run_change(request, delete_secret, |params| {
            format!("{}/{}", params.group, params.name)
        })
        .await
    }
}

async fn set_secret(api: ScopedApi, params: SetSecretRequest) -> Result<Secret, Problem> {
    let group = api.find_group(&params.group).await?;
    let name: Name = validate::parse_field("name", &params.name)?;

    if params.sealed_value.is_empty() {
        return Err(Problem::invalid_field("sealed_value", "required"));
    }
    let sealed = SealedSecret::parse(&params.sealed_value).map_err(|error| {
        let message = format!("must be encrypted with the site's public key: {error}");
        Problem::invalid_field("sealed_value", message)
    })?;

    let site_keys = load_overview(&api, group.clone()).await?.site_keys();
    check_site_key(sealed.fingerprint, &site_keys)?;
    reject_retired_value(&api, &group, &name, &params.sealed_value).await?;

    let secret = Arc::new(StoredSecret {
        text: params.sealed_value,
        author: api.user.label(),
        at_ms: now_ms(),
    });
    let changes = |_: &SignedConfig| Ok(vec![Setting::Secret(name.clone(), Some(secret.clone()))]);
    ConfigEditor::new(&api, &group).run(&changes).await?;
    Ok(secret_to_proto(&group, &name, &secret))
}

async fn delete_secret(
    api: ScopedApi,
    params: DeleteSecretRequest,
) -> Result<DeleteSecretResponse, Problem> {
    let group = api.find_group(&params.group).await?;
    let name: Name = validate::parse_field("name", &params.name)?;

    let deleted = Setting::Secret(name.clone(), None);
    let key = deleted.key();
    let changes = |config: &SignedConfig| {
        if config.setting(&key) == deleted && !config.is_in_conflict(&key) {
            let message = format!("secret `{name}` not found");
            return Err(Problem::failed_precondition("unknown_secret", message));
        }
        Ok(vec![deleted.clone()])
    };

    ConfigEditor::new(&api, &group).run(&changes).await?;
    Ok(DeleteSecretResponse {})
}

/// Rejects a value that was replaced or deleted before, which would bring back its policy.
async fn reject_retired_value(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    sealed: &str,
) -> Result<(), Problem> {
    let config = read_config(api, group).await?;
    let is_current = config
        .secrets()
        .any(|(known, secret)| known == name && secret.text == sealed);
    let revocations = api.store.checked_for_group(group)?.revocations();
    if is_current || !revocations.is_secret_retired(sealed).await? {
        return Ok(());
    }
    let message = "this value was replaced or deleted before; encrypt the secret again";
    Err(Problem::invalid_field("sealed_value", message))
}

/// Rejects a secret that no connected agent could decrypt, since it would replace one that works.
///
/// One agent with the key is enough: while a key is rotated, the agents have different keys.
fn check_site_key(fingerprint: &str, reported: &[AgentSiteKey]) -> Result<(), Problem> {
    let keys = reported
        .iter()
        .filter_map(|agent| agent.public_key.parse::<SitePublicKey>().ok());
    let fingerprints: Vec<_> = keys.map(|key| key.fingerprint()).collect();
    // Without any connected agent, the edit fails with a more useful error, unless the group is
    // new.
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

fn secret_to_proto(group: &GroupRecord, name: &Name, secret: &StoredSecret) -> Secret {
    let sealed = SealedSecret::parse(&secret.text).ok();
    Secret {
        name: name.to_string(),
        group: group.name.to_string(),
        author: secret.author.clone(),
        update_time: time::from_millis(secret.at_ms),
        site_key_fingerprint: sealed
            .as_ref()
            .map(|sealed| sealed.fingerprint.to_owned())
            .unwrap_or_default(),
        policy: sealed.map(|sealed| secret_policy_to_proto(&sealed.policy)),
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
            check_site_key(
                &new.public().fingerprint(),
                &keys.iter().map(report).collect::<Vec<_>>(),
            )
            .is_ok()
        };
        assert!(accepts(&[Some(&new)]) && accepts(&[Some(&old), None, Some(&new)]));
        assert!(!accepts(&[Some(&old)]) && !accepts(&[None]));
    }
}
