//! The records by which a gateway admits callers, users, agents and other gateways.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::{Mutex, RwLock};
use warren_core::id::{AgentId, CallerId, GatewayId, GroupId, Name, UserId};

use crate::{
    AgentRecord, CallerRecord, Changes, Credential, ExpiringToken, Keys, Result, RevocationJournal,
    Store, Table, TokenKind, UserRecord, clock::now_s, model::expiring_token::is_due_for_rotation,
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
    tokens: BTreeMap<TokenHash, TokenOwner>,
    callers: BTreeMap<CallerId, Arc<CallerRecord>>,
    caller_names: BTreeSet<(Name, TokenHash)>,
    user_tokens: BTreeMap<UserId, Vec<TokenHash>>,
    agents: BTreeMap<GroupId, Vec<Arc<AgentRecord>>>,
    gateways: BTreeSet<GatewayId>,
    /// When each token that is due for rotation was last looked up, in Unix seconds.
    last_used_s: Mutex<BTreeMap<TokenHash, u64>>,
}

impl TokenOwner {
    /// Returns when the owner's token with this hash expires, in Unix seconds, or `u64::MAX`.
    pub fn expires_s(&self, hash: &TokenHash) -> u64 {
        match self {
            Self::Caller(caller) => caller.expires_s.unwrap_or(u64::MAX),
            Self::User(user) => user.matching_token_expiry(|own| own == hash).unwrap_or(0),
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

        (owner.expires_s(hash) <= now_s || !self.is_revoked(hash)).then(|| owner.clone())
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

            let (kind, name, has_port) = match owner {
                TokenOwner::Caller(caller) => (
                    TokenKind::Caller,
                    caller.label(),
                    caller.dedicated_port.is_some(),
                ),
                TokenOwner::User(user) => (TokenKind::User, user.label(), false),
            };
            expiring.push(ExpiringToken {
                kind,
                name,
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
        self.gateways.contains(&id)
    }

    /// Reads the rows that have changed.
    pub(crate) async fn update(
        records: &RwLock<Self>,
        store: &Store,
        changes: &Changes,
    ) -> Result<()> {
        let ids = changes.keys(Table::Callers);
        let mut callers = match &changes.prefetched {
            Some(rows) => rows.callers.clone(),
            None => store.callers().list_changed(&ids).await?,
        };
        let journal = store.revocations().journal();
        journal.correct_callers(&mut callers, changes.read_at());
        records.write().replace_callers(&ids, callers);

        let ids = changes.keys(Table::Users);
        let ids = ids.union(changes.keys(Table::ConsoleSessions));
        let mut users = store.users().list_changed(&ids).await?;
        users.extend(store.console_sessions().list_of_users(&ids).await?);
        records.write().replace_users(&ids, users);

        let groups = changes.keys(Table::Agents);
        let agents = store.agents().list_changed(&groups).await?;
        records.write().replace_agents(&groups, agents);

        if changes.affects(Table::Gateways) {
            let gateways = store.gateways().list().await?;
            records.write().gateways = gateways.iter().map(|gateway| gateway.id).collect();
        }
        Ok(())
    }

    fn replace_callers(&mut self, ids: &Keys<CallerId>, callers: Vec<CallerRecord>) {
        for old in ids.remove_from(&mut self.callers) {
            self.tokens.remove(&old.token_hash);
            self.caller_names
                .remove(&(old.name.clone(), old.token_hash));
        }
        for caller in callers.into_iter().map(Arc::new) {
            let hash = caller.token_hash;
            self.caller_names.insert((caller.name.clone(), hash));
            self.callers.insert(caller.id, caller.clone());
            self.tokens.insert(hash, TokenOwner::Caller(caller));
        }
    }

    fn replace_users(&mut self, ids: &Keys<UserId>, users: Vec<UserRecord>) {
        for hash in ids.remove_from(&mut self.user_tokens).concat() {
            self.tokens.remove(&hash);
        }
        for user in users.into_iter().map(Arc::new) {
            let previous = user.previous_token.map(|token| token.hash);
            for hash in previous.into_iter().chain([user.token.hash]) {
                self.user_tokens.entry(user.id).or_default().push(hash);
                self.tokens.insert(hash, TokenOwner::User(user.clone()));
            }
        }
    }

    fn replace_agents(&mut self, groups: &Keys<GroupId>, mut agents: Vec<AgentRecord>) {
        groups.remove_from(&mut self.agents);
        agents.sort_by_key(|agent| (agent.enrolled_s, agent.id));
        for agent in agents.into_iter().map(Arc::new) {
            self.agents.entry(agent.group).or_default().push(agent);
        }
    }
}
