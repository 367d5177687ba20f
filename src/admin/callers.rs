use std::{net::SocketAddr, time::Duration};

use rand::Rng;
use tonic::{Code, Request, Response, Status};
use warren_access::postgres::{SCRAM_USER, Verifier};
use warren_core::{
    config::{Admits, Resource, Speaks},
    id::{CallerId, Name},
};
use warren_identity::secret;
use warren_store::{CallerRecord, CustomerRef, GroupRecord, Right, Scope};
use warren_wire::v1::{
    Caller, CallerToken, CreateCallerRequest, DeleteCallerRequest, DeleteCallerResponse, ListCallersRequest,
    ListCallersResponse, RotateCallerRequest, ShowCallerRequest, UpdateCallerRequest, Way,
    callers_server::Callers,
};

use super::{
    Api, Services,
    clock::{moment, now_s},
    error::Problem,
    page,
};

pub(super) const LIFETIME_MAX: Duration = Duration::from_secs(3_650 * 86_400);
pub(super) const RIGHTS_MAX: usize = 100;

#[tonic::async_trait]
impl Callers for Services {
    async fn create(&self, request: Request<CreateCallerRequest>) -> Result<Response<CallerToken>, Status> {
        let work = |api: Api, _, asked: CreateCallerRequest| async move {
            if asked.name.starts_with(SCRAM_USER) {
                let message =
                    format!("no caller's name begins with `{SCRAM_USER}`: so do users that want SCRAM");
                return Err(Problem::invalid(message));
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
                name: asked.name.parse()?,
                scope,
                allow,
                created_s,
                token_hash: secret::hash_secret(&token),
                verifier: Some(Verifier::of(&token).to_text()),
                expires_s: end(asked.expires_in_s, created_s)?,
            };
            let created = api.records.within(&caller.scope)?.create_caller(&caller).await;
            created.map_err(|error| {
                let name = caller.label();
                let mut problem = Problem::from(error);
                if problem.code == Code::AlreadyExists {
                    let cure = format!("`warren callers rotate {name}` gives it another token");
                    problem.message = format!("caller `{name}` exists already; {cure}");
                }
                problem
            })?;
            api.notes.about(caller.scope.clone());
            api.notes.is(format_args!("caller {}, {}", caller.id, told_end(&caller)));
            asked.allow.iter().for_each(|right| api.notes.is(format_args!("may use {right}")));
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
                .for_each(|right| api.notes.was(format_args!("may use {right}")));
            caller.allow = api.rights(&asked.allow, &caller.scope).await?;
            api.records.within(&caller.scope)?.update_caller(&caller).await?;
            let caller = shown(&caller, &groups);
            caller.allow.iter().for_each(|right| api.notes.is(format_args!("may use {right}")));
            Ok(caller)
        };
        self.change(request, "callers.update", work, |asked| asked.caller.clone()).await
    }

    async fn rotate(&self, request: Request<RotateCallerRequest>) -> Result<Response<CallerToken>, Status> {
        let work = |api: Api, _, asked: RotateCallerRequest| async move {
            let mut caller = api.find_caller(&asked.caller).await?;
            api.notes.was(told_end(&caller));
            let (token, now_s) = (secret::new_secret(), now_s());
            let before = caller.expires_s.map(|ends_s| ends_s.saturating_sub(caller.created_s));
            caller.expires_s = end(asked.expires_in_s.or(before).unwrap_or_default(), now_s)?;
            (caller.token_hash, caller.created_s) = (secret::hash_secret(&token), now_s);
            caller.verifier = Some(Verifier::of(&token).to_text());
            api.records.within(&caller.scope)?.rotate_caller(&caller).await?;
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
        let total = page::count(&callers);
        let next = page::cut(&mut callers, asked.limit, &asked.after, |caller| {
            page::key_in(&caller.scope, &caller.name)
        });
        let callers = callers.iter().map(|caller| shown(caller, &groups)).collect();
        Ok(Response::new(ListCallersResponse { callers, next, total }))
    }

    async fn show(&self, request: Request<ShowCallerRequest>) -> Result<Response<Caller>, Status> {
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
            api.records.within(&caller.scope)?.delete_caller(caller.id).await?;
            api.notes.was(format_args!("caller {}", caller.id));
            Ok(DeleteCallerResponse {})
        };
        self.change(request, "callers.delete", work, |asked| asked.caller.clone()).await
    }
}

impl Api {
    /// Reads the rights that a new caller asks for. Fails when a group is outside of `scope`, or a resource does not exist.
    async fn rights(&self, asked: &[String], scope: &Scope) -> Result<Vec<Right>, Problem> {
        if asked.is_empty() || asked.len() > RIGHTS_MAX {
            let message = format!("a caller may use 1 to {RIGHTS_MAX} of GROUP/RESOURCE or GROUP/*");
            return Err(Problem::invalid(message));
        }
        let mut rights = Vec::new();
        for text in asked {
            let wrong = || Problem::invalid(format!("`{text}` is not GROUP/RESOURCE or GROUP/*"));
            let (group, resource) = text.rsplit_once('/').ok_or_else(wrong)?;
            let group = self.find_group(group).await?;
            if !scope.has_group(&group) {
                let message = format!("group `{}` does not belong to the caller's customer", group.label());
                return Err(Problem::invalid(message));
            }
            let resource = match resource {
                "*" => None,
                name => Some(name.parse::<Name>()?),
            };
            // While the group's resources are not known here, any name is accepted.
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
        let ways = self.ways(&caller, &groups);
        Ok(CallerToken { caller: Some(shown(&caller, &groups)), token, ways })
    }

    /// Where callers reach an address of this gateway.
    fn host_of(&self, at: SocketAddr) -> String {
        let url = self.context.config.public_url.as_ref().filter(|_| at.ip().is_unspecified());
        url.map_or_else(|| at.ip().to_string(), |url| url.host().to_owned())
    }

    /// Host name and port by which callers with a token reach the resource from anywhere.
    pub(super) fn host_name(&self, group: &str, name: &Name, resource: &Resource) -> Option<(String, u16)> {
        let config = &self.context.config;
        let host = config.domain.as_ref()?.host(group, name)?;
        let has_one = matches!(resource.speaks(), Some(Speaks::Postgres | Speaks::Sqlserver | Speaks::Http))
            || config.trust_source_networks
                && matches!(resource.callers, Admits::Networks(_))
                && resource.speaks().is_none();
        has_one.then(|| (host, config.public_url.as_ref().map_or(config.listen.port(), |url| url.port())))
    }

    fn ways(&self, caller: &CallerRecord, groups: &[GroupRecord]) -> Vec<Way> {
        let mut ways = Vec::new();
        for group in groups {
            let Ok(view) = self.view(group) else { continue };
            let may_use = |name: &&Name| caller.allow.iter().any(|right| right.covers(group.id, name));
            for name in view.resources.keys().filter(may_use) {
                // A port that refuses all callers is not listed.
                let resource = view.resources.get(name).map(|known| &known.resource);
                let at = self.context.ingress.address(group.id, name);
                let at = at.filter(|_| resource.is_some_and(|resource| !resource.has_no_port()));
                let speaks = resource.and_then(|resource| resource.speaks());
                let named = resource.and_then(|resource| self.host_name(&group.label(), name, resource));
                let at = at.map(|at| (self.host_of(at), at.port()));
                // Other programs have to be told to use TLS.
                let at = if speaks.is_some() { named.or(at) } else { at };
                let login = resource.and_then(|resource| resource.database()).map(|database| &database.login);
                ways.push(Way {
                    resource: format!("{}/{name}", group.label()),
                    port: at.as_ref().map_or(0, |(_, port)| u32::from(*port)),
                    host: at.map(|(host, _)| host).unwrap_or_default(),
                    protocol: speaks.map(|speaks| speaks.as_str().to_owned()).unwrap_or_default(),
                    database: login
                        .and_then(|login| {
                            // With PostgreSQL, a session always has a database.
                            let user = (speaks == Some(Speaks::Postgres)).then_some(&login.user);
                            login.database.as_ref().or(user)
                        })
                        .map(|database| database.as_str().to_owned())
                        .unwrap_or_default(),
                });
            }
        }
        ways
    }
}

fn end(lifetime_s: u64, now_s: u64) -> Result<Option<u64>, Problem> {
    if lifetime_s > LIFETIME_MAX.as_secs() {
        return Err(Problem::invalid("a caller may last for 3650 days at most"));
    }
    Ok((lifetime_s > 0).then_some(now_s + lifetime_s))
}

fn told_end(caller: &CallerRecord) -> String {
    caller.expires_s.map_or_else(|| "without an end".to_owned(), |ends_s| format!("ends {}", moment(ends_s)))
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
        created_s: caller.created_s,
        expires_s: caller.expires_s.unwrap_or_default(),
    }
}
