//! The keys by which clients cancel database queries and command calls in open sessions.
//!
//! A cancellation arrives on a new connection, which a load balancer can send to any gateway. A
//! gateway that does not know a key therefore asks its peers. An unknown key never reaches an
//! agent.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::sync::CancellationToken;
use warren_access::Access;
use warren_api::v1;
use warren_fleet::{peering::PeerGateway, resource_key::ResourceKey};

use super::{CallerSession, Dispatcher};

/// Maximum number of concurrent lookups at peer gateways. Further ones wait in order of arrival.
const MAX_LOOKUPS: usize = 64;
/// Longest key, in bytes.
const MAX_KEY_BYTES: usize = 1_024;

/// The session that a key belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CancelTarget {
    pub(crate) resource_key: ResourceKey,
    pub(crate) caller: Arc<str>,
    /// The database server's own connection ID, if the cancel key is an alias of that ID.
    /// Otherwise 0.
    pub(crate) connection_id: u32,
}

/// The cancel keys of the sessions that are open on this gateway.
pub(super) struct CancelKeys {
    /// Indexed by cancel key and a serial number, because two sessions can have the same key.
    targets: Mutex<BTreeMap<(Bytes, u64), CancelEntry>>,
    serial: AtomicU64,
    lookups: Semaphore,
}

struct CancelEntry {
    target: CancelTarget,
    /// Canceled when a lookup finds the entry. That is all it takes to cancel a call.
    found: CancellationToken,
}

/// Unregisters a cancel key when it is dropped.
pub(super) struct CancelKeyGuard {
    keys: Arc<CancelKeys>,
    entry: (Bytes, u64),
    found: CancellationToken,
}

/// Makes `key` resolve to `session` until that ends. See [`CancelTarget::connection_id`].
pub(crate) fn register_cancel_key(
    dispatcher: &Dispatcher,
    session: &mut CallerSession,
    key: Bytes,
    connection_id: u32,
) {
    let target = CancelTarget::new(&session.access, connection_id);
    session.cancel_key = Some(dispatcher.cancel_keys.insert(key, target));
}

/// Registers a command call. The future resolves when [`cancel_call`] is called with the
/// same caller, resource and key, at any gateway. Returns `None` if the key is too long.
pub(crate) fn register_call(
    dispatcher: &Dispatcher,
    access: &Access,
    key: &[u8],
) -> Option<impl Future<Output = ()> + use<>> {
    let target = CancelTarget::new(access, 0);
    let guard = dispatcher
        .cancel_keys
        .insert(scope_call_key(access, key)?, target);
    Some(guard.wait_until_found())
}

/// Cancels the call that [`register_call`] has registered with the same caller, resource and key.
pub(crate) async fn cancel_call(dispatcher: &Dispatcher, access: &Access, key: &[u8]) {
    if let Some(key) = scope_call_key(access, key) {
        find_cancel_target(dispatcher, &key).await;
    }
}

/// Finds the open session with this key, at this gateway or at a peer. If the key is that of a
/// command call, finding it cancels the call.
pub(crate) async fn find_cancel_target(
    dispatcher: &Dispatcher,
    key: &Bytes,
) -> Option<CancelTarget> {
    find_cancel_target_at(dispatcher, key, dispatcher.peers.reachable()).await
}

/// Looks in this process, and then in its predecessors and at `peers`.
async fn find_cancel_target_at(
    dispatcher: &Dispatcher,
    key: &Bytes,
    peers: Vec<PeerGateway>,
) -> Option<CancelTarget> {
    let keys = &dispatcher.cancel_keys;
    if let Some(target) = keys.find_and_signal(key) {
        return Some(target);
    }

    let query_peers = async {
        let _permit = keys.lookups.acquire().await.ok()?;
        let peers = dispatcher.peers.predecessors().into_iter().chain(peers);
        let lookups: FuturesUnordered<_> = peers
            .map(|peer| look_up_at_peer(peer, key.clone()))
            .collect();
        // The first match wins, so that a slow peer does not delay the cancellation.
        lookups.filter_map(ready).next().await
    };

    timeout(dispatcher.timeouts.cancel_lookup, query_peers)
        .await
        .ok()
        .flatten()
}

/// Answers a peer gateway's lookup from this gateway's own sessions.
pub(crate) async fn find_own_cancel_target(
    dispatcher: &Dispatcher,
    key: &Bytes,
) -> Option<CancelTarget> {
    find_cancel_target_at(dispatcher, key, Vec::new()).await
}

/// Keeps a call's key apart from those of other callers, other resources and database sessions.
fn scope_call_key(access: &Access, key: &[u8]) -> Option<Bytes> {
    let ResourceKey { group, resource } = &access.request.key;
    let scope = format!("call/{group}/{resource}/{}\0", access.caller_name());
    let key = [scope.as_bytes(), key].concat();
    (key.len() <= MAX_KEY_BYTES).then(|| key.into())
}

async fn look_up_at_peer(peer: PeerGateway, key: Bytes) -> Option<CancelTarget> {
    let request = v1::FindCancelTargetRequest { key };
    let response = peer.client().find_cancel_target(request).await.ok()?;
    let found = response.into_inner();
    Some(CancelTarget {
        resource_key: ResourceKey {
            group: found.group_id.parse().ok()?,
            resource: found.resource.parse().ok()?,
        },
        caller: found.caller.into(),
        connection_id: found.connection_id,
    })
}

impl From<CancelTarget> for v1::FindCancelTargetResponse {
    fn from(target: CancelTarget) -> Self {
        Self {
            group_id: target.resource_key.group.to_string(),
            resource: target.resource_key.resource.to_string(),
            caller: target.caller.to_string(),
            connection_id: target.connection_id,
        }
    }
}

impl CancelTarget {
    fn new(access: &Access, connection_id: u32) -> Self {
        Self {
            resource_key: access.request.key.clone(),
            caller: access.caller_name(),
            connection_id,
        }
    }
}

impl CancelKeys {
    pub(super) fn new() -> Arc<Self> {
        let lookups = Semaphore::new(MAX_LOOKUPS);
        Arc::new(Self {
            targets: Mutex::default(),
            serial: AtomicU64::new(0),
            lookups,
        })
    }

    fn insert(self: &Arc<Self>, key: Bytes, target: CancelTarget) -> CancelKeyGuard {
        let entry = (key, self.serial.fetch_add(1, Relaxed));
        let found = CancellationToken::new();
        let value = CancelEntry {
            target,
            found: found.clone(),
        };
        self.targets.lock().insert(entry.clone(), value);
        CancelKeyGuard {
            keys: self.clone(),
            entry,
            found,
        }
    }

    /// Returns the session that has this key, and signals its guard. Returns `None` if several
    /// sessions have it, since picking one could cancel the wrong query.
    fn find_and_signal(&self, key: &Bytes) -> Option<CancelTarget> {
        let targets = self.targets.lock();
        let mut matches = targets.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        let (_, entry) = matches.next()?;
        if matches.next().is_some() {
            return None;
        }

        entry.found.cancel();
        Some(entry.target.clone())
    }
}

impl CancelKeyGuard {
    async fn wait_until_found(self) {
        self.found.cancelled().await;
    }
}

impl Drop for CancelKeyGuard {
    fn drop(&mut self) {
        self.keys.targets.lock().remove(&self.entry);
    }
}

/// Formats the table without the cancel keys, which are secret.
impl std::fmt::Debug for CancelKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CancelKeys").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::GroupId;

    use super::*;

    fn target(connection_id: u32) -> CancelTarget {
        let resource_key = ResourceKey {
            group: GroupId::from_random(1),
            resource: "shop".parse().unwrap(),
        };
        CancelTarget {
            resource_key,
            caller: "acme/Jane Doe".into(),
            connection_id,
        }
    }

    #[test]
    fn key_resolves_only_while_exactly_one_session_has_it() {
        let keys = CancelKeys::new();
        let key = Bytes::from_static(b"key");
        let first = keys.insert(key.clone(), target(1));
        assert_eq!(keys.find_and_signal(&key), Some(target(1)));
        assert_eq!(keys.find_and_signal(&key.slice(..2)), None);
        let second = keys.insert(key.clone(), target(2));
        assert_eq!(keys.find_and_signal(&key), None);
        drop(first);
        assert_eq!(keys.find_and_signal(&key), Some(target(2)));
        drop(second);
        assert!(keys.targets.lock().is_empty());
    }
}
