//! Access to the store and the session log, filtered by a user's scope.
//!
//! The queries here treat records outside the scope as if they did not exist. For anything else, a
//! service takes the unfiltered store: from [`ScopedStore::checked_for_scope`] if it knows who owns
//! the records, or else from [`ScopedStore::unscoped`]. It must then limit its own queries.
//!
//! During an outage of the store, the reads that status needs are answered from the gateway's view.
//! Selections then fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use tokio::task::yield_now;
use warren_apply::ResourceMetadata;
use warren_core::{
    id::{AgentId, GroupId, Name, TokenId, WebhookId},
    metadata::{Metadata, MetadataFilter},
    trace::TraceId,
};
use warren_fleet::registry::Registry;
use warren_problem::Problem;
use warren_records::{SearchResult, SessionCounts, SessionFilter, SessionLog, SessionRecord};
use warren_store::{
    AgentRecord, AuditFilter, AuditRecord, CallerRecord, CustomerRecord, EventFilter, EventRecord,
    GatewayRecord, GroupRecord, Keys, LockRecord, LockTarget, Records, Result, Scope, Selection,
    Store, StoreError, TokenRecord, UserRecord, WebhookRecord, audit_writer::Actor,
    retention::clock::read_retention_time,
};

use super::scoped_traffic::ScopedTraffic;
use crate::context::AdminContext;

#[derive(Debug, Clone)]
pub(crate) struct ScopedStore {
    store: Store,
    registry: Registry,
    sessions: SessionLog,
    scope: Scope,
}

/// The ID and qualified name of a group in the user's scope.
#[derive(Debug, Clone)]
pub(crate) struct ListedGroup {
    pub(crate) id: GroupId,
    pub(crate) label: Arc<str>,
}

impl ListedGroup {
    /// Returns the key by which the store sorts groups.
    pub(crate) fn sort_key(&self) -> String {
        GroupRecord::sort_key_for_label(&self.label)
    }
}

impl From<&GroupRecord> for ListedGroup {
    fn from(group: &GroupRecord) -> Self {
        Self {
            id: group.id,
            label: group.label().into(),
        }
    }
}

impl ScopedStore {
    pub(crate) fn new(context: &AdminContext, scope: Scope) -> Self {
        Self {
            store: context.store.clone(),
            registry: context.registry.clone(),
            sessions: context.sessions.clone(),
            scope,
        }
    }

    /// Returns the same access through a handle that is derived from this one's.
    pub(super) fn map(&self, derive: impl FnOnce(&Store) -> Store) -> Self {
        Self {
            store: derive(&self.store),
            ..self.clone()
        }
    }

    pub(crate) const fn client_address(&self) -> Option<SocketAddr> {
        self.store.client_address()
    }

    /// The user's scope.
    pub(crate) const fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns the unfiltered store without any check. It is for keys that come from records in the
    /// user's scope, and for lookups that must span all scopes, such as whether a token is in use.
    pub(crate) const fn unscoped(&self) -> &Store {
        &self.store
    }

    /// Returns the unfiltered store, for reading or changing records that belong to `owner`. Fails
    /// if `owner` is outside the user's scope.
    pub(crate) fn checked_for_scope(&self, owner: &Scope) -> Result<&Store, Problem> {
        if self.scope.contains(owner) {
            return Ok(&self.store);
        }
        // Unreachable for handlers that got their records from this type.
        Err(Problem::not_found(
            "scope",
            &owner.label().unwrap_or_default(),
        ))
    }

    /// Like [`Self::checked_for_scope`], for records that belong to `group`.
    pub(crate) fn checked_for_group(&self, group: &GroupRecord) -> Result<&Store, Problem> {
        self.checked_for_scope(&Scope::from(group))
    }

    /// Returns the Unix time in seconds by `read_retention_time`.
    pub(crate) async fn read_trusted_time_s(&self) -> Result<u64> {
        Ok(read_retention_time(&self.store).await?.trusted_s)
    }

    /// Returns the lease with this ID from the view. It may have been released since.
    pub(crate) fn cached_lease(&self, id: &str) -> Option<CallerRecord> {
        let id = id.parse().ok()?;
        let caller = self
            .store
            .view()
            .read(|records| records.caller(id).cloned());
        caller.filter(|caller| caller.is_lease && self.scope.contains(&caller.scope))
    }

    /// Returns a group with its latest change, if the view is fresh and has `resource`.
    pub(crate) fn cached_group(&self, id: GroupId, resource: &Name) -> Option<(GroupRecord, u64)> {
        let view = self.store.view();
        if view.is_stale() {
            return None;
        }

        view.read(|records| {
            let group = records
                .group(id)
                .filter(|it| self.scope.contains_group(it))?;
            Some((group.clone(), records.change_with_resource(id, resource)?))
        })
    }

    pub(crate) fn customers(&self) -> Selection<'_, CustomerRecord> {
        self.store.select_customers(&self.scope)
    }

    pub(crate) fn groups(&self) -> Selection<'_, GroupRecord> {
        self.store.select_groups(&self.scope)
    }

    /// Returns the groups with these IDs.
    pub(crate) async fn groups_by_id(
        &self,
        ids: &[GroupId],
    ) -> Result<BTreeMap<GroupId, GroupRecord>> {
        let read = self.groups().find_by_groups(ids).await;
        let ids = Keys::Only(ids.iter().copied().collect());
        let groups = self
            .store
            .view()
            .or_cached(read, |records| Some(self.viewed_groups(records, &ids)))?;
        Ok(groups.into_iter().map(|group| (group.id, group)).collect())
    }

    fn viewed_groups(&self, records: &Records, ids: &Keys<GroupId>) -> Vec<GroupRecord> {
        let mut groups = records.groups_in(ids);
        groups.retain(|group| self.scope.contains_group(group));
        groups
    }

    /// Finds a group by ID, by `CUSTOMER/NAME`, or by a name that only one group has, after the
    /// store has failed to with `error`.
    pub(crate) fn find_group_in_view(&self, text: &str, error: StoreError) -> Result<GroupRecord> {
        self.store.view().or_cached(Err(error), |records| {
            let mut groups = self.viewed_groups(records, &Keys::All);
            let exact = groups
                .iter()
                .position(|group| group.label() == text || text.parse() == Ok(group.id));
            if let Some(position) = exact {
                return Some(groups.swap_remove(position));
            }

            groups.retain(|group| group.name.as_str() == text);
            if groups.len() == 1 {
                groups.pop()
            } else {
                None
            }
        })
    }

    /// Lists the groups within `owner` that match `filter`, in no particular order. The list of all
    /// groups comes from memory, so it may lack one that a peer gateway has just created.
    pub(crate) async fn list_groups(
        &self,
        owner: &Scope,
        filter: &MetadataFilter,
    ) -> Result<Vec<ListedGroup>> {
        if self.scope == Scope::All && *owner == Scope::All && *filter == MetadataFilter::default()
        {
            let all = self.registry.directory().stored_group_labels().into_iter();
            return Ok(all.map(|(id, label)| ListedGroup { id, label }).collect());
        }

        let read = self.groups().within(owner).matching(filter).labels().await;
        let found = self.store.view().or_cached(read, |records| {
            let groups = self.viewed_groups(records, &Keys::All).into_iter();
            let groups = groups.filter(|group| owner.contains_group(group));
            let labels = groups.map(|group| (group.id, group.label()));
            (*filter == MetadataFilter::default()).then(|| labels.collect())
        })?;
        Ok(found
            .into_iter()
            .map(|(id, label)| ListedGroup {
                id,
                label: label.into(),
            })
            .collect())
    }

    pub(crate) async fn group(&self, id: GroupId) -> Result<Option<GroupRecord>> {
        Ok(self
            .store
            .read_group(id)
            .await?
            .filter(|group| self.scope.contains_group(group)))
    }

    /// Returns the metadata of the resources of those `groups` that are in the scope.
    pub(crate) async fn resource_metadata(
        &self,
        groups: &[GroupRecord],
    ) -> Result<ResourceMetadata> {
        let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
        let read = self
            .resources_with_metadata()
            .find_by_groups(&ids)
            .await
            .map(|rows| {
                let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
                for (group, name, metadata) in rows {
                    all.entry(group).or_default().insert(name, metadata);
                }
                all
            });

        let all = self.store.view().or_cached(read, |records| {
            Some(records.resource_metadata(&self.ids_in_scope(records, &ids)))
        })?;
        Ok(ResourceMetadata::new(all))
    }

    fn ids_in_scope(&self, records: &Records, groups: &[GroupId]) -> Keys<GroupId> {
        let groups = groups.iter().filter_map(|id| records.group(*id));
        let visible = groups.filter(|group| self.scope.contains_group(group));
        Keys::Only(visible.map(|group| group.id).collect())
    }

    pub(crate) fn resources_with_metadata(&self) -> Selection<'_, (GroupId, Name, Metadata)> {
        self.store.select_resource_metadata(&self.scope)
    }

    pub(crate) fn agents(&self) -> Selection<'_, AgentRecord> {
        self.store.select_agents(&self.scope)
    }

    /// Lists a group's agents in order of enrollment, including revoked ones.
    pub(crate) async fn agents_in(&self, group: &GroupRecord) -> Result<Vec<AgentRecord>, Problem> {
        Ok(self
            .checked_for_group(group)?
            .read_agents_of(group.id)
            .await?)
    }

    /// Lists the agents of those `groups` that are in the scope, in no order.
    pub(crate) async fn agents_of_groups(&self, groups: &[GroupId]) -> Result<Vec<AgentRecord>> {
        let read = self.agents().find_by_groups(groups).await;
        self.store.view().or_cached(read, |records| {
            let agents = records.agents_in(&self.ids_in_scope(records, groups));
            Some(
                agents
                    .iter()
                    .map(|agent| AgentRecord::clone(agent))
                    .collect(),
            )
        })
    }

    pub(crate) async fn agent(&self, id: AgentId) -> Result<Option<AgentRecord>> {
        let Some(agent) = self.store.agents().get(id).await? else {
            return Ok(None);
        };
        Ok(self.contains_group(agent.group).await?.then_some(agent))
    }

    pub(crate) fn tokens(&self) -> Selection<'_, TokenRecord> {
        self.store.select_tokens(&self.scope)
    }

    pub(crate) async fn token(&self, id: TokenId) -> Result<Option<TokenRecord>> {
        let Some(token) = self.store.tokens().get(id).await? else {
            return Ok(None);
        };
        Ok(self.contains_group(token.group).await?.then_some(token))
    }

    pub(crate) fn users(&self) -> Selection<'_, UserRecord> {
        self.store.select_users(&self.scope)
    }

    pub(crate) fn callers(&self) -> Selection<'_, CallerRecord> {
        self.store.select_callers(&self.scope)
    }

    /// Returns the locks that this gateway enforces. One that another gateway has just removed may
    /// still be among them.
    pub(crate) async fn locks_in_effect(&self) -> Result<Vec<LockRecord>> {
        Ok(self.filter_locks(
            self.store
                .locks()
                .list_in_effect(self.scope.tenant())
                .await?,
        ))
    }

    /// Returns the locks of the tenant that `target` belongs to, or else of the user's own.
    pub(crate) async fn stored_locks(&self, target: &Scope) -> Result<Vec<LockRecord>> {
        let tenant = target.tenant().or(self.scope.tenant());
        Ok(self.filter_locks(self.store.locks().list_stored(tenant).await?))
    }

    /// Keeps the locks of the targets in the scope, and that of a group's customer.
    fn filter_locks(&self, mut locks: Vec<LockRecord>) -> Vec<LockRecord> {
        locks.retain(|lock| match (&self.scope, &lock.target) {
            (Scope::All, _) => true,
            (Scope::Customer(own), _) => lock.customer == Some(own.id),
            (Scope::Group(own), LockTarget::Customer(id)) => {
                own.customer.as_ref().is_some_and(|own| own.id == *id)
            }
            (Scope::Group(own), _) => lock.group == Some(own.id),
        });
        locks
    }

    pub(crate) fn webhooks(&self) -> Selection<'_, WebhookRecord> {
        self.store.select_webhooks(&self.scope)
    }

    pub(crate) async fn webhook(&self, id: WebhookId) -> Result<Option<WebhookRecord>> {
        Ok(self
            .store
            .webhooks()
            .get(id)
            .await?
            .filter(|webhook| self.scope.contains(&webhook.scope())))
    }

    pub(crate) async fn lifecycle_events(&self, filter: EventFilter) -> Result<Vec<EventRecord>> {
        self.store
            .lifecycle_events()
            .list(&EventFilter {
                scope: self.scope.clone(),
                ..filter
            })
            .await
    }

    /// Queries the audit log within the scope. Actions by users outside the scope are included, but
    /// without their IDs and addresses.
    pub(crate) async fn query_audit_log(&self, filter: AuditFilter) -> Result<Vec<AuditRecord>> {
        let mut entries = self
            .store
            .audit_log()
            .query(&AuditFilter {
                scope: self.scope.clone(),
                ..filter
            })
            .await?;

        if let Some(scope_label) = self.scope.label() {
            for entry in &mut entries {
                if !is_actor_in_scope(&entry.actor, &scope_label) {
                    entry.actor_id.clear();
                    entry.address.clear();
                }
            }
        }

        Ok(entries)
    }

    /// Lists all gateways, which are visible in every scope.
    pub(crate) async fn gateways(&self) -> Result<Vec<GatewayRecord>> {
        let read = self.store.gateways().list().await;
        self.store
            .view()
            .or_cached(read, |records| Some(records.gateways()))
    }

    /// Returns this gateway's sessions that match `filter`, and the total number of open ones.
    pub(crate) async fn sessions(&self, filter: SessionFilter) -> Result<SearchResult> {
        let filter = SessionFilter {
            within: self.visible_group_ids().await?,
            ..filter
        };
        Ok(self.search_sessions(&filter).await)
    }

    /// Locks this gateway's traffic history for reading.
    pub(crate) fn traffic(&self) -> ScopedTraffic<'_> {
        ScopedTraffic::new(&self.sessions, &self.scope)
    }

    /// Returns the number of all open sessions on this gateway, or `None` unless the scope is
    /// global.
    pub(crate) fn open_session_count(&self) -> Option<usize> {
        (self.scope == Scope::All).then(|| self.sessions.open_session_count())
    }

    /// Counts the sessions in the scope that match a filter with a `count_interval_s`.
    pub(crate) async fn session_counts(&self, filter: SessionFilter) -> Result<SessionCounts> {
        let filter = SessionFilter {
            within: self.visible_group_ids().await?,
            ..filter
        };
        let mut search = self.sessions.search(&filter);
        while search.step() {
            yield_now().await;
        }
        Ok(search.into_counts())
    }

    /// Searches the session log, yielding regularly so that sessions on this thread make progress.
    async fn search_sessions(&self, filter: &SessionFilter) -> SearchResult {
        let mut search = self.sessions.search(filter);
        while search.step() {
            yield_now().await;
        }
        search.finish()
    }

    pub(crate) async fn session(&self, number: u64) -> Result<Option<SessionRecord>> {
        self.session_if_in_scope(self.sessions.get(number)).await
    }

    pub(crate) async fn session_by_trace(&self, trace: TraceId) -> Result<Option<SessionRecord>> {
        // Take the newest. A trace has several records if a peer gateway retried the session.
        let filter = SessionFilter {
            trace: Some(trace),
            ended: true,
            limit: 1,
            ..Default::default()
        };
        let newest = self.search_sessions(&filter).await.sessions.pop();
        self.session_if_in_scope(newest).await
    }

    async fn session_if_in_scope(
        &self,
        session: Option<SessionRecord>,
    ) -> Result<Option<SessionRecord>> {
        let Some(session) = session else {
            return Ok(None);
        };
        Ok(self.contains_group(session.group).await?.then_some(session))
    }

    /// Whether a group is in the scope. A deleted group is visible only with global scope.
    async fn contains_group(&self, group: GroupId) -> Result<bool> {
        Ok(self.scope == Scope::All || self.group(group).await?.is_some())
    }

    /// Returns the IDs of the groups in the scope, or `None` for global scope.
    async fn visible_group_ids(&self) -> Result<Option<BTreeSet<GroupId>>> {
        match self.scope {
            Scope::All => Ok(None),
            Scope::Customer(_) | Scope::Group(_) => {
                let groups = self
                    .list_groups(&self.scope, &MetadataFilter::default())
                    .await?;
                Ok(Some(groups.into_iter().map(|group| group.id).collect()))
            }
        }
    }
}

/// Whether the actor of an audit entry is a user in the scope, an agent or a registration token.
fn is_actor_in_scope(actor: &str, scope_label: &str) -> bool {
    actor.starts_with(&format!("{scope_label}/")) || Actor::is_agent_or_token(actor)
}
