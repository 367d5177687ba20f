//! Access to the store and the session log, filtered by a user's scope.
//!
//! Services cannot reach this data in any other way, so they cannot forget the scope check. Records
//! outside the scope behave as if they did not exist.

use std::{collections::BTreeSet, sync::Arc};

use tokio::task::yield_now;
use warren_core::{
    id::{AgentId, GroupId, TokenId, WebhookId},
    trace::TraceId,
};
use warren_proxy::sessions::{SessionCounts, SessionFilter, SessionLog, SessionRecord};
use warren_store::{
    AgentRecord, AuditFilter, AuditRecord, CallerRecord, CustomerRecord, EventFilter, EventRecord,
    GatewayRecord, GroupRecord, LockRecord, LockTarget, Result, Scope, Store, TokenRecord,
    UserRecord, WebhookRecord,
};

use super::{resource_metadata::ResourceMetadata, scoped_traffic::ScopedTraffic};
use crate::{context::AdminContext, error::Problem};

#[derive(Debug, Clone)]
pub(crate) struct ScopedStore {
    store: Store,
    sessions: SessionLog,
    scope: Scope,
}

impl ScopedStore {
    pub(crate) fn new(context: &AdminContext, scope: Scope) -> Self {
        Self {
            store: context.store.clone(),
            sessions: context.sessions.clone(),
            scope,
        }
    }

    /// The user's scope.
    pub(crate) const fn scope(&self) -> &Scope {
        &self.scope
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

    pub(crate) async fn customers(&self) -> Result<Vec<CustomerRecord>> {
        let mut customers = self.store.customers().list().await?;
        customers.retain(|customer| self.scope.contains_customer(customer.id));
        Ok(customers)
    }

    pub(crate) async fn groups(&self) -> Result<Vec<GroupRecord>> {
        let mut groups = self.store.groups().list().await?;
        groups.retain(|group| self.scope.contains_group(group));
        Ok(groups)
    }

    pub(crate) async fn group(&self, id: GroupId) -> Result<Option<GroupRecord>> {
        Ok(self
            .store
            .groups()
            .get(id)
            .await?
            .filter(|group| self.scope.contains_group(group)))
    }

    /// Returns the metadata of the resources of those `groups` that are in the scope.
    pub(crate) async fn resource_metadata(
        &self,
        groups: &[GroupRecord],
    ) -> Result<ResourceMetadata> {
        let visible = groups
            .iter()
            .filter(|group| self.scope.contains_group(group));
        let ids = visible.map(|group| group.id).collect::<BTreeSet<_>>();
        let rows = self.store.resource_metadata();
        let mut all = match ids.first() {
            Some(&id) if ids.len() == 1 => [(id, rows.list_in_group(id).await?)].into(),
            _ => rows.list().await?,
        };
        all.retain(|id, _| ids.contains(id));
        Ok(ResourceMetadata::new(all))
    }

    /// Lists the agents of all groups in the scope.
    pub(crate) async fn agents(&self) -> Result<Arc<[AgentRecord]>> {
        let agents = self.store.agents().list().await?;
        let Some(groups) = self.visible_group_ids().await? else {
            return Ok(agents);
        };
        Ok(agents
            .iter()
            .filter(|agent| groups.contains(&agent.group))
            .cloned()
            .collect())
    }

    pub(crate) async fn agent(&self, id: AgentId) -> Result<Option<AgentRecord>> {
        let Some(agent) = self.store.agents().get(id).await? else {
            return Ok(None);
        };
        Ok(self.contains_group(agent.group).await?.then_some(agent))
    }

    /// Lists the registration tokens of all groups in the scope.
    pub(crate) async fn tokens(&self) -> Result<Vec<TokenRecord>> {
        let mut tokens = self.store.tokens().list().await?;
        if let Some(groups) = self.visible_group_ids().await? {
            tokens.retain(|token| groups.contains(&token.group));
        }
        Ok(tokens)
    }

    pub(crate) async fn token(&self, id: TokenId) -> Result<Option<TokenRecord>> {
        let Some(token) = self.store.tokens().get(id).await? else {
            return Ok(None);
        };
        Ok(self.contains_group(token.group).await?.then_some(token))
    }

    pub(crate) async fn users(&self) -> Result<Vec<UserRecord>> {
        let mut users = self.store.users().list().await?;
        users.retain(|user| self.scope.contains(&user.scope));
        Ok(users)
    }

    pub(crate) async fn callers(&self) -> Result<Vec<CallerRecord>> {
        let mut callers = self.store.callers().list().await?;
        callers.retain(|caller| self.scope.contains(&caller.scope));
        Ok(callers)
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

    pub(crate) async fn stored_locks(&self) -> Result<Vec<LockRecord>> {
        Ok(self.filter_locks(self.store.locks().list_stored(self.scope.tenant()).await?))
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

    pub(crate) async fn webhooks(&self) -> Result<Vec<WebhookRecord>> {
        let mut webhooks = self.store.webhooks().list().await?;
        webhooks.retain(|webhook| self.scope.contains(&webhook.scope()));
        Ok(webhooks)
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

    /// Lists the callers whose ID or unqualified name is `text`.
    pub(crate) async fn callers_by_id_or_name(&self, text: &str) -> Result<Vec<CallerRecord>> {
        // Every ID is also a valid name.
        let Ok(text) = text.parse() else {
            return Ok(Vec::new());
        };
        let mut callers = self.store.callers().list_by_id_or_name(&text).await?;
        callers.retain(|caller| self.scope.contains(&caller.scope));
        Ok(callers)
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
            let is_in_scope = |actor: &str| {
                actor.starts_with(&format!("{scope_label}/"))
                    || ["agent ", "token "]
                        .iter()
                        .any(|kind| actor.starts_with(kind))
            };
            for entry in entries
                .iter_mut()
                .filter(|entry| !is_in_scope(&entry.actor))
            {
                entry.actor_id.clear();
                entry.address.clear();
            }
        }
        Ok(entries)
    }

    /// Lists all gateways, which are visible in every scope.
    pub(crate) async fn gateways(&self) -> Result<Vec<GatewayRecord>> {
        self.store.gateways().list().await
    }

    /// Returns this gateway's sessions that match `filter`, and the total number of open ones.
    pub(crate) async fn sessions(
        &self,
        filter: SessionFilter,
    ) -> Result<(Vec<SessionRecord>, usize)> {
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
    async fn search_sessions(&self, filter: &SessionFilter) -> (Vec<SessionRecord>, usize) {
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
        self.session_if_in_scope(self.search_sessions(&filter).await.0.pop())
            .await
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
            Scope::Customer(_) | Scope::Group(_) => Ok(Some(
                self.groups()
                    .await?
                    .into_iter()
                    .map(|group| group.id)
                    .collect(),
            )),
        }
    }
}
