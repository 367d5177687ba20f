//! Reads what a document is planned against: the objects that it names or owns, and those that
//! could conflict with them.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
};

use tokio::task::yield_now;
use warren_apply::{
    document::{DeclaredUser, ScopedName, SetupDocument, qualify_group},
    patch::tree_of,
    plan::{CurrentState, GroupSetup},
};
use warren_core::id::{CallerId, CustomerId, GroupId, UserId, WebhookId};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_identity::bearer_secret::hash_secret;
use warren_problem::Problem;
use warren_store::{
    CallerRecord, CustomerRecord, GroupRecord, LockTarget, Scope, SetupOwner, TokenState,
    UserRecord, WebhookRecord, clock::now_s,
};

use crate::{
    api::{ScopedApi, group_agent_status::routing_table},
    grpc::users::own_expiry,
};

/// The objects of which a document's owner has any part. Some may no longer exist.
struct OwnedObjects {
    customers: BTreeSet<CustomerId>,
    groups: BTreeSet<GroupId>,
    callers: BTreeSet<CallerId>,
    users: BTreeSet<UserId>,
    webhooks: BTreeSet<WebhookId>,
}

impl OwnedObjects {
    /// Sorts the IDs by kind. The store keeps them all in one column.
    fn parse(ids: &[String]) -> Self {
        Self {
            customers: ids_of_kind(ids),
            groups: ids_of_kind(ids),
            callers: ids_of_kind(ids),
            users: ids_of_kind(ids),
            webhooks: ids_of_kind(ids),
        }
    }
}

fn ids_of_kind<Id: FromStr + Ord>(ids: &[String]) -> BTreeSet<Id> {
    ids.iter().filter_map(|id| id.parse().ok()).collect()
}

pub(super) async fn load_current_state(
    api: &ScopedApi,
    document: &SetupDocument,
    owner: Option<&SetupOwner>,
) -> Result<CurrentState, Problem> {
    let store = api.store.unscoped();
    let owned_ids = match owner {
        Some(owner) => store.owners().list_objects_of(owner).await?,
        None => Vec::new(),
    };
    let owned = OwnedObjects::parse(&owned_ids);

    let customers = find_customers(api, document, &owned).await?;
    let callers = find_callers(api, document, &owned).await?;
    let users = find_users(api, document, &owned).await?;
    let webhooks = find_webhooks(api, document, &owned).await?;
    let groups = find_groups(api, document, &customers, &callers, &owned).await?;

    // The groups' configs are read from this gateway's copy below.
    let ids: BTreeSet<_> = groups.iter().map(|group| group.id).collect();
    api.context
        .control
        .refresh_groups(|group| ids.contains(&group))
        .await?;

    let occupied = find_occupied(api, document, &customers, &groups, &owned).await?;

    let mut objects = BTreeSet::from_iter(owned_ids);
    objects.extend(customers.iter().map(|customer| customer.id.to_string()));
    objects.extend(groups.iter().map(|group| group.id.to_string()));
    objects.extend(callers.iter().map(|caller| caller.id.to_string()));
    objects.extend(users.iter().map(|user| user.id.to_string()));
    objects.extend(webhooks.iter().map(|webhook| webhook.id.to_string()));

    let own_expiry_s = if document.users.is_empty() {
        None
    } else {
        own_expiry(api).await?
    };
    Ok(CurrentState {
        owners: store.owners().find(objects.into_iter().collect()).await?,
        locked_callers: find_locked_callers(api, &callers).await?,
        other_tokens: find_other_tokens(api, document, &callers).await?,
        revocations: store.revocations().journal().clone(),
        resource_metadata: api.store.resource_metadata(&groups).await?,
        groups: load_setups(api, groups).await?,
        customers,
        callers,
        users,
        webhooks,
        occupied,
        own_expiry_s,
    })
}

/// Returns the callers that the document declares or owns.
async fn find_callers(
    api: &ScopedApi,
    document: &SetupDocument,
    owned: &OwnedObjects,
) -> Result<Vec<CallerRecord>, Problem> {
    let labels: Vec<_> = document
        .callers
        .iter()
        .map(|caller| label_of(api, &caller.name))
        .collect();
    Ok(api
        .store
        .callers()
        .find_by_ids_or_labels(&owned.callers, &labels)
        .await?)
}

/// Returns the users that the document declares or owns.
async fn find_users(
    api: &ScopedApi,
    document: &SetupDocument,
    owned: &OwnedObjects,
) -> Result<Vec<UserRecord>, Problem> {
    let labels: Vec<_> = document
        .users
        .iter()
        .map(|user| user_label(api, user))
        .collect();
    Ok(api
        .store
        .users()
        .find_by_ids_or_labels(&owned.users, &labels)
        .await?)
}

/// Returns the webhooks that the document declares or owns.
async fn find_webhooks(
    api: &ScopedApi,
    document: &SetupDocument,
    owned: &OwnedObjects,
) -> Result<Vec<WebhookRecord>, Problem> {
    let labels: Vec<_> = document
        .webhooks
        .iter()
        .map(|webhook| label_of(api, &webhook.name))
        .collect();
    Ok(api
        .store
        .webhooks()
        .find_by_ids_or_labels(&owned.webhooks, &labels)
        .await?)
}

async fn find_locked_callers(
    api: &ScopedApi,
    callers: &[CallerRecord],
) -> Result<BTreeSet<CallerId>, Problem> {
    if callers.is_empty() {
        return Ok(BTreeSet::new());
    }

    let mut locked = BTreeSet::new();
    for lock in api.store.locks_in_effect().await? {
        if let LockTarget::Caller(id) = lock.target {
            locked.insert(id);
        }
    }
    Ok(locked)
}

/// Returns the IDs of the `owned` customers and groups that have left the document, and have
/// secrets, valid registration tokens, or callers, users or webhooks of others. Deleting them would
/// delete those too.
async fn find_occupied(
    api: &ScopedApi,
    document: &SetupDocument,
    customers: &[CustomerRecord],
    groups: &[GroupRecord],
    owned: &OwnedObjects,
) -> Result<BTreeSet<String>, Problem> {
    let names: BTreeSet<_> = document
        .customers
        .iter()
        .map(|customer| &customer.name)
        .collect();
    let labels: BTreeSet<_> = document
        .groups
        .iter()
        .map(|group| label_of(api, &group.name))
        .collect();

    let mut containers = Vec::new();
    for customer in customers {
        if owned.customers.contains(&customer.id) && !names.contains(&customer.name) {
            containers.push(Container {
                id: customer.id.to_string(),
                scope: Scope::Customer(customer.clone().into()),
                has_secrets: false,
            });
        }
    }
    for group in groups {
        if owned.groups.contains(&group.id) && !labels.contains(&group.label()) {
            containers.push(Container {
                id: group.id.to_string(),
                scope: Scope::from(group),
                has_secrets: routing_table(api, group).config.secrets().next().is_some(),
            });
        }
    }

    let mut occupied = BTreeSet::new();
    for container in containers {
        if container.is_occupied(api, owned).await? {
            occupied.insert(container.id);
        }
    }
    Ok(occupied)
}

/// A customer or a group that has left the document.
struct Container {
    id: String,
    scope: Scope,
    has_secrets: bool,
}

impl Container {
    /// Whether it contains anything other than the `owned` objects.
    async fn is_occupied(&self, api: &ScopedApi, owned: &OwnedObjects) -> Result<bool, Problem> {
        let tokens = api.store.tokens().within(&self.scope);
        let has_tokens = tokens.in_state(TokenState::Active, now_s()).count().await? > 0;
        let callers = api.store.callers().within(&self.scope).all().await?;
        let users = api.store.users().within(&self.scope).all().await?;
        let webhooks = api.store.webhooks().within(&self.scope).all().await?;

        Ok(self.has_secrets
            || has_tokens
            || callers
                .iter()
                .any(|caller| !caller.is_lease && !owned.callers.contains(&caller.id))
            || users.iter().any(|user| !owned.users.contains(&user.id))
            || webhooks
                .iter()
                .any(|webhook| !owned.webhooks.contains(&webhook.id)))
    }
}

/// Returns the customers that the document names or owns, or whose external IDs it declares.
async fn find_customers(
    api: &ScopedApi,
    document: &SetupDocument,
    owned: &OwnedObjects,
) -> Result<Vec<CustomerRecord>, Problem> {
    let store = &api.store;
    if *store.scope() != Scope::All {
        return Ok(store.customers().all().await?);
    }

    let names = document.referenced_customers();
    let external_ids: Vec<_> = document
        .customers
        .iter()
        .filter_map(|customer| customer.metadata.external_id.clone())
        .collect();

    let mut found = store.customers().find_by_names(names).await?;
    found.extend(
        store
            .customers()
            .find_by_external_ids(&external_ids)
            .await?,
    );
    found.extend(store.customers().find_by_ids(&owned.customers).await?);

    found.sort_by(|one, other| one.name.cmp(&other.name));
    found.dedup_by_key(|customer| customer.id);
    Ok(found)
}

/// Returns the groups of `customers`, those that the document owns, those that it or `callers` name,
/// and those that have an external ID, a port or a ServiceAccount that the document may claim.
async fn find_groups(
    api: &ScopedApi,
    document: &SetupDocument,
    customers: &[CustomerRecord],
    callers: &[CallerRecord],
    owned: &OwnedObjects,
) -> Result<Vec<GroupRecord>, Problem> {
    let declared = &document.groups;
    let customer_ids: Vec<_> = customers.iter().map(|customer| customer.id).collect();
    let labels: Vec<_> = declared
        .iter()
        .map(|group| label_of(api, &group.name))
        .chain(document.referenced_groups().map(str::to_owned))
        .collect();
    let granted: Vec<_> = callers
        .iter()
        .flat_map(|caller| &caller.allow)
        .map(|grant| grant.group)
        .collect();
    let external_ids: Vec<_> = declared
        .iter()
        .filter_map(|group| group.metadata.external_id.clone())
        .collect();
    let ports: Vec<_> = declared
        .iter()
        .flat_map(|group| group.listen.values())
        .map(|address| address.port)
        .collect();

    let store = &api.store;
    let mut found = store.groups().find_by_customers(&customer_ids).await?;
    found.extend(store.groups().find_by_labels(&labels).await?);
    found.extend(store.groups().find_by_groups(&granted).await?);
    found.extend(store.groups().find_by_ids(&owned.groups).await?);
    found.extend(
        store
            .groups()
            .without_customer()
            .find_by_external_ids(&external_ids)
            .await?,
    );
    found.extend(store.groups().find_by_ports(&ports).await?);
    if declared
        .iter()
        .any(|group| group.service_accounts.is_some())
    {
        found.extend(store.groups().find_with_service_accounts().await?);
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
    let mut hashes: Vec<_> = tokens.map(hash_secret).collect();
    hashes.extend(document.users.iter().map(|user| hash_secret(&user.token)));

    // A token is unique across all scopes.
    let store = api.store.unscoped();
    let holders = store
        .select_callers(&Scope::All)
        .find_by_tokens(&hashes)
        .await?;
    let mut found: BTreeSet<_> = holders.iter().map(|caller| caller.token_hash).collect();
    for caller in callers {
        found.remove(&caller.token_hash);
    }

    let users = store
        .select_users(&Scope::All)
        .find_by_tokens(&hashes)
        .await?;
    found.extend(users.iter().map(|user| user.token.hash));
    Ok(found)
}

async fn load_setups(
    api: &ScopedApi,
    records: Vec<GroupRecord>,
) -> Result<Vec<GroupSetup>, Problem> {
    let store = api.store.unscoped();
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

    let mut groups = Vec::new();
    for record in records {
        // Converting every group's config takes long enough to stall the sessions on this thread.
        yield_now().await;

        let table = routing_table(api, &record);
        let listen = table
            .config
            .resources()
            .filter(|(_, entry)| entry.listen.port != 0)
            .map(|(name, entry)| {
                (
                    name.clone(),
                    api.context.ingress.local_address(entry.listen),
                )
            })
            .collect();

        let own = agents.remove(&record.id).unwrap_or_default();
        let is_at_peer =
            api.is_served_by_peer(record.id) && own.iter().any(|id| connected.contains(id));
        groups.push(GroupSetup {
            config: tree_of(&table.config),
            listen,
            service_accounts: match rules.get(&record.id) {
                Some(encoded) => ServiceAccountRule::decode_all(encoded)?,
                None => Vec::new(),
            },
            agent_count: own.len(),
            is_offline: !is_at_peer && !table.quorum,
            record,
        });
    }
    Ok(groups)
}

/// Returns the qualified name of an object.
fn label_of(api: &ScopedApi, name: &ScopedName) -> String {
    match customer_of(api, name) {
        Some(customer) => format!("{customer}/{}", name.name),
        None => name.name.to_string(),
    }
}

fn user_label(api: &ScopedApi, user: &DeclaredUser) -> String {
    let Some(group) = &user.group else {
        return label_of(api, &user.name);
    };
    let group = qualify_group(customer_of(api, &user.name), group);
    format!("{group}/{}", user.name.name)
}

/// An object's customer defaults to the user's own.
fn customer_of(api: &ScopedApi, name: &ScopedName) -> Option<String> {
    let named = name.customer.as_ref().map(ToString::to_string);
    named.or_else(|| api.store.scope().label())
}
