//! Reads what a document is planned against: the objects that it names, and those that could
//! conflict with them. With `prune`, that is everything in the user's scope.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::yield_now;
use warren_core::id::Name;
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_identity::bearer_secret::hash_secret;
use warren_problem::Problem;
use warren_store::{CallerRecord, CustomerRecord, GroupRecord, Scope};

use super::{
    document::{ScopedName, SetupDocument},
    patch::tree_of,
    plan::{CurrentState, GroupSetup},
};
use crate::api::{ScopedApi, group_agent_status::routing_table};

pub(super) async fn load_current_state(
    api: &ScopedApi,
    document: &SetupDocument,
    prune: bool,
) -> Result<CurrentState, Problem> {
    let customers;
    let callers;
    let groups;
    if prune {
        customers = api.store.customers().all().await?;
        callers = api.store.callers().all().await?;
        groups = api.store.groups().all().await?;
    } else {
        customers = find_customers(api, document).await?;
        let labels = document
            .callers
            .iter()
            .map(|caller| label_of(api, &caller.name));
        callers = api
            .store
            .callers()
            .find_by_labels(&labels.collect::<Vec<_>>())
            .await?;
        groups = find_groups(api, document, &customers, &callers).await?;
    }
    Ok(CurrentState {
        other_tokens: find_other_tokens(api, document, &callers).await?,
        revocations: api
            .store
            .checked_for_scope(api.store.scope())?
            .revocations()
            .journal()
            .clone(),
        resource_metadata: api.store.resource_metadata(&groups).await?,
        groups: load_setups(api, groups).await?,
        customers,
        callers,
    })
}

/// Returns the customers that the document names, or whose external IDs it declares.
async fn find_customers(
    api: &ScopedApi,
    document: &SetupDocument,
) -> Result<Vec<CustomerRecord>, Problem> {
    if *api.store.scope() != Scope::All {
        return Ok(api.store.customers().all().await?);
    }
    let declared = document.customers.iter();
    let mut names: Vec<&Name> = declared.clone().map(|customer| &customer.name).collect();
    names.extend(
        document
            .groups
            .iter()
            .filter_map(|group| group.name.customer.as_ref()),
    );
    names.extend(
        document
            .callers
            .iter()
            .filter_map(|caller| caller.name.customer.as_ref()),
    );
    let external_ids: Vec<_> = declared
        .filter_map(|customer| customer.metadata.external_id.clone())
        .collect();
    let mut found = api.store.customers().find_by_names(names).await?;
    found.extend(
        api.store
            .customers()
            .find_by_external_ids(&external_ids)
            .await?,
    );
    found.sort_by(|one, other| one.name.cmp(&other.name));
    found.dedup_by_key(|customer| customer.id);
    Ok(found)
}

/// Returns the groups of `customers`, those that the document or `callers` name, and those that have
/// an external ID, a port or a ServiceAccount that the document may claim.
async fn find_groups(
    api: &ScopedApi,
    document: &SetupDocument,
    customers: &[CustomerRecord],
    callers: &[CallerRecord],
) -> Result<Vec<GroupRecord>, Problem> {
    let declared = &document.groups;
    let owners: Vec<_> = customers.iter().map(|customer| customer.id).collect();
    let mut labels: Vec<_> = declared
        .iter()
        .map(|group| label_of(api, &group.name))
        .collect();
    let grants = document.callers.iter().flat_map(|caller| &caller.allow);
    labels.extend(grants.filter_map(|(_, grant)| Some(grant.rsplit_once('/')?.0.to_owned())));
    let held = callers.iter().flat_map(|caller| &caller.allow);
    let granted: Vec<_> = held.map(|grant| grant.group).collect();
    let external_ids: Vec<_> = declared
        .iter()
        .filter_map(|group| group.metadata.external_id.clone())
        .collect();
    let addresses = declared.iter().flat_map(|group| group.listen.values());
    let ports: Vec<_> = addresses.map(|address| address.port).collect();

    let groups = || api.store.groups();
    let mut found = groups().find_by_customers(&owners).await?;
    found.extend(groups().find_by_labels(&labels).await?);
    found.extend(groups().find_by_groups(&granted).await?);
    found.extend(
        groups()
            .without_customer()
            .find_by_external_ids(&external_ids)
            .await?,
    );
    found.extend(groups().find_by_ports(&ports).await?);
    if declared
        .iter()
        .any(|group| group.service_accounts.is_some())
    {
        found.extend(groups().find_with_service_accounts().await?);
    }
    found.sort_by_cached_key(GroupRecord::label);
    found.dedup_by_key(|group| group.id);
    Ok(found)
}

/// Returns the hashes of the declared tokens that a user has, or a caller other than `callers`.
async fn find_other_tokens(
    api: &ScopedApi,
    document: &SetupDocument,
    callers: &[CallerRecord],
) -> Result<BTreeSet<[u8; 32]>, Problem> {
    let tokens = document
        .callers
        .iter()
        .filter_map(|caller| caller.token.as_deref());
    let hashes: Vec<_> = tokens.map(hash_secret).collect();
    // A token is unique across all scopes.
    let store = api.store.checked_for_scope(api.store.scope())?;
    let holders = store
        .select_callers(&Scope::All)
        .find_by_tokens(&hashes)
        .await?;
    let mut found: BTreeSet<_> = holders.iter().map(|caller| caller.token_hash).collect();
    for caller in callers {
        found.remove(&caller.token_hash);
    }
    let users = api.store.users().find_by_tokens(&hashes).await?;
    found.extend(users.iter().map(|user| user.token.hash));
    Ok(found)
}

async fn load_setups(
    api: &ScopedApi,
    records: Vec<GroupRecord>,
) -> Result<Vec<GroupSetup>, Problem> {
    let store = api.store.checked_for_scope(api.store.scope())?;
    let ids: Vec<_> = records.iter().map(|group| group.id).collect();
    let rules = BTreeMap::from_iter(api.store.groups().service_accounts_of(&ids).await?);
    let mut agents = BTreeMap::<_, Vec<_>>::new();
    for agent in api.store.agents().unrevoked().find_by_groups(&ids).await? {
        agents.entry(agent.group).or_default().push(agent.id);
    }
    let mut connected = BTreeSet::new();
    if store.is_shared() {
        let all = agents.values().flatten().copied().collect();
        connected = store.connected_agents().filter_connected(all).await?;
    }
    api.context.control.refresh_all().await?;
    let mut groups = Vec::new();
    for record in records {
        // Converting every group's config takes long enough to stall the sessions on this thread.
        yield_now().await;
        let table = routing_table(api, &record);
        let assigned = table
            .config
            .resources()
            .filter(|(_, known)| known.listen.port != 0);
        let listen = assigned
            .map(|(name, known)| {
                (
                    name.clone(),
                    api.context.ingress.local_address(known.listen),
                )
            })
            .collect();
        let own = agents.remove(&record.id).unwrap_or_default();
        let is_at_peer =
            api.is_served_by_peer(record.id) && own.iter().any(|id| connected.contains(id));
        groups.push(GroupSetup {
            config: tree_of(&table.config),
            listen,
            service_accounts: ServiceAccountRule::decode_all(
                rules.get(&record.id).map_or("[]", String::as_str),
            )?,
            agent_count: own.len(),
            is_offline: !is_at_peer && !table.quorum,
            record,
        });
    }
    Ok(groups)
}

/// Returns the qualified name of an object, whose customer defaults to the user's own.
fn label_of(api: &ScopedApi, ScopedName { customer, name }: &ScopedName) -> String {
    match customer
        .as_ref()
        .map(ToString::to_string)
        .or_else(|| api.store.scope().label())
    {
        Some(customer) => format!("{customer}/{name}"),
        None => name.to_string(),
    }
}
