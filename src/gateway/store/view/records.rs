//! The content of the view: all that a gateway needs to serve, to start and to report status.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use warren_core::{
    group::signed_config::SignedConfig,
    id::{AgentId, CallerId, CustomerId, GatewayId, GroupId, LockId, Name, Tenant, UserId},
    metadata::Metadata,
    status::ResourceHistory,
};

use super::update::{ByResource, Rows, Update};
use crate::{
    AgentRecord, CallerRecord, Credential, CustomerRecord, ExpiringToken, GatewayRecord,
    GroupRecord, Keys, LockRecord, PortRecord, RevocationJournal, Scope, TokenKind, UserRecord,
    clock::now_s, model::expiring_token::is_due_for_rotation,
    repository::group_states::StoredGroup,
};

/// How long an expired token counts as in use after a client has presented it, in seconds.
const EXPIRED_USE_S: u64 = 3_600;

/// SHA-256 of a token.
type TokenHash = [u8; 32];

/// The caller or user that a token was issued to. The token may have expired.
#[derive(Debug, Clone)]
pub enum TokenOwner {
    Caller(Arc<CallerRecord>),
    /// A console session appears as its user's only token.
    User(Arc<UserRecord>),
}

/// The content of a [`View`](super::View).
#[derive(Debug, Default)]
pub struct Records {
    /// Has the last word, because the rows can be from a standby, a backup or the local copy.
    journal: RevocationJournal,

    settings: BTreeMap<String, String>,
    customers: BTreeMap<CustomerId, Arc<CustomerRecord>>,
    groups: BTreeMap<GroupId, Arc<GroupRecord>>,
    agents: BTreeMap<GroupId, Vec<Arc<AgentRecord>>>,
    group_states: BTreeMap<GroupId, StoredGroup>,
    resource_metadata: BTreeMap<GroupId, ByResource<Metadata>>,
    resource_history: BTreeMap<GroupId, ByResource<ResourceHistory>>,
    locks: BTreeMap<LockId, LockRecord>,
    /// Each user's own record, followed by one for each of its console sessions.
    users: BTreeMap<UserId, Vec<Arc<UserRecord>>>,
    callers: BTreeMap<CallerId, Arc<CallerRecord>>,
    ports: BTreeMap<u16, PortRecord>,
    gateways: BTreeMap<GatewayId, GatewayRecord>,

    /// An index of `users` and `callers`.
    tokens: BTreeMap<TokenHash, TokenOwner>,
    /// An index of `callers`.
    caller_names: BTreeSet<(Name, TokenHash)>,
    /// When each token that is due for rotation was last looked up, in Unix seconds.
    last_used_s: Mutex<BTreeMap<TokenHash, u64>>,
}

impl TokenOwner {
    /// Returns when the owner's token with this hash expires, in Unix seconds. That is `u64::MAX` if
    /// it never does, and 0 if a user has no such token.
    pub fn expires_s(&self, hash: &TokenHash) -> u64 {
        match self {
            Self::Caller(caller) => caller.expires_s.unwrap_or(u64::MAX),
            Self::User(user) => user.matching_token_expiry(|own| own == hash).unwrap_or(0),
        }
    }

    const fn kind(&self) -> TokenKind {
        match self {
            Self::Caller(_) => TokenKind::Caller,
            Self::User(_) => TokenKind::User,
        }
    }

    fn label(&self) -> String {
        match self {
            Self::Caller(caller) => caller.label(),
            Self::User(user) => user.label(),
        }
    }

    fn scope(&self) -> &Scope {
        match self {
            Self::Caller(caller) => &caller.scope,
            Self::User(user) => &user.scope,
        }
    }

    fn is_due_for_rotation(&self, hash: &TokenHash, now_s: u64) -> bool {
        let created_s = match self {
            Self::Caller(caller) => caller.created_s,
            // An SSO user signs in again, and a previous token has already been replaced.
            Self::User(user) if user.sso_name.is_some() || user.token.hash != *hash => {
                return false;
            }
            Self::User(user) => user.token.created_s,
        };
        is_due_for_rotation(created_s, self.expires_s(hash), now_s)
    }
}

impl Records {
    pub(super) fn new(journal: RevocationJournal) -> Self {
        Self {
            journal,
            ..Self::default()
        }
    }

    /// Returns the owner of the token with this hash, unless it is revoked. An expired token keeps
    /// its owner, so that an error can say why it no longer works.
    pub fn token_owner(&self, hash: &TokenHash) -> Option<TokenOwner> {
        let owner = self.tokens.get(hash)?;
        let now_s = now_s();
        if owner.is_due_for_rotation(hash, now_s) {
            self.last_used_s.lock().insert(*hash, now_s);
        }

        let is_expired = owner.expires_s(hash) <= now_s;
        if !is_expired && self.is_revoked(hash) {
            return None;
        }
        Some(owner.clone())
    }

    /// Lists the tokens of callers and users that are due for rotation. An expired one is listed
    /// only while clients present it.
    pub fn expiring_tokens(&self, now_s: u64) -> Vec<ExpiringToken> {
        let mut last_used_s = self.last_used_s.lock();
        last_used_s.retain(|hash, _| self.tokens.contains_key(hash));

        let mut expiring = Vec::new();
        for (hash, owner) in &self.tokens {
            if !owner.is_due_for_rotation(hash, now_s) {
                continue;
            }

            let expires_s = owner.expires_s(hash);
            let used_s = last_used_s.get(hash);
            if expires_s <= now_s && used_s.is_none_or(|used_s| used_s + EXPIRED_USE_S < now_s) {
                continue;
            }

            let has_port =
                matches!(owner, TokenOwner::Caller(caller) if caller.dedicated_port.is_some());
            expiring.push(ExpiringToken {
                kind: owner.kind(),
                tenant: owner.scope().tenant(),
                name: owner.label(),
                expires_s,
                // The clients of a dedicated port need not present the token, but expire with it.
                is_in_use: used_s.is_some() || has_port,
            });
        }
        expiring
    }

    pub(super) fn is_revoked(&self, hash: &TokenHash) -> bool {
        self.journal.is_revoked(&Credential::Token(*hash), now_s())
    }

    /// Lists the users, without their console sessions.
    pub fn users(&self) -> Vec<UserRecord> {
        let users = self.users.values().filter_map(|records| records.first());
        users.map(|user| UserRecord::clone(user)).collect()
    }

    /// Returns a caller, even if its token has expired or is revoked.
    pub fn caller(&self, id: CallerId) -> Option<&CallerRecord> {
        self.callers.get(&id).map(Arc::as_ref)
    }

    /// Like [`Self::token_owner`], for the callers with this name. Each scope can have one.
    pub fn callers_named(&self, name: &Name) -> impl Iterator<Item = Arc<CallerRecord>> {
        let namesakes = (name.clone(), [0; 32])..=(name.clone(), [u8::MAX; 32]);
        self.caller_names
            .range(namesakes)
            .filter_map(|(_, hash)| match self.token_owner(hash)? {
                TokenOwner::Caller(caller) => Some(caller),
                TokenOwner::User(_) => None,
            })
    }

    /// Returns an agent, even a revoked one.
    pub fn agent(&self, group: GroupId, id: AgentId) -> Option<AgentRecord> {
        let agent = self.agents_of(group).iter().find(|agent| agent.id == id)?;
        Some(self.journal.correct_agent(AgentRecord::clone(agent)))
    }

    /// Returns a group's agents as stored, in order of enrollment, including revoked ones.
    pub fn agents_of(&self, group: GroupId) -> &[Arc<AgentRecord>] {
        self.agents.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Like [`Self::agents_of`], for several groups, which may have been deleted.
    pub fn agents_in(&self, groups: &Keys<GroupId>) -> Vec<Arc<AgentRecord>> {
        let groups = groups.among(&self.agents).into_iter();
        groups.flat_map(|id| self.agents_of(id)).cloned().collect()
    }

    /// Returns whether a gateway is registered, whatever its last heartbeat.
    pub fn has_gateway(&self, id: GatewayId) -> bool {
        self.gateways.contains_key(&id)
    }

    /// Lists the registered gateways by ID. None of them counts as alive.
    pub fn gateways(&self) -> Vec<GatewayRecord> {
        self.gateways.values().cloned().collect()
    }

    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// Returns a customer, unless it has been deleted.
    pub fn customer(&self, id: CustomerId) -> Option<&CustomerRecord> {
        self.customers.get(&id).map(Arc::as_ref)
    }

    pub fn customers_in(&self, ids: &Keys<CustomerId>) -> Vec<CustomerRecord> {
        ids.select(&self.customers)
            .map(|(_, it)| (**it).clone())
            .collect()
    }

    /// Returns a group, unless it has been deleted.
    pub fn group(&self, id: GroupId) -> Option<&GroupRecord> {
        self.groups.get(&id).map(Arc::as_ref)
    }

    pub fn groups_in(&self, ids: &Keys<GroupId>) -> Vec<GroupRecord> {
        ids.select(&self.groups)
            .map(|(_, it)| (**it).clone())
            .collect()
    }

    /// Returns the config and the site record of each group that has either.
    pub const fn group_states(&self) -> &BTreeMap<GroupId, StoredGroup> {
        &self.group_states
    }

    /// Returns a group's [`StoredGroup::change`], if its config has `resource`.
    pub fn change_with_resource(&self, group: GroupId, resource: &Name) -> Option<u64> {
        let stored = self.group_states.get(&group)?;
        stored.config.resource(resource).map(|_| stored.change)
    }

    /// Returns a group's config, which is empty if it has none.
    pub fn config(&self, group: GroupId) -> Arc<SignedConfig> {
        let stored = self.group_states.get(&group);
        stored
            .map(|stored| stored.config.clone())
            .unwrap_or_default()
    }

    /// Returns the metadata of those resources of `groups` that have any.
    pub fn resource_metadata(
        &self,
        groups: &Keys<GroupId>,
    ) -> BTreeMap<GroupId, BTreeMap<Name, Metadata>> {
        let selected = groups.select(&self.resource_metadata);
        selected.map(|(id, all)| (*id, (**all).clone())).collect()
    }

    pub fn resource_history(&self, group: GroupId) -> BTreeMap<Name, ResourceHistory> {
        let history = self.resource_history.get(&group);
        history.map(|all| (**all).clone()).unwrap_or_default()
    }

    /// Lists the locks whose targets belong to `tenant`, or else all locks, in no order.
    pub fn locks_in_effect(&self, tenant: Option<Tenant>) -> Vec<LockRecord> {
        let locks = self.locks.values();
        let stored = locks.filter(|lock| tenant.is_none() || lock.tenant() == tenant);
        self.journal
            .correct_locks(stored.cloned().collect(), tenant)
    }

    /// Lists those of `ports` that have ever been dedicated ports.
    pub fn dedicated_ports(&self, ports: &Keys<u16>) -> Vec<PortRecord> {
        ports
            .select(&self.ports)
            .map(|(_, it)| it.clone())
            .collect()
    }

    pub(super) fn port_version(&self, port: u16) -> Option<u64> {
        self.ports.get(&port).map(|record| record.version)
    }

    pub(super) fn apply(&mut self, update: &Update) {
        update.settings.apply_to(&mut self.settings);
        update.customers.apply_to(&mut self.customers);
        update.groups.apply_to(&mut self.groups);
        update.agents.apply_to(&mut self.agents);
        update.group_states.apply_to(&mut self.group_states);
        update
            .resource_metadata
            .apply_to(&mut self.resource_metadata);
        update.resource_history.apply_to(&mut self.resource_history);
        update.locks.apply_to(&mut self.locks);
        update.ports.apply_to(&mut self.ports);
        update.gateways.apply_to(&mut self.gateways);
        self.apply_callers(&update.callers);
        self.apply_users(&update.users);
    }

    /// Returns what the store's rows say by themselves.
    #[cfg(test)]
    pub(crate) async fn read_without_journal(store: &crate::Store) -> Self {
        let records = parking_lot::RwLock::<Self>::default();
        let reset = store.changes().subscribe(&[]).take();
        let update = Update::read(store, &reset, &records).await.unwrap();
        records.write().apply(&update);
        records.into_inner()
    }

    /// Returns the update that gives empty records this content.
    pub(super) fn to_update(&self) -> Update {
        Update {
            settings: Rows::all_of(&self.settings),
            customers: Rows::all_of(&self.customers),
            groups: Rows::all_of(&self.groups),
            agents: Rows::all_of(&self.agents),
            group_states: Rows::all_of(&self.group_states),
            resource_metadata: Rows::all_of(&self.resource_metadata),
            resource_history: Rows::all_of(&self.resource_history),
            locks: Rows::all_of(&self.locks),
            users: Rows::all_of(&self.users),
            callers: Rows::all_of(&self.callers),
            ports: Rows::all_of(&self.ports),
            gateways: Rows::all_of(&self.gateways),
        }
    }

    fn apply_callers(&mut self, callers: &Rows<CallerId, Arc<CallerRecord>>) {
        for old in callers.apply_to(&mut self.callers) {
            self.tokens.remove(&old.token_hash);
            self.caller_names
                .remove(&(old.name.clone(), old.token_hash));
        }

        for (_, caller) in &callers.values {
            let hash = caller.token_hash;
            self.caller_names.insert((caller.name.clone(), hash));
            self.tokens.insert(hash, TokenOwner::Caller(caller.clone()));
        }
    }

    fn apply_users(&mut self, users: &Rows<UserId, Vec<Arc<UserRecord>>>) {
        for old in users.apply_to(&mut self.users).concat() {
            for hash in token_hashes(&old) {
                self.tokens.remove(&hash);
            }
        }

        for user in users.values.iter().flat_map(|(_, records)| records) {
            for hash in token_hashes(user) {
                self.tokens.insert(hash, TokenOwner::User(user.clone()));
            }
        }
    }
}

fn token_hashes(user: &UserRecord) -> impl Iterator<Item = TokenHash> + use<> {
    let previous = user.previous_token.map(|token| token.hash);
    previous.into_iter().chain([user.token.hash])
}
