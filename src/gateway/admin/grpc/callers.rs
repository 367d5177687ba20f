//! The `Callers` service: manages callers, their tokens and their grants.

use std::{net::SocketAddr, time::Duration};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rand::Rng;
use tonic::{Code, Request, Response, Status};
use warren_api::{
    convert, time,
    v1::{
        Auth, Caller, CallerToken, CreateCallerRequest, DeleteCallerRequest, DeleteCallerResponse, Endpoint,
        GetCallerRequest, ListCallersRequest, ListCallersResponse, RotateCallerRequest, UpdateCallerRequest,
        callers_server::Callers,
    },
};
use warren_core::{
    config::{Admits, Database, Resource, ResourceType, Speaks},
    fields::format_duration,
    id::{CallerId, Name},
};
use warren_identity::secret;
use warren_protocols::postgres::{SCRAM_USER, Verifier};
use warren_store::{
    CallerRecord, Creator, CustomerRef, GroupRecord, Right, Scope,
    clock::{moment, now_s},
};

use super::Services;
use crate::{
    api::{Api, issued_credentials::creator_name, pagination},
    auth::Actor,
    error::Problem,
    validate,
};

pub(crate) const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);
pub(crate) const RIGHTS_MAX: usize = 100;

#[tonic::async_trait]
impl Callers for Services {
    async fn create(&self, request: Request<CreateCallerRequest>) -> Result<Response<CallerToken>, Status> {
        let work = |api: Api, actor: Actor, asked: CreateCallerRequest| async move {
            if asked.name.starts_with(SCRAM_USER) {
                let message =
                    format!("must not start with `{SCRAM_USER}`, which is reserved for SCRAM logins");
                return Err(Problem::field("name", message));
            }
            let scope = match asked.customer.as_str() {
                "" => api.records.scope().clone(),
                customer => {
                    let customer = api.find_customer(customer).await?;
                    Scope::Customer(CustomerRef { id: customer.id, name: customer.name })
                }
            };
            let allow = api.rights(&asked.allow, &scope).await?;
            let (token, created_s) = (secret::new_secret(), now_s());
            let caller = CallerRecord {
                id: CallerId::from_random(rand::rng().random()),
                name: validate::parse("name", &asked.name)?,
                scope,
                allow,
                created_s,
                token_hash: secret::hash_secret(&token),
                verifier: Some(Verifier::of(&token).to_text()),
                expires_s: api.caller_expiry(asked.ttl, None, created_s)?,
                creator: Some(Creator::from(&actor.0)),
            };
            let created = api.records.within(&caller.scope)?.callers().create(&caller).await;
            created.map_err(|error| {
                let name = caller.label();
                let mut problem = Problem::from(error);
                if problem.code == Code::AlreadyExists {
                    problem.message = format!("caller `{name}` already exists");
                }
                problem
            })?;
            api.notes.about(caller.scope.clone());
            api.notes.is(format_args!("caller {}, {}", caller.id, told_end(&caller)));
            asked.allow.iter().for_each(|right| api.notes.is(format_args!("allow {right}")));
            api.told(caller, token).await
        };
        self.change(request, "callers.create", work, |asked| asked.name.clone()).await
    }

    async fn update(&self, request: Request<UpdateCallerRequest>) -> Result<Response<Caller>, Status> {
        let work = |api: Api, _, asked: UpdateCallerRequest| async move {
            let mut caller = api.find_caller(&asked.caller).await?;
            let groups = api.records.groups().await?;
            shown(&caller, &groups)
                .allow
                .iter()
                .for_each(|right| api.notes.was(format_args!("allow {right}")));
            caller.allow = api.rights(&asked.allow, &caller.scope).await?;
            // A token that predates the maximum lifetime must not gain access that lasts longer.
            let expires_s = cap_expiry(caller.expires_s, api.context.config.max_caller_lifetime, now_s());
            if expires_s != caller.expires_s {
                api.notes.was(told_end(&caller));
                caller.expires_s = expires_s;
                api.notes.is(told_end(&caller));
            }
            api.records.within(&caller.scope)?.callers().update(&caller).await?;
            let caller = shown(&caller, &groups);
            caller.allow.iter().for_each(|right| api.notes.is(format_args!("allow {right}")));
            Ok(caller)
        };
        self.change(request, "callers.update", work, |asked| asked.caller.clone()).await
    }

    async fn rotate(&self, request: Request<RotateCallerRequest>) -> Result<Response<CallerToken>, Status> {
        let work = |api: Api, actor: Actor, asked: RotateCallerRequest| async move {
            let mut caller = api.find_caller(&asked.caller).await?;
            api.notes.was(told_end(&caller));
            let (token, now_s) = (secret::new_secret(), now_s());
            let before = caller.expires_s.map(|ends_s| ends_s.saturating_sub(caller.created_s));
            caller.expires_s = api.caller_expiry(asked.ttl, before, now_s)?;
            caller.creator = Some(Creator::from(&actor.0));
            (caller.token_hash, caller.created_s) = (secret::hash_secret(&token), now_s);
            caller.verifier = Some(Verifier::of(&token).to_text());
            api.records.within(&caller.scope)?.callers().rotate_token(&caller).await?;
            api.notes.is(told_end(&caller));
            api.told(caller, token).await
        };
        self.change(request, "callers.rotate", work, |asked| asked.caller.clone()).await
    }

    async fn list(
        &self,
        request: Request<ListCallersRequest>,
    ) -> Result<Response<ListCallersResponse>, Status> {
        let api = self.api(&request)?;
        let groups = api.records.groups().await.map_err(Problem::from)?;
        let (asked, mut callers) = (request.get_ref(), api.records.callers().await.map_err(Problem::from)?);
        callers.retain(|caller| caller.label().contains(&asked.search));
        let total = pagination::count(&callers);
        let next = pagination::cut(&mut callers, asked.page_size, &asked.page_token, |caller| {
            pagination::key_in(&caller.scope, &caller.name)
        })?;
        let callers = callers.iter().map(|caller| shown(caller, &groups)).collect();
        Ok(Response::new(ListCallersResponse { callers, next_page_token: next, total_size: total }))
    }

    async fn get(&self, request: Request<GetCallerRequest>) -> Result<Response<Caller>, Status> {
        let api = self.api(&request)?;
        let caller = api.find_caller(&request.get_ref().caller).await?;
        let groups = api.records.groups().await.map_err(Problem::from)?;
        Ok(Response::new(shown(&caller, &groups)))
    }

    async fn delete(
        &self,
        request: Request<DeleteCallerRequest>,
    ) -> Result<Response<DeleteCallerResponse>, Status> {
        let work = |api: Api, _, asked: DeleteCallerRequest| async move {
            let caller = api.find_caller(&asked.caller).await?;
            api.records.within(&caller.scope)?.callers().delete(caller.id).await?;
            api.notes.was(format_args!("caller {}", caller.id));
            Ok(DeleteCallerResponse {})
        };
        self.change(request, "callers.delete", work, |asked| asked.caller.clone()).await
    }
}

impl Api {
    /// Returns when a token issued at `now_s` expires. `default_s` is its lifetime if `ttl` is absent.
    ///
    /// # Errors
    /// Fails if `ttl` exceeds the gateway's maximum.
    fn caller_expiry(
        &self,
        ttl: Option<time::Duration>,
        default_s: Option<u64>,
        now_s: u64,
    ) -> Result<Option<u64>, Problem> {
        let (ttl_s, max) =
            (validate::seconds("ttl", ttl, LIFETIME_MAX)?, self.context.config.max_caller_lifetime);
        if let Some(max) = max.filter(|max| ttl_s > Some(max.as_secs())) {
            let message =
                format!("must be at most {}, this gateway's maximum caller lifetime", format_duration(max));
            return Err(Problem::field("ttl", message));
        }
        Ok(cap_expiry(end(ttl_s.or(default_s), now_s), max, now_s))
    }

    /// Parses a caller's `GROUP/RESOURCE` grants. Fails if a group is outside `scope` or a resource does not
    /// exist.
    async fn rights(&self, asked: &[String], scope: &Scope) -> Result<Vec<Right>, Problem> {
        if asked.is_empty() || asked.len() > RIGHTS_MAX {
            return Err(Problem::field("allow", format!("must have between 1 and {RIGHTS_MAX} entries")));
        }
        let mut rights = Vec::new();
        for (index, text) in asked.iter().enumerate() {
            let field = format!("allow[{index}]");
            let wrong =
                || Problem::field(&field, format!("expected GROUP/RESOURCE or GROUP/*, got `{text}`"));
            let (group, resource) =
                text.rsplit_once('/').filter(|(group, _)| !group.is_empty()).ok_or_else(wrong)?;
            let group = self.find_group(group).await?;
            if !scope.has_group(&group) {
                let message =
                    format!("group `{}` does not belong to the same customer as the caller", group.label());
                return Err(Problem::field(&field, message));
            }
            let resource = match resource {
                "*" => None,
                name => Some(validate::parse::<Name>(&field, name)?),
            };
            // Any name is accepted while this gateway does not know the group's resources.
            if let (Some(name), Ok(view)) = (&resource, self.view(&group))
                && !view.resources.contains_key(name)
            {
                return Err(Problem::unknown("resource", text));
            }
            rights.push(Right { group: group.id, resource });
        }
        Ok(rights)
    }

    async fn told(&self, caller: CallerRecord, token: String) -> Result<CallerToken, Problem> {
        let groups = self.records.groups().await?;
        let endpoints = self.endpoints(&caller, &groups, &token);
        Ok(CallerToken { caller: Some(shown(&caller, &groups)), token, endpoints })
    }

    /// Returns the host through which callers reach a local listen address.
    fn host_of(&self, at: SocketAddr) -> String {
        let url = self.context.config.public_url.as_ref().filter(|_| at.ip().is_unspecified());
        url.map_or_else(|| at.ip().to_string(), |url| url.host().to_owned())
    }

    /// Returns the host name and port of a resource under the gateway's domain, if it has one.
    pub(crate) fn host_name(
        &self,
        group: &GroupRecord,
        name: &Name,
        resource: &Resource,
    ) -> Option<(String, u16)> {
        let config = &self.context.config;
        let host = config.domain.as_ref()?.host(group.id, &group.label(), name);
        let has_one = resource.speaks().is_some_and(Speaks::routes_by_host_name)
            || config.trust_source_networks
                && matches!(resource.callers, Admits::Networks(_))
                && resource.speaks().is_none();
        has_one.then(|| (host, config.public_url.as_ref().map_or(config.listen.port(), |url| url.port())))
    }

    fn endpoints(&self, caller: &CallerRecord, groups: &[GroupRecord], token: &str) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for group in groups {
            let Ok(view) = self.view(group) else { continue };
            let may_use = |name: &&Name| caller.allow.iter().any(|right| right.covers(group.id, name));
            for name in view.resources.keys().filter(may_use) {
                // Omit a port that rejects all callers.
                let resource = view.resources.get(name).map(|known| &known.resource);
                let at = self.context.ingress.address(group.id, name);
                let at = at.filter(|_| resource.is_some_and(|resource| !resource.has_no_port()));
                let speaks = resource.and_then(|resource| resource.speaks());
                let named = resource.and_then(|resource| self.host_name(group, name, resource));
                let at = at.map(|at| (self.host_of(at), at.port()));
                // Plain TCP clients do not use TLS by default, which a host name requires.
                let named = named.filter(|_| speaks.is_some());
                // A host name requires a token, unless the gateway trusts the resource's allowed source networks.
                let is_trusted = |resource: &Resource| {
                    self.context.config.trust_source_networks
                        && matches!(resource.callers, Admits::Networks(_))
                };
                let is_open = (at.is_some() || named.is_some())
                    && resource.is_some_and(|resource| {
                        !resource.wants_token() && (named.is_none() || is_trusted(resource))
                    });
                let at = named.or(at);
                let database = resource.and_then(Resource::database).and_then(Database::default_database);
                let mut endpoint = Endpoint {
                    resource: format!("{}/{name}", group.label()),
                    port: at.as_ref().map_or(0, |(_, port)| u32::from(*port)),
                    host: at.map(|(host, _)| host).unwrap_or_default(),
                    protocol: convert::resource_type(match speaks {
                        None => ResourceType::Tcp,
                        Some(Speaks::Login(protocol)) => ResourceType::Login(protocol),
                        Some(Speaks::Http) => ResourceType::Http,
                    })
                    .into(),
                    auth: if is_open { Auth::None } else { Auth::Token }.into(),
                    // Drivers require a user name, although the token alone identifies the caller.
                    user: speaks.map(|_| caller.name.to_string()).unwrap_or_default(),
                    url: String::new(),
                    database: database.unwrap_or_default().to_owned(),
                };
                endpoint.url = url(&endpoint, speaks, token);
                endpoints.push(endpoint);
            }
        }
        endpoints
    }
}

fn end(ttl: Option<u64>, now_s: u64) -> Option<u64> {
    ttl.filter(|ttl| *ttl > 0).map(|ttl| now_s + ttl)
}

/// Limits an expiration time to `max` from now. `None` means never and unlimited, respectively.
fn cap_expiry(expires_s: Option<u64>, max: Option<Duration>, now_s: u64) -> Option<u64> {
    expires_s.into_iter().chain(max.map(|max| now_s + max.as_secs())).min()
}

/// Builds the connection URL that a client library needs for an endpoint.
fn url(endpoint: &Endpoint, protocol: Option<Speaks>, token: &str) -> String {
    let Endpoint { host, port, user, database, .. } = endpoint;
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let template = match protocol {
        _ if host.is_empty() => "",
        None => "tcp://{address}",
        Some(Speaks::Http) => "https://{user}:{token}@{address}/",
        Some(Speaks::Login(protocol)) => protocol.info().url_template,
    };
    // None of the values can contain a brace.
    template
        .replace("{user}", user)
        .replace("{token}", token)
        .replace("{address}", &address)
        .replace("{database}", &utf8_percent_encode(database, NON_ALPHANUMERIC).to_string())
}

fn told_end(caller: &CallerRecord) -> String {
    caller
        .expires_s
        .map_or_else(|| "never expires".to_owned(), |ends_s| format!("expires {}", moment(ends_s)))
}

fn shown(caller: &CallerRecord, groups: &[GroupRecord]) -> Caller {
    let right = |right: &Right| {
        let group = groups.iter().find(|group| group.id == right.group);
        let label = group.map_or_else(|| right.group.to_string(), GroupRecord::label);
        format!("{label}/{}", right.resource.as_ref().map_or("*", Name::as_str))
    };
    Caller {
        id: caller.id.to_string(),
        name: caller.label(),
        allow: caller.allow.iter().map(right).collect(),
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
            [None, Some(110), Some(900)].map(|at| cap_expiry(at, max, 100)),
            [160, 110, 160].map(Some)
        );
        assert_eq!([None, Some(900)].map(|at| cap_expiry(at, None, 100)), [None, Some(900)]);
    }
}
