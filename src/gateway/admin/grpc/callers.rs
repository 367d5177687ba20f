//! The `Callers` service: manages callers, their tokens and their grants.

use std::{net::SocketAddr, time::Duration};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rand::Rng;
use tonic::{Code, Request, Response};
use warren_api::{
    convert, time,
    v1::{
        Auth, Caller, CallerToken, CreateCallerRequest, DeleteCallerRequest, DeleteCallerResponse, Endpoint,
        GetCallerRequest, ListCallersRequest, ListCallersResponse, RotateCallerRequest, UpdateCallerRequest,
        callers_server::Callers,
    },
};
use warren_core::{
    config::{LoginTarget, Protocol, Resource, ResourceType, SourceAcl},
    config_reader::format_duration,
    id::{CallerId, Name},
};
use warren_identity::bearer_secret;
use warren_protocols::postgres::{SCRAM_USER_PREFIX, ScramVerifier};
use warren_store::{CallerRecord, Creator, GroupRecord, ResourceGrant, Scope, clock::now_s};

use super::{AdminServices, RpcResult};
use crate::{
    api::{
        ScopedApi, pagination,
        revoke_issued_credentials::{creator_name, describe_expiry},
    },
    auth::Actor,
    error::Problem,
    validate,
};

pub(crate) const MAX_CALLER_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);
pub(crate) const MAX_GRANTS: usize = 100;

#[tonic::async_trait]
impl Callers for AdminServices {
    async fn create(&self, request: Request<CreateCallerRequest>) -> RpcResult<CallerToken> {
        let apply = |api: ScopedApi, actor: Actor, params: CreateCallerRequest| async move {
            if params.name.starts_with(SCRAM_USER_PREFIX) {
                let message =
                    format!("must not start with `{SCRAM_USER_PREFIX}`, which is reserved for SCRAM logins");
                return Err(Problem::invalid_field("name", message));
            }
            let scope = match params.customer.as_str() {
                "" => api.store.scope().clone(),
                customer => Scope::Customer(api.find_customer(customer).await?.into()),
            };
            let allow = api.parse_grants(&params.allow, &scope).await?;
            let (token, created_s) = (bearer_secret::generate_secret(), now_s());
            let caller = CallerRecord {
                id: CallerId::from_random(rand::rng().random()),
                name: validate::parse_field("name", &params.name)?,
                scope,
                allow,
                created_s,
                token_hash: bearer_secret::hash_secret(&token),
                scram_verifier: Some(ScramVerifier::from_token(&token).to_base64()),
                expires_s: api.caller_token_expiry(params.ttl, None, created_s)?,
                creator: Some(Creator::from(&actor.0)),
            };
            let created = api.store.checked_for_scope(&caller.scope)?.callers().create(&caller).await;
            created.map_err(|error| {
                let name = caller.label();
                let mut problem = Problem::from(error);
                if problem.code == Code::AlreadyExists {
                    problem.message = format!("caller `{name}` already exists");
                }
                problem
            })?;
            api.audit.set_scope(caller.scope.clone());
            api.audit.record_new_value(format_args!(
                "caller {}, {}",
                caller.id,
                describe_expiry(caller.expires_s)
            ));
            params.allow.iter().for_each(|grant| api.audit.record_new_value(format_args!("allow {grant}")));
            api.build_token_response(caller, token).await
        };
        self.run_audited_change(request, "callers.create", apply, |params| params.name.clone()).await
    }

    async fn update(&self, request: Request<UpdateCallerRequest>) -> RpcResult<Caller> {
        let apply = |api: ScopedApi, _, params: UpdateCallerRequest| async move {
            let mut caller = api.find_caller(&params.caller).await?;
            let groups = api.store.groups().await?;
            caller_to_proto(&caller, &groups)
                .allow
                .iter()
                .for_each(|grant| api.audit.record_old_value(format_args!("allow {grant}")));
            caller.allow = api.parse_grants(&params.allow, &caller.scope).await?;
            // A token that predates the maximum lifetime must not gain access that lasts longer.
            let expires_s = cap_expiry(caller.expires_s, api.context.config.max_caller_lifetime, now_s());
            if expires_s != caller.expires_s {
                api.audit.record_old_value(describe_expiry(caller.expires_s));
                caller.expires_s = expires_s;
                api.audit.record_new_value(describe_expiry(caller.expires_s));
            }
            api.store.checked_for_scope(&caller.scope)?.callers().update(&caller).await?;
            let caller = caller_to_proto(&caller, &groups);
            caller.allow.iter().for_each(|grant| api.audit.record_new_value(format_args!("allow {grant}")));
            Ok(caller)
        };
        self.run_audited_change(request, "callers.update", apply, |params| params.caller.clone()).await
    }

    async fn rotate(&self, request: Request<RotateCallerRequest>) -> RpcResult<CallerToken> {
        let apply = |api: ScopedApi, actor: Actor, params: RotateCallerRequest| async move {
            let mut caller = api.find_caller(&params.caller).await?;
            api.audit.record_old_value(describe_expiry(caller.expires_s));
            let (token, now_s) = (bearer_secret::generate_secret(), now_s());
            let previous_ttl_s = caller.expires_s.map(|expires_s| expires_s.saturating_sub(caller.created_s));
            caller.expires_s = api.caller_token_expiry(params.ttl, previous_ttl_s, now_s)?;
            caller.creator = Some(Creator::from(&actor.0));
            (caller.token_hash, caller.created_s) = (bearer_secret::hash_secret(&token), now_s);
            caller.scram_verifier = Some(ScramVerifier::from_token(&token).to_base64());
            api.store.checked_for_scope(&caller.scope)?.callers().rotate_token(&caller).await?;
            api.audit.record_new_value(describe_expiry(caller.expires_s));
            api.build_token_response(caller, token).await
        };
        self.run_audited_change(request, "callers.rotate", apply, |params| params.caller.clone()).await
    }

    async fn list(&self, request: Request<ListCallersRequest>) -> RpcResult<ListCallersResponse> {
        let api = self.scoped_api(&request)?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        let (params, mut callers) = (request.get_ref(), api.store.callers().await.map_err(Problem::from)?);
        callers.retain(|caller| caller.label().contains(&params.search));
        let total = pagination::count_u32(&callers);
        let next = pagination::paginate(&mut callers, params.page_size, &params.page_token, |caller| {
            pagination::scoped_name_sort_key(&caller.scope, &caller.name)
        })?;
        let callers = callers.iter().map(|caller| caller_to_proto(caller, &groups)).collect();
        Ok(Response::new(ListCallersResponse { callers, next_page_token: next, total_size: total }))
    }

    async fn get(&self, request: Request<GetCallerRequest>) -> RpcResult<Caller> {
        let api = self.scoped_api(&request)?;
        let caller = api.find_caller(&request.get_ref().caller).await?;
        let groups = api.store.groups().await.map_err(Problem::from)?;
        Ok(Response::new(caller_to_proto(&caller, &groups)))
    }

    async fn delete(&self, request: Request<DeleteCallerRequest>) -> RpcResult<DeleteCallerResponse> {
        let apply = |api: ScopedApi, _, params: DeleteCallerRequest| async move {
            let caller = api.find_caller(&params.caller).await?;
            api.store.checked_for_scope(&caller.scope)?.callers().delete(caller.id).await?;
            api.audit.record_old_value(format_args!("caller {}", caller.id));
            Ok(DeleteCallerResponse {})
        };
        self.run_audited_change(request, "callers.delete", apply, |params| params.caller.clone()).await
    }
}

impl ScopedApi {
    /// Returns when a token issued at `now_s` expires. `default_s` is its lifetime if `ttl` is absent.
    ///
    /// # Errors
    /// Fails if `ttl` exceeds the gateway's maximum.
    fn caller_token_expiry(
        &self,
        ttl: Option<time::Duration>,
        default_s: Option<u64>,
        now_s: u64,
    ) -> Result<Option<u64>, Problem> {
        let ttl_s = validate::duration_seconds("ttl", ttl, MAX_CALLER_LIFETIME)?;
        let max = self.context.config.max_caller_lifetime;
        if let Some(max) = max.filter(|max| ttl_s > Some(max.as_secs())) {
            let message =
                format!("must be at most {}, this gateway's maximum caller lifetime", format_duration(max));
            return Err(Problem::invalid_field("ttl", message));
        }
        let expires_s = ttl_s.or(default_s).filter(|ttl| *ttl > 0).map(|ttl| now_s + ttl);
        Ok(cap_expiry(expires_s, max, now_s))
    }

    /// Parses a caller's `GROUP/RESOURCE` grants. Fails if a group is outside `scope` or a resource does not
    /// exist.
    async fn parse_grants(&self, entries: &[String], scope: &Scope) -> Result<Vec<ResourceGrant>, Problem> {
        if entries.is_empty() || entries.len() > MAX_GRANTS {
            let message = format!("must have between 1 and {MAX_GRANTS} entries");
            return Err(Problem::invalid_field("allow", message));
        }
        let mut grants = Vec::new();
        for (index, text) in entries.iter().enumerate() {
            let field = format!("allow[{index}]");
            let invalid = || {
                Problem::invalid_field(&field, format!("expected GROUP/RESOURCE or GROUP/*, got `{text}`"))
            };
            let (group, resource) =
                text.rsplit_once('/').filter(|(group, _)| !group.is_empty()).ok_or_else(invalid)?;
            let group = self.find_group(group).await?;
            if !scope.contains_group(&group) {
                let message =
                    format!("group `{}` does not belong to the same customer as the caller", group.label());
                return Err(Problem::invalid_field(&field, message));
            }
            let resource = match resource {
                "*" => None,
                name => Some(validate::parse_field::<Name>(&field, name)?),
            };
            // Any name is accepted while this gateway does not know the group's resources.
            if let (Some(name), Ok(view)) = (&resource, self.cached_snapshot(&group))
                && !view.resources.contains_key(name)
            {
                return Err(Problem::not_found("resource", text));
            }
            grants.push(ResourceGrant { group: group.id, resource });
        }
        Ok(grants)
    }

    async fn build_token_response(
        &self,
        caller: CallerRecord,
        token: String,
    ) -> Result<CallerToken, Problem> {
        let groups = self.store.groups().await?;
        let endpoints = self.list_endpoints(&caller, &groups, &token).await?;
        Ok(CallerToken { caller: Some(caller_to_proto(&caller, &groups)), token, endpoints })
    }

    /// Returns the host through which callers reach a local listen address.
    fn public_host(&self, listen: SocketAddr) -> String {
        if !listen.ip().is_unspecified() {
            return listen.ip().to_string();
        }
        self.context.config.public_url.as_ref().map_or("localhost", |url| url.host()).to_owned()
    }

    /// Returns the host name and port of a resource under the gateway's domain, if it has one.
    pub(crate) fn resource_host_name(
        &self,
        group: &GroupRecord,
        name: &Name,
        resource: &Resource,
    ) -> Option<(String, u16)> {
        let config = &self.context.config;
        let host = config.domain.as_ref()?.resource_host(group.id, &group.label(), name);
        let has_host_name = resource.protocol().is_some_and(Protocol::routes_by_host_name)
            || config.trust_source_networks
                && matches!(resource.callers, SourceAcl::Networks(_))
                && resource.protocol().is_none();
        has_host_name
            .then(|| (host, config.public_url.as_ref().map_or(config.listen.port(), |url| url.port())))
    }

    async fn list_endpoints(
        &self,
        caller: &CallerRecord,
        groups: &[GroupRecord],
        token: &str,
    ) -> Result<Vec<Endpoint>, Problem> {
        let (views, mut endpoints) = (self.config_snapshots(groups).await?, Vec::new());
        for group in groups {
            let Some(view) = views.get(&group.id) else { continue };
            let may_use = |name: &Name| caller.allow.iter().any(|grant| grant.covers(group.id, name));
            for (name, entry) in view.resources.iter().filter(|(name, _)| may_use(name)) {
                let resource = &entry.resource;
                // Omit a port that rejects all callers.
                let listen =
                    self.context.ingress.address(group.id, name).filter(|_| !resource.is_port_closed());
                let protocol = resource.protocol();
                let by_host_name = self.resource_host_name(group, name, resource);
                let listen = listen.map(|listen| (self.public_host(listen), listen.port()));
                // Plain TCP clients do not use TLS by default, which a host name requires.
                let by_host_name = by_host_name.filter(|_| protocol.is_some());
                // A host name requires a token, unless the gateway trusts the resource's allowed source networks.
                let is_trusted = self.context.config.trust_source_networks
                    && matches!(resource.callers, SourceAcl::Networks(_));
                let is_open = (listen.is_some() || by_host_name.is_some())
                    && !resource.requires_token()
                    && (by_host_name.is_none() || is_trusted);
                let listen = by_host_name.or(listen);
                let database = resource.login_target().and_then(LoginTarget::default_database);
                let mut endpoint = Endpoint {
                    resource: format!("{}/{name}", group.label()),
                    port: listen.as_ref().map_or(0, |(_, port)| u32::from(*port)),
                    host: listen.map(|(host, _)| host).unwrap_or_default(),
                    protocol: convert::resource_type(match protocol {
                        None => ResourceType::Tcp,
                        Some(Protocol::Login(protocol)) => ResourceType::Login(protocol),
                        Some(Protocol::Http) => ResourceType::Http,
                    })
                    .into(),
                    auth: if is_open { Auth::None } else { Auth::Token }.into(),
                    // Drivers require a user name, although the token alone identifies the caller.
                    user: protocol.map(|_| caller.name.to_string()).unwrap_or_default(),
                    url: String::new(),
                    database: database.unwrap_or_default().to_owned(),
                };
                endpoint.url = connection_url(&endpoint, protocol, token);
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }
}

/// Caps the expiration time `expires_s` at `max` after `now_s`. An expiration time of `None` means never, and
/// a `max` of `None` means no cap.
pub(super) fn cap_expiry(expires_s: Option<u64>, max: Option<Duration>, now_s: u64) -> Option<u64> {
    expires_s.into_iter().chain(max.map(|max| now_s + max.as_secs())).min()
}

/// Builds the connection URL that a client library needs for an endpoint.
fn connection_url(endpoint: &Endpoint, protocol: Option<Protocol>, token: &str) -> String {
    let Endpoint { host, port, user, database, .. } = endpoint;
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let template = match protocol {
        _ if host.is_empty() => "",
        None => "tcp://{address}",
        Some(Protocol::Http) => "https://{user}:{token}@{address}/",
        Some(Protocol::Login(protocol)) => protocol.info().url_template,
    };
    // None of the values can contain a brace.
    template
        .replace("{user}", user)
        .replace("{token}", token)
        .replace("{address}", &address)
        .replace("{database}", &utf8_percent_encode(database, NON_ALPHANUMERIC).to_string())
}

fn caller_to_proto(caller: &CallerRecord, groups: &[GroupRecord]) -> Caller {
    let grant = |grant: &ResourceGrant| {
        let group = groups.iter().find(|group| group.id == grant.group);
        let label = group.map_or_else(|| grant.group.to_string(), GroupRecord::label);
        format!("{label}/{}", grant.resource.as_ref().map_or("*", Name::as_str))
    };
    Caller {
        id: caller.id.to_string(),
        name: caller.label(),
        allow: caller.allow.iter().map(grant).collect(),
        create_time: time::from_seconds(caller.created_s),
        expire_time: caller.expires_s.and_then(time::from_seconds),
        created_by: creator_name(caller.creator.as_ref()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_capped_at_the_maximum_lifetime() {
        let max = Some(Duration::from_secs(60));
        assert_eq!(
            [None, Some(110), Some(900)].map(|expiry| cap_expiry(expiry, max, 100)),
            [160, 110, 160].map(Some)
        );
        assert_eq!([None, Some(900)].map(|expiry| cap_expiry(expiry, None, 100)), [None, Some(900)]);
    }
}
