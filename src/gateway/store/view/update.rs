//! The rows that one read of the feed changes in the view.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use warren_core::{
    id::{CallerId, CustomerId, GatewayId, GroupId, LockId, Name, UserId},
    metadata::Metadata,
    status::ResourceHistory,
};

use super::Records;
use crate::{
    AgentRecord, CallerRecord, Changes, CustomerRecord, GatewayRecord, GroupRecord, Keys,
    LockRecord, PortRecord, Result, Store, Table, UserRecord,
    repository::group_states::StoredGroup,
};

/// Replaces the values of some keys. A key without a value has been deleted.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Rows<K: Ord, V> {
    pub(super) keys: Keys<K>,
    pub(super) values: Vec<(K, V)>,
}

/// What is known of each resource of a group.
pub(super) type ByResource<T> = Arc<BTreeMap<Name, T>>;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Update {
    pub(super) settings: Rows<String, String>,
    pub(super) customers: Rows<CustomerId, Arc<CustomerRecord>>,
    pub(super) groups: Rows<GroupId, Arc<GroupRecord>>,
    pub(super) agents: Rows<GroupId, Vec<Arc<AgentRecord>>>,
    /// The outage file has these in another form, with only the config entries that have changed.
    #[serde(skip)]
    pub(super) group_states: Rows<GroupId, StoredGroup>,
    pub(super) resource_metadata: Rows<GroupId, ByResource<Metadata>>,
    pub(super) resource_history: Rows<GroupId, ByResource<ResourceHistory>>,
    pub(super) locks: Rows<LockId, LockRecord>,
    /// Each user, followed by its console sessions.
    pub(super) users: Rows<UserId, Vec<Arc<UserRecord>>>,
    pub(super) callers: Rows<CallerId, Arc<CallerRecord>>,
    pub(super) ports: Rows<u16, PortRecord>,
    pub(super) gateways: Rows<GatewayId, GatewayRecord>,
}

impl Update {
    /// Reads the rows that have changed. Of a config, it reads only the entries that `known` lacks.
    pub(super) async fn read(
        store: &Store,
        changes: &Changes,
        known: &RwLock<Records>,
    ) -> Result<Self> {
        let caller_ids = changes.keys(Table::Callers);
        let port_numbers = changes.keys(Table::Ports);

        // These two change most often, so they share a round trip. More reads at once would only
        // open more connections, and `try_join!` would close those of the reads that it cancels.
        let (callers, ports, others) = tokio::join!(
            store.callers().list_changed(&caller_ids),
            store.dedicated_ports().list_changed(&port_numbers),
            Box::pin(Self::read_others(store, changes, known)),
        );

        let mut callers = callers?;
        let journal = store.revocations().journal();
        journal.correct_callers(&mut callers, changes.read_at());
        Ok(Self {
            callers: Rows::shared(caller_ids, callers, |caller| caller.id),
            ports: Rows::new(
                port_numbers,
                ports?.into_iter().map(|it| (it.port.port, it)),
            ),
            ..others?
        })
    }

    async fn read_others(
        store: &Store,
        changes: &Changes,
        known: &RwLock<Records>,
    ) -> Result<Self> {
        let keys = changes.keys(Table::Settings);
        let rows = store.settings().list_changed(&keys).await?;
        let settings = Rows::new(keys, rows);

        let ids = changes.keys(Table::Customers);
        let rows = store.customers().list_changed(&ids).await?;
        let customers = Rows::shared(ids, rows, |customer| customer.id);

        let ids = changes.keys(Table::Groups);
        let rows = store.groups().list_changed(&ids).await?;
        let groups = Rows::shared(ids, rows, |group| group.id);

        let ids = changes.keys(Table::Agents);
        let mut rows = store.agents().list_changed(&ids).await?;
        rows.sort_by_key(|agent| (agent.enrolled_s, agent.id));
        let agents = Rows::grouped(ids, rows, |agent| agent.group);

        let ids = changes.keys(Table::GroupStates);
        let rows = store
            .group_states()
            .list_changed(&ids, |group| known.read().config(group))
            .await?;
        let group_states = Rows::new(ids, rows);

        let ids = changes.keys(Table::ResourceMetadata);
        let rows = store.resource_metadata().list_changed(&ids).await?;
        let resource_metadata = Rows::new(ids, rows.into_iter().map(|(id, all)| (id, all.into())));

        let ids = changes.keys(Table::ResourceHistory);
        let rows = store.resource_history().list_changed(&ids).await?;
        let resource_history = Rows::new(ids, rows.into_iter().map(|(id, all)| (id, all.into())));

        let ids = changes.keys(Table::Locks);
        let rows = store.locks().list_changed(&ids).await?;
        let locks = Rows::new(ids, rows.into_iter().map(|lock| (lock.id, lock)));

        let ids = changes.keys(Table::Users);
        let ids = ids.union(changes.keys(Table::ConsoleSessions));
        let mut rows = store.users().list_changed(&ids).await?;
        rows.extend(store.console_sessions().list_of_users(&ids).await?);
        let users = Rows::grouped(ids, rows, |user| user.id);

        let mut gateways = Rows::default();
        if changes.affects(Table::Gateways) {
            let mut rows = store.gateways().list().await?;
            // Heartbeats are not in the feed, so the view must not make a gateway look alive.
            for gateway in &mut rows {
                gateway.heartbeat_age_s = u64::MAX;
            }
            gateways = Rows::new(
                Keys::All,
                rows.into_iter().map(|gateway| (gateway.id, gateway)),
            );
        }

        Ok(Self {
            settings,
            customers,
            groups,
            agents,
            group_states,
            resource_metadata,
            resource_history,
            locks,
            users,
            gateways,
            ..Self::default()
        })
    }
}

impl<K: Ord + Clone, V: Clone> Rows<K, V> {
    pub(super) fn new(keys: Keys<K>, values: impl IntoIterator<Item = (K, V)>) -> Self {
        Self {
            keys,
            values: values.into_iter().collect(),
        }
    }

    /// Returns the rows that make any map equal to `map`.
    pub(super) fn all_of(map: &BTreeMap<K, V>) -> Self {
        Self::new(Keys::All, map.clone())
    }

    /// Returns the values that it has removed or replaced.
    pub(super) fn apply_to(&self, map: &mut BTreeMap<K, V>) -> Vec<V> {
        let removed = self.keys.remove_from(map);
        map.extend(self.values.iter().cloned());
        removed
    }
}

impl<K: Ord + Clone, T> Rows<K, Arc<T>> {
    fn shared(keys: Keys<K>, rows: Vec<T>, key: fn(&T) -> K) -> Self {
        Self::new(keys, rows.into_iter().map(|row| (key(&row), Arc::new(row))))
    }
}

impl<K: Ord + Clone, T> Rows<K, Vec<Arc<T>>> {
    fn grouped(keys: Keys<K>, rows: Vec<T>, key: fn(&T) -> K) -> Self {
        let mut values = BTreeMap::<K, Vec<_>>::new();
        for row in rows {
            values.entry(key(&row)).or_default().push(Arc::new(row));
        }
        Self::new(keys, values)
    }
}

impl<K: Ord, V> Default for Rows<K, V> {
    fn default() -> Self {
        Self {
            keys: Keys::Only([].into()),
            values: Vec::new(),
        }
    }
}
