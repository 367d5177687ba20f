//! The keys by which clients cancel database queries and command calls in open sessions.
//!
//! A cancellation arrives on a new connection, which a load balancer can send to any gateway. A
//! gateway that does not know a key therefore asks its peers. An unknown key never reaches an
//! agent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::sync::CancellationToken;
use warren_access::Access;
use warren_fleet::{
    peering::{
        PeerGateway,
        control_session::{first_response, read_message, request},
        format_resource_path, parse_resource_path,
    },
    resource_key::ResourceKey,
};
use warren_tunnel::{IncomingSession, TunnelHandle};

use super::{CallerSession, Dispatcher};

/// Name of the control session in which a peer gateway looks up a key.
pub(crate) const CANCEL_LOOKUP: &str = "cancel-key";
/// Timeout for a lookup at peer gateways. It is short, because a late cancellation could hit a
/// later query.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent lookups at peer gateways. Further ones wait in order of arrival.
const MAX_LOOKUPS: usize = 64;
/// Longest key or response, in bytes.
const MAX_MESSAGE_BYTES: u64 = 1_024;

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

pub(crate) async fn cancel_call(dispatcher: &Dispatcher, access: &Access, key: &[u8]) {
    if let Some(key) = scope_call_key(access, key) {
        find_cancel_target(dispatcher, &key).await;
    }
}

/// Finds the open session with this key, at this gateway or at a peer.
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
    if let Some(target) = keys.get(key) {
        return Some(target);
    }
    let query_peers = async {
        let _permit = keys.lookups.acquire().await.ok()?;
        let peers = dispatcher.peers.predecessors().into_iter().chain(peers);
        let requests = peers
            .map(|peer| look_up_at_peer(peer.tunnel, key.clone()))
            .collect();
        first_response(requests).await
    };
    timeout(LOOKUP_TIMEOUT, query_peers).await.ok().flatten()
}

/// Answers a peer gateway's lookup from this gateway's own sessions.
pub(crate) async fn serve_cancel_lookup(dispatcher: Arc<Dispatcher>, incoming: IncomingSession) {
    let mut session = incoming.accept();
    let reading = read_message(&mut session, MAX_MESSAGE_BYTES);
    let Ok(Some(key)) = timeout(LOOKUP_TIMEOUT, reading).await else {
        return;
    };
    if let Some(target) = find_cancel_target_at(&dispatcher, &key.into(), Vec::new()).await {
        // If this fails, the peer has stopped waiting.
        let _ = session.send_bytes(target.encode().into()).await;
    }
    session.close_gracefully().await;
}

/// Keeps a call's key apart from those of other callers, other resources and database sessions.
fn scope_call_key(access: &Access, key: &[u8]) -> Option<Bytes> {
    let ResourceKey { group, resource } = &access.request.key;
    let scope = format!("call/{group}/{resource}/{}\0", access.caller_name());
    let key = [scope.as_bytes(), key].concat();
    (key.len() as u64 <= MAX_MESSAGE_BYTES).then(|| key.into())
}

async fn look_up_at_peer(tunnel: TunnelHandle, key: Bytes) -> Option<CancelTarget> {
    CancelTarget::decode(&request(tunnel, CANCEL_LOOKUP, key, MAX_MESSAGE_BYTES).await?)
}

impl CancelTarget {
    fn new(access: &Access, connection_id: u32) -> Self {
        Self {
            resource_key: access.request.key.clone(),
            caller: access.caller_name(),
            connection_id,
        }
    }

    fn encode(&self) -> String {
        let path = format_resource_path(&self.resource_key);
        format!("{path} {} {}", self.connection_id, self.caller)
    }

    fn decode(message: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(message).ok()?.splitn(3, ' ');
        Some(Self {
            resource_key: parse_resource_path(fields.next()?)?,
            connection_id: fields.next()?.parse().ok()?,
            caller: fields.next()?.into(),
        })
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

    /// Returns the session that has this key. Returns `None` if several sessions have it, since
    /// picking one could cancel the wrong query.
    fn get(&self, key: &Bytes) -> Option<CancelTarget> {
        let targets = self.targets.lock();
        let mut matches = targets.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        let (_, entry) = matches.next().filter(|_| matches.next().is_none())?;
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
        assert_eq!(keys.get(&key), Some(target(1)));
        assert_eq!(keys.get(&key.slice(..2)), None);
        let second = keys.insert(key.clone(), target(2));
        assert_eq!(keys.get(&key), None);
        drop(first);
        assert_eq!(keys.get(&key), Some(target(2)));
        drop(second);
        assert!(keys.targets.lock().is_empty());
    }

    #[test]
    fn cancel_target_round_trips_and_empty_response_is_none() {
        assert_eq!(
            CancelTarget::decode(target(7).encode().as_bytes()),
            Some(target(7))
        );
        assert_eq!(CancelTarget::decode(b""), None);
    }
}
