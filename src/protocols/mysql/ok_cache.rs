//! Caches the `OK_Packet` with which a server accepts a login, to save a round trip to the site.
//!
//! The packet holds only the server's status, so it is the same for all logins with the same parameters. An
//! authenticated client gets the cached packet at once, and its first statement follows the login to the
//! site. If the server then rejects the login, the client gets that error as the result of its statement.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::HandshakeResponse;
use crate::frontend::SessionRoute;

/// How long an entry is valid after the server last confirmed it.
const TTL: Duration = Duration::from_secs(60);
const MAX_ENTRIES: usize = 1_000;
/// Maximum size of a cached packet, and of the login parameters in its key, in bytes.
const MAX_ENTRY_LEN: usize = 1_000;

#[derive(Debug, Default)]
pub(super) struct OkPacketCache(Mutex<BTreeMap<OkPacketKey, CachedPacket>>);

/// Identifies logins that get the same `OK_Packet`. The agent is part of the key, because agents can have
/// different passwords.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OkPacketKey {
    route: SessionRoute,
    parameters: Vec<u8>,
}

#[derive(Debug)]
struct CachedPacket {
    payload: Bytes,
    received_at: Instant,
    /// Whether the server has sent this payload at least twice in a row.
    is_confirmed: bool,
}

impl OkPacketKey {
    /// Creates the cache key for a login. Returns `None` if the login's parameters are too large to be
    /// cached.
    pub(super) fn new(route: SessionRoute, response: &HandshakeResponse) -> Option<Self> {
        let parameters = response.cache_key();
        (parameters.len() <= MAX_ENTRY_LEN).then_some(Self { route, parameters })
    }
}

impl OkPacketCache {
    /// Returns the payload that the server is expected to send.
    pub(super) fn get(&self, key: &OkPacketKey, now: Instant) -> Option<Bytes> {
        let entries = self.0.lock();
        let entry = entries.get(key)?;
        (entry.is_confirmed && now.duration_since(entry.received_at) < TTL).then(|| entry.payload.clone())
    }

    /// Records the result of a login. An error removes the entry.
    pub(super) fn record(&self, key: OkPacketKey, payload: &Bytes, now: Instant) {
        let mut entries = self.0.lock();
        if payload.first() != Some(&0) || payload.len() > MAX_ENTRY_LEN {
            entries.remove(&key);
            return;
        }
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(&key) {
            entries.retain(|_, entry| now.duration_since(entry.received_at) < TTL);
            if entries.len() >= MAX_ENTRIES {
                return;
            }
        }
        let is_confirmed = entries.get(&key).is_some_and(|entry| entry.payload == payload);
        entries.insert(key, CachedPacket { payload: payload.clone(), received_at: now, is_confirmed });
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::{AgentId, GroupId};

    use super::*;

    #[test]
    fn packet_is_cached_after_two_identical_results_until_it_expires() {
        let (cache, now) = (OkPacketCache::default(), Instant::now());
        let (group, agent) = (GroupId::from_random(1), AgentId::from_random(2));
        let route = SessionRoute { group, resource: "shop".parse().unwrap(), agent };
        let key = OkPacketKey::new(route, &HandshakeResponse::for_probe()).unwrap();
        let (ok, other) = (Bytes::from_static(&[0, 0, 0, 2, 0]), Bytes::from_static(&[0, 0, 0, 0, 0]));
        let record = |payload: &Bytes| cache.record(key.clone(), payload, now);
        record(&ok);
        assert_eq!(cache.get(&key, now), None);
        record(&ok);
        assert_eq!(cache.get(&key, now), Some(ok));
        assert_eq!(cache.get(&key, now + TTL), None);
        record(&other);
        assert_eq!(cache.get(&key, now), None);
        record(&other);
        record(&Bytes::from_static(b"\xffrefused"));
        assert_eq!(cache.get(&key, now), None, "errors are never cached");
    }
}
