//! The `Callers` service: manages callers, their tokens and their grants.

use std::{collections::BTreeMap, slice, time::Duration};

use tonic::{Code, Request, Response};
use warren_api::{
    time,
    v1::{
        self, Caller, CallerToken, CreateCallerRequest, DeleteCallerRequest, DeleteCallerResponse,
        GetCallerRequest, ListCallersRequest, ListCallersResponse, RotateCallerRequest,
        UpdateCallerRequest, callers_server::Callers,
    },
};
use warren_apply::rules::{MAX_GRANTS, cap_expiry, describe_expiry};
use warren_core::{
    config::SourceAcl,
    id::{CallerId, GroupId, Name},
    limits::quota::Quota,
    metadata::MetadataFilter,
    net::ip_network::parse_network,
    settings::config_reader::format_duration,
};
use warren_identity::bearer_secret;
use warren_problem::{Problem, RpcResult};
use warren_protocols::postgres::{SCRAM_USER_PREFIX, ScramVerifier};
use warren_store::{
    CallerRecord, Creator, DedicatedPort, GroupRecord, PortRecord, ResourceGrant, Scope, Store,
    UserRole, clock::now_s,
};

use super::AdminServices;
use crate::{
    api::{
        ScopedApi, group_agent_status::routing_table, owner_warning::warn_if_owned,
        pagination::PageRequest, revoke_issued_credentials::creator_name,
    },
    keyed_change::ChangeKind,
    validate,
};

pub(super) mod endpoints;

use endpoints::{dedicated_host, list_endpoints};

pub(crate) const MAX_CALLER_LIFETIME: Duration = Duration::from_secs(3_650 * 86_400);

const MAX_NETWORKS: usize = 64;

/// A change of a caller. An existing one comes with its record from before the change.
#[derive(Debug, Clone, Copy)]
enum CallerWrite<'a> {
    Create,
    /// Saves new grants.
    Update(&'a CallerRecord),
    /// Saves a new token.
    Rotate(&'a CallerRecord),
}

/// A validated request for a caller or a lease.
pub(super) struct NewCaller {
    pub(super) name: Name,
    pub(super) scope: Scope,
    pub(super) allow: Vec<ResourceGrant>,
    pub(super) created_s: u64,
    pub(super) expires_s: Option<u64>,
    pub(super) is_lease: bool,
    pub(super) dedicated_port: Option<SourceAcl>,
}

impl NewCaller {
    pub(super) fn into_record(
        self,
        api: &ScopedApi,
        token: &str,
        scram_verifier: Option<String>,
    ) -> CallerRecord {
        CallerRecord {
            id: CallerId::from_random(rand::random()),
            name: self.name,
            scope: self.scope,
            allow: self.allow,
            created_s: self.created_s,
            token_hash: bearer_secret::hash_secret(token),
            is_token_declared: false,
            is_lease: self.is_lease,
            scram_verifier,
            expires_s: self.expires_s,
            creator: Some(Creator::from(&api.user)),
            dedicated_port: self.dedicated_port,
        }
    }
}

impl Callers for AdminServices {
    async fn create(&self, request: Request<CreateCallerRequest>) -> RpcResult<CallerToken> {
        self.run_change(request, create_caller, |params| params.name.clone())
            .await
    }

    async fn update(&self, request: Request<UpdateCallerRequest>) -> RpcResult<Caller> {
        self.run_change(request, update_caller, |params| params.caller.clone())
            .await
    }

    async fn rotate(&self, request: Request<RotateCallerRequest>) -> RpcResult<CallerToken> {
        self.run_change(request, rotate_caller, |params| params.caller.clone())
            .await
    }

    async fn list(&self, request: Request<ListCallersRequest>) -> RpcResult<ListCallersResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.get_ref();
        let page = PageRequest::parse("callers", params.page_size, &params.page_token)?;
        let filter = MetadataFilter::parse(&params.search, "", &[]).map_err(Problem::from)?;

        let page = page.fetch(api.store.callers().matching(&filter)).await?;
        let groups = granted_groups(&api, &page.entries).await?;
        let ports = visible_ports(&api, &page.entries).await?;

        let callers = page
            .entries
            .iter()
            .map(|caller| {
                let ports = ports.get(&caller.id).map(Vec::as_slice).unwrap_or_default();
                caller_to_proto(&api, caller, &groups, ports)
            })
            .collect();
        Ok(Response::new(ListCallersResponse {
            callers,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn get(&self, request: Request<GetCallerRequest>) -> RpcResult<Caller> {
        let api = self.scoped_api(&request)?;
        let caller = api.find_caller(&request.get_ref().caller).await?;
        let groups = granted_groups(&api, slice::from_ref(&caller)).await?;
        let mut ports = visible_ports(&api, slice::from_ref(&caller)).await?;
        Ok(Response::new(caller_to_proto(
            &api,
            &caller,
            &groups,
            &ports.remove(&caller.id).unwrap_or_default(),
        )))
    }

    async fn delete(
        &self,
        request: Request<DeleteCallerRequest>,
    ) -> RpcResult<DeleteCallerResponse> {
        self.run_change(request, delete_caller, |params| params.caller.clone())
            .await
    }
}

async fn create_caller(
    api: ScopedApi,
    params: CreateCallerRequest,
) -> Result<CallerToken, Problem> {
    // These come first, so that a dry run checks them before the granted resources exist.
    let name = parse_caller_name(&params.name)?;
    let dedicated_port = parse_port_sources(params.dedicated_port, &params.allowed_networks)?;
    caller_token_expiry(&api, params.ttl, None, now_s())?;

    let groups = find_groups_granted_by_id(&api, &params.allow).await?;
    let scope = find_caller_scope(&api, &params.customer, &groups).await?;
    let mut resolver = GrantResolver::new(&api, &scope, groups);
    let allow = resolver.resolve_all(&params.allow).await?;
    let groups = resolver.into_groups();

    let created_s = now_s();
    let new = NewCaller {
        name,
        scope,
        allow,
        created_s,
        expires_s: caller_token_expiry(&api, params.ttl, None, created_s)?,
        is_lease: false,
        dedicated_port,
    };
    api.check_quota(Quota::Callers, 1).await?;

    let token = bearer_secret::generate_secret();
    let scram_verifier = derive_scram_verifier(&api, &token).await?;
    let caller = new.into_record(&api, &token, Some(scram_verifier));

    let (response, _) = save_new_caller(&api, &caller, &params.allow, &groups, token).await?;
    Ok(response)
}

fn ports_of(records: &[PortRecord]) -> Vec<DedicatedPort> {
    records.iter().map(|record| record.port.clone()).collect()
}

pub(super) fn parse_caller_name(name: &str) -> Result<Name, Problem> {
    if name.starts_with(SCRAM_USER_PREFIX) {
        let message = format!(
            "must not start with `{SCRAM_USER_PREFIX}`, which is reserved for SCRAM logins"
        );
        return Err(Problem::invalid_field("name", message));
    }
    validate::parse_field("name", name)
}

/// Creates `caller` with its audit entry, which quotes `grants` as the request had them. See
/// [`save_with_token`].
pub(super) async fn save_new_caller(
    api: &ScopedApi,
    caller: &CallerRecord,
    grants: &[String],
    groups: &BTreeMap<GroupId, GroupRecord>,
    token: String,
) -> Result<(CallerToken, Vec<PortRecord>), Problem> {
    api.audit.set_scope(&caller.scope);
    api.audit.record_new_value(format_args!(
        "caller {}, {}",
        caller.id,
        describe_expiry(caller.expires_s)
    ));
    for grant in grants {
        api.audit.record_new_value(format_args!("allow {grant}"));
    }
    if let Some(sources) = &caller.dedicated_port {
        // Viewers can read the audit log, so it omits the port numbers.
        api.audit
            .record_new_value(format_args!("dedicated ports, sources {sources}"));
    }

    let saved = save_with_token(api, CallerWrite::Create, caller, groups, token).await;
    saved.map_err(|mut problem| {
        if problem.code == Code::AlreadyExists {
            problem.message = format!("caller `{}` already exists", caller.label());
        }
        problem
    })
}

/// Finds a caller that may be updated or rotated.
async fn find_changeable_caller(api: &ScopedApi, text: &str) -> Result<CallerRecord, Problem> {
    let caller = api.find_caller(text).await?;
    if caller.is_lease {
        let message = "is a lease, which cannot be changed; create another lease instead";
        return Err(Problem::invalid_field("caller", message));
    }
    warn_if_owned(api, "caller", &caller.label(), caller.id).await?;
    Ok(caller)
}

async fn update_caller(api: ScopedApi, params: UpdateCallerRequest) -> Result<Caller, Problem> {
    let previous = find_changeable_caller(&api, &params.caller).await?;
    let mut caller = previous.clone();

    let groups = granted_groups(&api, slice::from_ref(&caller)).await?;
    for grant in format_grants(&caller, &groups) {
        api.audit.record_old_value(format_args!("allow {grant}"));
    }

    let groups = find_groups_granted_by_id(&api, &params.allow).await?;
    let mut resolver = GrantResolver::new(&api, &previous.scope, groups);
    caller.allow = resolver.resolve_all(&params.allow).await?;
    let groups = resolver.into_groups();

    // A token that predates the maximum lifetime must not gain access that lasts longer.
    let expires_s = cap_expiry(
        caller.expires_s,
        api.context.config.max_caller_lifetime,
        now_s(),
    );
    if expires_s != caller.expires_s {
        api.audit
            .record_old_value(describe_expiry(caller.expires_s));
        caller.expires_s = expires_s;
        api.audit
            .record_new_value(describe_expiry(caller.expires_s));
    }

    for grant in format_grants(&caller, &groups) {
        api.audit.record_new_value(format_args!("allow {grant}"));
    }

    let ports = save_caller(&api, CallerWrite::Update(&previous), &caller, &|_| ()).await?;
    Ok(caller_to_proto(&api, &caller, &groups, &ports_of(&ports)))
}

async fn rotate_caller(
    api: ScopedApi,
    params: RotateCallerRequest,
) -> Result<CallerToken, Problem> {
    let previous = find_changeable_caller(&api, &params.caller).await?;
    // The caller starts to count if it had expired, or if a global user had created it.
    api.enforce_quota(Quota::Callers)?;
    let mut caller = previous.clone();

    api.audit
        .record_old_value(describe_expiry(caller.expires_s));

    let token = bearer_secret::generate_secret();
    let now_s = now_s();
    let previous_ttl_s = caller
        .expires_s
        .map(|expires_s| expires_s.saturating_sub(caller.created_s));
    caller.expires_s = caller_token_expiry(&api, params.ttl, previous_ttl_s, now_s)?;
    caller.creator = Some(Creator::from(&api.user));
    caller.token_hash = bearer_secret::hash_secret(&token);
    caller.created_s = now_s;
    caller.is_token_declared = false;
    caller.scram_verifier = Some(derive_scram_verifier(&api, &token).await?);

    let groups = granted_groups(&api, slice::from_ref(&caller)).await?;
    api.audit
        .record_new_value(describe_expiry(caller.expires_s));

    let write = CallerWrite::Rotate(&previous);
    let (response, _) = save_with_token(&api, write, &caller, &groups, token).await?;
    Ok(response)
}

async fn delete_caller(
    api: ScopedApi,
    params: DeleteCallerRequest,
) -> Result<DeleteCallerResponse, Problem> {
    let caller = api.find_caller(&params.caller).await?;
    warn_if_owned(&api, "caller", &caller.label(), caller.id).await?;
    let store = prepare_deletion(&api, &caller)?;
    store.callers().delete(caller.id).await?;
    Ok(DeleteCallerResponse {})
}

/// Returns the handle that deletes `caller` with its audit entry.
pub(super) fn prepare_deletion<'a>(
    api: &'a ScopedApi,
    caller: &CallerRecord,
) -> Result<&'a Store, Problem> {
    api.audit.set_scope(&caller.scope);
    let store = api.store.checked_for_scope(&caller.scope)?;
    api.audit
        .record_old_value(format_args!("caller {}", caller.id));
    Ok(store)
}

/// Saves a caller that has a new token, and returns the response and the caller's dedicated ports.
///
/// The response is staged before each attempt, so that a retried request receives the same token.
async fn save_with_token(
    api: &ScopedApi,
    write: CallerWrite<'_>,
    caller: &CallerRecord,
    groups: &BTreeMap<GroupId, GroupRecord>,
    token: String,
) -> Result<(CallerToken, Vec<PortRecord>), Problem> {
    let ports = save_caller(api, write, caller, &|ports| {
        let kind = if caller.is_lease {
            ChangeKind::Lease
        } else {
            ChangeKind::Administration
        };
        let response = build_token_response(api, caller, groups, ports, token.clone());
        api.stage_response(&response, kind);
    })
    .await?;

    let response = build_token_response(api, caller, groups, &ports_of(&ports), token);
    Ok((response, ports))
}

/// Saves `caller`, and returns its dedicated ports. Calls `before_save` with the new ports before
/// each attempt.
async fn save_caller(
    api: &ScopedApi,
    write: CallerWrite<'_>,
    caller: &CallerRecord,
    before_save: &(dyn Fn(&[DedicatedPort]) + Sync),
) -> Result<Vec<PortRecord>, Problem> {
    let store = api.store.checked_for_scope(&caller.scope)?;
    if caller.dedicated_port.is_some() {
        if let Some(index) = caller
            .allow
            .iter()
            .position(|grant| grant.resource.is_none())
        {
            let message =
                "must name one resource, because the caller has a dedicated port for each";
            return Err(Problem::invalid_field(&format!("allow[{index}]"), message));
        }

        let previous = match write {
            CallerWrite::Create => None,
            CallerWrite::Update(previous) | CallerWrite::Rotate(previous) => Some(previous),
        };
        return Ok(api
            .context
            .ingress
            .lease_ports(store, previous, caller, before_save)
            .await?);
    }

    before_save(&[]);
    let callers = store.callers();
    match write {
        CallerWrite::Create if caller.is_lease => {
            // Without a port, the quarantine does not matter.
            let port = None;
            let quarantine_s = 0;
            store.create_lease(caller, port, quarantine_s).await?;
        }
        CallerWrite::Create => callers.create(caller).await?,
        CallerWrite::Update(_) => callers.update(caller).await?,
        CallerWrite::Rotate(_) => callers.rotate_token(caller).await?,
    }
    Ok(Vec::new())
}

/// Returns the groups that `callers` have grants for.
async fn granted_groups(
    api: &ScopedApi,
    callers: &[CallerRecord],
) -> Result<BTreeMap<GroupId, GroupRecord>, Problem> {
    let grants = callers.iter().flat_map(|caller| &caller.allow);
    let ids: Vec<_> = grants.map(|grant| grant.group).collect();
    Ok(api.store.groups_by_id(&ids).await?)
}

/// Returns the dedicated ports of `callers`. Viewers get none, because a port grants access.
async fn visible_ports(
    api: &ScopedApi,
    callers: &[CallerRecord],
) -> Result<BTreeMap<CallerId, Vec<DedicatedPort>>, Problem> {
    if api.user.role < UserRole::Operator {
        return Ok(BTreeMap::new());
    }

    let mut ports: BTreeMap<_, _> = callers
        .iter()
        .filter(|caller| caller.dedicated_port.is_some() && !caller.is_expired(now_s()))
        .map(|caller| (caller.id, Vec::new()))
        .collect();
    if ports.is_empty() {
        return Ok(ports);
    }

    let store = api.store.unscoped();
    let ids = ports.keys().copied().collect();
    for (caller, port) in store.dedicated_ports().list_held_by(ids).await? {
        ports.entry(caller).or_default().push(port);
    }
    Ok(ports)
}

/// Returns when a token issued at `now_s` expires. `default_s` is its lifetime if `ttl` is absent.
///
/// # Errors
/// Fails if `ttl` exceeds the gateway's maximum.
pub(super) fn caller_token_expiry(
    api: &ScopedApi,
    ttl: Option<time::Duration>,
    default_s: Option<u64>,
    now_s: u64,
) -> Result<Option<u64>, Problem> {
    let ttl_s = validate::duration_seconds("ttl", ttl, MAX_CALLER_LIFETIME)?;
    let max = api.context.config.max_caller_lifetime;
    if let Some(max) = max.filter(|max| ttl_s > Some(max.as_secs())) {
        let message = format!(
            "must be at most {}, this gateway's maximum caller lifetime",
            format_duration(max)
        );
        return Err(Problem::invalid_field("ttl", message));
    }
    let expires_s = ttl_s
        .or(default_s)
        .filter(|ttl| *ttl > 0)
        .map(|ttl| now_s + ttl);
    Ok(cap_expiry(expires_s, max, now_s))
}

/// Reads the groups that `entries` name by ID, as the SDKs do, with one statement.
pub(super) async fn find_groups_granted_by_id(
    api: &ScopedApi,
    entries: &[String],
) -> Result<BTreeMap<GroupId, GroupRecord>, Problem> {
    let ids: Vec<GroupId> = entries
        .iter()
        .take(MAX_GRANTS)
        .filter_map(|entry| entry.rsplit_once('/')?.0.parse().ok())
        .collect();
    api.find_groups_by_id(&ids).await
}

/// Returns the scope of a new caller. The customer is looked up only if it owns none of `groups`.
pub(super) async fn find_caller_scope(
    api: &ScopedApi,
    customer: &str,
    groups: &BTreeMap<GroupId, GroupRecord>,
) -> Result<Scope, Problem> {
    if customer.is_empty() {
        return Ok(api.store.scope().clone());
    }
    let known = groups
        .values()
        .filter_map(|group| group.customer.clone())
        .find(|owner| owner.id.to_string() == customer || owner.name.as_str() == customer)
        .map(Scope::Customer);
    match known.filter(|scope| api.store.scope().contains(scope)) {
        Some(scope) => Ok(scope),
        None => api.find_customer_scope(customer).await,
    }
}

/// Resolves one caller's `GROUP/RESOURCE` grants, and collects their groups.
pub(super) struct GrantResolver<'a> {
    api: &'a ScopedApi,
    /// The caller's scope, which must contain every granted group.
    scope: &'a Scope,
    groups: BTreeMap<GroupId, GroupRecord>,
}

impl<'a> GrantResolver<'a> {
    /// A grant that names one of `groups` by ID needs no lookup.
    pub(super) fn new(
        api: &'a ScopedApi,
        scope: &'a Scope,
        groups: BTreeMap<GroupId, GroupRecord>,
    ) -> Self {
        Self { api, scope, groups }
    }

    /// Resolves the request's `allow` field.
    async fn resolve_all(&mut self, entries: &[String]) -> Result<Vec<ResourceGrant>, Problem> {
        if entries.is_empty() || entries.len() > MAX_GRANTS {
            let message = format!("must have between 1 and {MAX_GRANTS} entries");
            return Err(Problem::invalid_field("allow", message));
        }

        let mut grants = Vec::new();
        for (index, text) in entries.iter().enumerate() {
            let field = format!("allow[{index}]");
            grants.push(self.resolve(&field, text).await?);
        }
        Ok(grants)
    }

    /// Resolves the grant in the request's `field`.
    ///
    /// # Errors
    /// Fails if the group is outside the caller's scope or the resource does not exist.
    pub(super) async fn resolve(
        &mut self,
        field: &str,
        text: &str,
    ) -> Result<ResourceGrant, Problem> {
        let (group, resource) = split_grant(field, text)?;

        let group = self.find_group(group).await?;
        if !self.scope.contains_group(&group) {
            let message = format!(
                "group `{}` does not belong to the same customer as the caller",
                group.label()
            );
            return Err(Problem::invalid_field(field, message));
        }

        let resource = match resource {
            "*" => None,
            name => Some(validate::parse_field::<Name>(field, name)?),
        };

        // Any name is accepted before the group's first agent, which may declare the resource.
        let table = routing_table(self.api, &group);
        if let Some(name) = &resource
            && !table.resources.contains_key(name)
            && !table.members.is_empty()
        {
            return Err(Problem::not_found("resource", text));
        }

        let grant = ResourceGrant {
            group: group.id,
            resource,
        };
        self.groups.insert(group.id, group);
        Ok(grant)
    }

    /// Returns the initial groups and those of all resolved grants.
    pub(super) fn into_groups(self) -> BTreeMap<GroupId, GroupRecord> {
        self.groups
    }

    /// Finds a group, and leaves the audit entry in the caller's scope.
    async fn find_group(&self, text: &str) -> Result<GroupRecord, Problem> {
        let group = match text.parse().ok().and_then(|id| self.groups.get(&id)) {
            Some(known) => known.clone(),
            None => find_granted_group(self.api, text, self.scope).await?,
        };

        // A lookup assigns the audit entry to the group, whose users must not see the other grants.
        self.api.audit.set_scope(self.scope);
        Ok(group)
    }
}

/// Splits a grant into its group and its resource.
fn split_grant<'a>(field: &str, text: &'a str) -> Result<(&'a str, &'a str), Problem> {
    match text.rsplit_once('/') {
        Some((group, resource)) if !group.is_empty() => Ok((group, resource)),
        _ => {
            let message = format!("expected GROUP/RESOURCE or GROUP/*, got `{text}`");
            Err(Problem::invalid_field(field, message))
        }
    }
}

/// Finds a group, preferring one of the caller's own customer. Many customers use the same group
/// name.
async fn find_granted_group(
    api: &ScopedApi,
    text: &str,
    scope: &Scope,
) -> Result<GroupRecord, Problem> {
    if let Scope::Customer(customer) = scope
        && !text.contains('/')
        && text.parse::<GroupId>().is_err()
    {
        match api.find_group(&format!("{}/{text}", customer.name)).await {
            Err(problem) if problem.code == Code::NotFound => {}
            result => return result,
        }
    }
    api.find_group(text).await
}

fn build_token_response(
    api: &ScopedApi,
    caller: &CallerRecord,
    groups: &BTreeMap<GroupId, GroupRecord>,
    ports: &[DedicatedPort],
    token: String,
) -> CallerToken {
    let endpoints = list_endpoints(api, caller, groups.values().collect(), ports, &token);
    CallerToken {
        caller: Some(caller_to_proto(api, caller, groups, ports)),
        token,
        endpoints,
    }
}

fn caller_to_proto(
    api: &ScopedApi,
    caller: &CallerRecord,
    groups: &BTreeMap<GroupId, GroupRecord>,
    ports: &[DedicatedPort],
) -> Caller {
    let dedicated_ports = ports.iter().map(|port| v1::DedicatedPort {
        resource: format_resource_path(groups, port.group, port.resource.as_str()),
        host: dedicated_host(api),
        port: port.port.into(),
    });

    Caller {
        id: caller.id.to_string(),
        name: caller.label(),
        allow: format_grants(caller, groups),
        create_time: time::from_seconds(caller.created_s),
        expire_time: caller.expires_s.and_then(time::from_seconds),
        created_by: creator_name(caller.creator.as_ref()),
        dedicated_port: caller.dedicated_port.is_some(),
        allowed_networks: caller
            .dedicated_port
            .as_ref()
            .map(SourceAcl::cidr_ranges)
            .unwrap_or_default(),
        dedicated_ports: dedicated_ports.collect(),
        lease: caller.is_lease,
    }
}

/// Formats the caller's grants as `GROUP/RESOURCE` or `GROUP/*`.
fn format_grants(caller: &CallerRecord, groups: &BTreeMap<GroupId, GroupRecord>) -> Vec<String> {
    caller
        .allow
        .iter()
        .map(|grant| {
            let resource = grant.resource.as_ref().map_or("*", Name::as_str);
            format_resource_path(groups, grant.group, resource)
        })
        .collect()
}

/// Formats `GROUP/RESOURCE`, with the ID of a group that is not in `groups`.
fn format_resource_path(
    groups: &BTreeMap<GroupId, GroupRecord>,
    id: GroupId,
    resource: &str,
) -> String {
    match groups.get(&id) {
        Some(group) => format!("{}/{resource}", group.label()),
        None => format!("{id}/{resource}"),
    }
}

/// Runs PBKDF2 on a blocking thread, so that a burst of new callers does not delay other requests.
///
/// # Errors
/// Fails if the gateway stops first.
pub(super) async fn derive_scram_verifier(api: &ScopedApi, token: &str) -> Result<String, Problem> {
    let token = token.to_owned();
    let derived = api
        .account
        .run_blocking(move || ScramVerifier::from_token(&token).to_base64())
        .await;
    derived.map_err(|_| Problem::unavailable("stopping", "gateway is shutting down"))
}

/// Returns who may connect to a new caller's dedicated ports, or `None` if it is to have none.
pub(super) fn parse_port_sources(
    is_dedicated: bool,
    allowed: &[String],
) -> Result<Option<SourceAcl>, Problem> {
    const FIELD: &str = "allowed_networks";

    if !is_dedicated {
        if !allowed.is_empty() {
            return Err(Problem::invalid_field(FIELD, "requires `dedicated_port`"));
        }
        return Ok(None);
    }
    if allowed.is_empty() {
        return Ok(Some(SourceAcl::Open));
    }
    if allowed.len() > MAX_NETWORKS {
        let message = format!("must have at most {MAX_NETWORKS} entries");
        return Err(Problem::invalid_field(FIELD, message));
    }

    let networks = allowed.iter().enumerate().map(|(index, text)| {
        parse_network(text).ok_or_else(|| {
            let message =
                format!("invalid network `{text}`, expected an IP address or a CIDR range");
            Problem::invalid_field(&format!("{FIELD}[{index}]"), message)
        })
    });
    Ok(Some(SourceAcl::Networks(
        networks.collect::<Result<_, _>>()?,
    )))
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
        assert_eq!(
            [None, Some(900)].map(|expiry| cap_expiry(expiry, None, 100)),
            [None, Some(900)]
        );
    }
}
