//! The table of this process's accounts, and how it is shared with other agents and stored.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};
use warren_core::{
    credential::{CredentialState, LoginReport, Moment},
    id::{AgentId, Name},
};

use super::{AnyCredential, account::Account, hash_prefix, now};
use crate::timeouts::LoginTimeouts;

/// Maximum number of accounts. Beyond it, the half that was used least recently is dropped.
const MAX_ACCOUNTS: usize = 16_384;

static ACCOUNTS: LazyLock<Mutex<BTreeMap<AccountKey, Account>>> = LazyLock::new(Mutex::default);
static PEERS: Mutex<Option<Arc<dyn PeerExchange>>> = Mutex::new(None);
pub(super) static CHANGED: Notify = Notify::const_new();

/// Carries reports to the other agents of the group.
pub trait PeerExchange: Send + Sync {
    /// Sends `request` to each agent, which passes it to [`answer_peer`]. Returns the responses
    /// that have arrived within `time_limit`.
    fn exchange(
        &self,
        request: Vec<u8>,
        time_limit: Duration,
    ) -> BoxFuture<'_, Vec<(AgentId, Vec<u8>)>>;
}

/// Identifies an account. It contains no secret, and is the same on every agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountName {
    pub kind: AccountKind,
    /// The server's address, or whatever else servers that share a lockout counter have in common.
    pub server: String,
    pub user: String,
    /// The secret that holds the credential, if it has a name.
    pub secret: Option<Name>,
}

/// What an account is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum AccountKind {
    Target,
    Proxy,
    Vault,
    /// Aborted handshakes, which a server counts for each host. Agents do not share these.
    Handshake,
}

/// A hash of an [`AccountName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AccountKey(u128);

/// The request and the response of an exchange.
#[derive(Debug, Serialize, Deserialize)]
struct PeerMessage {
    account: AccountKey,
    report: LoginReport,
}

#[derive(Debug, Serialize, Deserialize)]
struct Snapshot {
    stored_at: Moment,
    accounts: Vec<(AccountKey, CredentialState<AnyCredential>)>,
}

impl AccountName {
    pub(super) fn key(&self) -> AccountKey {
        let kind: &str = self.kind.into();
        let secret = self.secret.as_ref().map_or("", Name::as_str);
        let parts = [kind, &self.server, &self.user, secret].map(str::as_bytes);
        AccountKey(u128::from_be_bytes(hash_prefix(&parts)))
    }
}

impl fmt::Display for AccountName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            AccountKind::Target => write!(f, "`{}` at {}", self.user, self.server),
            AccountKind::Proxy => write!(f, "`{}` at proxy {}", self.user, self.server),
            AccountKind::Vault => write!(f, "Vault at {}", self.server),
            AccountKind::Handshake => f.write_str(&self.server),
        }
    }
}

pub(super) fn find_or_insert(key: AccountKey) -> Account {
    let mut accounts = ACCOUNTS.lock();
    if let Some(account) = accounts.get(&key) {
        return account.clone();
    }

    // Accounts that only a peer has named go first, so it cannot make this agent forget its own.
    if accounts.len() >= MAX_ACCOUNTS {
        let mut by_use: Vec<_> = std::mem::take(&mut *accounts).into_iter().collect();
        by_use.sort_by_cached_key(|(_, account)| account.used_at());
        accounts.extend(by_use.drain(MAX_ACCOUNTS / 2..));
    }

    let account = Account::new(key);
    accounts.insert(key, account.clone());
    account
}

fn all_accounts() -> Vec<Account> {
    ACCOUNTS.lock().values().cloned().collect()
}

/// Makes this process count its logins together with the agents behind `peers`.
pub fn share_with(peers: Arc<dyn PeerExchange>) {
    *PEERS.lock() = Some(peers);
}

/// Sends `report` to the other agents. Returns their reports, and the most that those have aged.
pub(super) async fn exchange(
    account: AccountKey,
    report: LoginReport,
) -> (Vec<(AgentId, LoginReport)>, Duration) {
    let peers = PEERS.lock().clone();
    let request = serde_json::to_vec(&PeerMessage { account, report });
    let (Some(peers), Ok(request)) = (peers, request) else {
        return (Vec::new(), Duration::ZERO);
    };

    let sent_at = Instant::now();
    let time_limit = LoginTimeouts::DEFAULT.exchange;
    let mut reports = Vec::new();
    for (peer, response) in peers.exchange(request, time_limit).await {
        match serde_json::from_slice::<PeerMessage>(&response) {
            Ok(message) => reports.push((peer, message.report)),
            Err(error) => crate::sampled!(warn, %peer, %error, "invalid login report"),
        }
    }
    (reports, sent_at.elapsed())
}

/// Takes in another agent's request, and returns the response.
///
/// # Errors
///
/// Fails if the request is malformed.
pub fn answer_peer(peer: AgentId, request: &[u8]) -> serde_json::Result<Vec<u8>> {
    let PeerMessage { account, report } = serde_json::from_slice(request)?;
    let max_delay = LoginTimeouts::DEFAULT.exchange;
    let report = find_or_insert(account).merge([(peer, report)], max_delay);
    serde_json::to_vec(&PeerMessage { account, report })
}

/// Returns the state of every account that this host has used, as JSON. It contains no credential.
///
/// # Errors
///
/// Fails if the state cannot be serialized.
pub fn snapshot() -> serde_json::Result<Vec<u8>> {
    let accounts = all_accounts();
    serde_json::to_vec(&Snapshot {
        accounts: accounts.iter().filter_map(Account::to_stored).collect(),
        stored_at: now(),
    })
}

/// Continues from a [`snapshot`] of an earlier process. Call this before the first login.
///
/// # Errors
///
/// Fails if `json` is malformed.
pub fn restore(json: &[u8]) -> serde_json::Result<()> {
    let snapshot: Snapshot = serde_json::from_slice(json)?;
    for (key, mut state) in snapshot.accounts {
        state.resume(snapshot.stored_at, now());
        find_or_insert(key).restore(state);
    }
    Ok(())
}

/// Waits until a [`snapshot`] would differ from the latest one in more than the time of a success.
/// Only one task may wait.
pub async fn wait_for_change() {
    CHANGED.notified().await;
}

/// Describes a suspension that has recently refused a login, for the agent's status.
pub fn describe_suspension() -> Option<String> {
    let accounts = all_accounts();
    accounts.iter().filter_map(Account::describe_refusal).min()
}

/// Allows one attempt for each suspended account of this kind. See [`Account::request_attempt`].
pub fn request_attempts(kind: AccountKind, id: u64) {
    for account in all_accounts() {
        if account.name().is_some_and(|name| name.kind == kind) {
            account.request_attempt(id);
        }
    }
}

/// Keeps the value of a deleted secret from being used in place of a later one of the same name.
pub fn forget_deleted_secrets(exists: impl Fn(&Name) -> bool) {
    for account in all_accounts() {
        let secret = account.name().and_then(|name| name.secret.as_ref());
        if secret.is_some_and(|secret| !exists(secret)) {
            account.forget_values();
        }
    }
}

/// Forgets all accounts, for a fuzzer whose inputs must not affect each other.
#[doc(hidden)]
pub fn reset() {
    ACCOUNTS.lock().clear();
}
