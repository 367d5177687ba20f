use tonic::{Request, Response, Status};
use warren_core::id::Name;
use warren_identity::envelope;
use warren_store::GroupRecord;
use warren_wire::time;
use warren_wire::v1::{
    DeleteSecretRequest, DeleteSecretResponse, ListSecretsRequest, ListSecretsResponse, Secret, SecretInfo,
    SetSecret, SetSecretRequest, change_request::Command, secrets_server::Secrets,
};

use super::{Api, Services, auth::Actor, error::Problem, validate};

#[tonic::async_trait]
impl Secrets for Services {
    async fn set(&self, request: Request<SetSecretRequest>) -> Result<Response<Secret>, Status> {
        let work = |api: Api, actor: Actor, asked: SetSecretRequest| async move {
            let group = api.find_group(&asked.group).await?;
            if asked.sealed_value.is_empty() {
                return Err(Problem::field("sealed_value", "required"));
            }
            let name = api.set_secret(&group, &actor, &asked.name, asked.sealed_value).await?;
            let view = api.view(&group)?;
            let set = view.secrets.iter().find(|secret| secret.name == name.as_str());
            Ok(set.map(|set| shown(&group, set)).unwrap_or_default())
        };
        self.change(request, "secrets.set", work, |asked| format!("{}/{}", asked.group, asked.name)).await
    }

    async fn list(
        &self,
        request: Request<ListSecretsRequest>,
    ) -> Result<Response<ListSecretsResponse>, Status> {
        let api = self.api(&request)?;
        let group = api.find_group(&request.get_ref().group).await?;
        let view = api.seen(&group).await?;
        let gathered = api.gather(group.clone()).await?;
        Ok(Response::new(ListSecretsResponse {
            secrets: view.secrets.iter().map(|secret| shown(&group, secret)).collect(),
            group_id: group.id.to_string(),
            site_keys: gathered.site_keys(),
        }))
    }

    async fn delete(
        &self,
        request: Request<DeleteSecretRequest>,
    ) -> Result<Response<DeleteSecretResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: DeleteSecretRequest| async move {
            let group = api.find_group(&asked.group).await?;
            api.set_secret(&group, &actor, &asked.name, String::new()).await?;
            Ok(DeleteSecretResponse {})
        };
        self.change(request, "secrets.delete", work, |asked| format!("{}/{}", asked.group, asked.name)).await
    }
}

impl Api {
    /// Has the group keep the secret, or forget it without a text. Returns when it shows here.
    async fn set_secret(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &str,
        sealed: String,
    ) -> Result<Name, Problem> {
        let name: Name = validate::parse("name", name)?;
        if !sealed.is_empty() && envelope::sealed_for(&sealed).is_err() {
            return Err(Problem::field(
                "sealed_value",
                "must be encrypted with the public half of the group's site key",
            ));
        }
        let before = self.view(group).ok().and_then(|view| at(&view.secrets, &name));
        let set = SetSecret { name: name.to_string(), sealed };
        self.propose(group, actor, Command::Secret(set)).await?;
        self.until_seen(group.id, |view| at(&view.secrets, &name) != before).await;
        Ok(name)
    }
}

fn at(secrets: &[SecretInfo], name: &Name) -> Option<u64> {
    secrets.iter().find(|secret| secret.name == name.as_str()).map(|secret| secret.at_ms)
}

fn shown(group: &GroupRecord, secret: &SecretInfo) -> Secret {
    Secret {
        name: secret.name.clone(),
        group: group.name.to_string(),
        author: secret.author.clone(),
        update_time: time::from_millis(secret.at_ms),
        site_key_fingerprint: secret.sealed_for.clone(),
    }
}
