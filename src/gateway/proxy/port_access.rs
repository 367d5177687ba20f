//! What a connection is entitled to because of the port on which it arrived.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use warren_core::config::{Resource, SourceAcl};
use warren_store::CallerRecord;

use crate::sessions::ResourceKey;

/// Starts the suffix that names the kind of port in a forwarded session.
pub(crate) const PORT_SEPARATOR: char = '#';
const EXPOSED_SUFFIX: &str = "#exposed";
const DEDICATED_SUFFIX: &str = "#dedicated";
/// How long a session outlives its dedicated port. Clients release the port right after they disconnect, when
/// their last bytes and their close may still be on the way to the target.
const PORT_CLOSE_GRACE: Duration = Duration::from_millis(250);

/// The kind of port on which a connection arrived.
#[derive(Debug, Clone, Default)]
pub(crate) enum PortAccess {
    /// The resource's own port, if its address does not matter or another gateway has checked it.
    #[default]
    Shared,
    /// The resource's own port, on this address.
    SharedOn(IpAddr),
    /// A caller's dedicated port.
    Dedicated(Arc<PortLease>),
}

/// A caller's use of one dedicated port, from when the port opens until it closes.
#[derive(Debug)]
pub(crate) struct PortLease {
    pub(crate) key: ResourceKey,
    /// The caller's name, as it appears in session records.
    pub(crate) caller: Arc<str>,
    pub(crate) token_hash: [u8; 32],
    sources: SourceAcl,
    /// In Unix seconds. An update of the caller can change it.
    expires_s: AtomicU64,
    /// Canceled when the caller expires or loses the port, which ends its sessions.
    pub(crate) ended: CancellationToken,
}

impl PortAccess {
    pub(crate) const fn lease(&self) -> Option<&Arc<PortLease>> {
        if let Self::Dedicated(lease) = self { Some(lease) } else { None }
    }

    /// Returns whether `from` may connect. `resource` is `None` while it is unknown, in which case the check
    /// must be repeated before a session opens.
    pub(crate) fn allows(&self, resource: Option<&Resource>, from: IpAddr) -> bool {
        match self {
            Self::Shared => resource.is_none_or(|resource| resource.port_allows(from)),
            Self::SharedOn(listen) => resource
                .is_none_or(|resource| resource.port_allows(from) && !resource.needs_access_choice(*listen)),
            Self::Dedicated(lease) => {
                lease.sources.allows(from) && resource.is_none_or(|resource| allows_dedicated(resource, from))
            }
        }
    }

    /// Returns what to append to the name of a forwarded session. This gateway may not know the resource, so
    /// the peer repeats the check with [`allows_forwarded`].
    pub(crate) fn forwarded_suffix(&self) -> &'static str {
        match self {
            Self::SharedOn(listen) if !listen.to_canonical().is_loopback() => EXPOSED_SUFFIX,
            Self::Shared | Self::SharedOn(_) => "",
            Self::Dedicated(_) => DEDICATED_SUFFIX,
        }
    }

    /// Waits until the port's sessions must end. That never happens on a shared port.
    pub(crate) async fn ended(&self) {
        match self.lease() {
            Some(lease) => lease.ended.cancelled().await,
            None => std::future::pending().await,
        }
    }

    /// Like [`Self::ended`], but leaves an open session the time to close by itself.
    pub(crate) async fn ended_after_grace(&self) {
        self.ended().await;
        sleep(PORT_CLOSE_GRACE).await;
    }
}

impl PortLease {
    pub(crate) fn new(key: ResourceKey, caller: &CallerRecord) -> Self {
        Self {
            key,
            caller: caller.label().into(),
            token_hash: caller.token_hash,
            sources: caller.dedicated_port.clone().unwrap_or(SourceAcl::Token),
            expires_s: AtomicU64::new(caller.expires_s.unwrap_or(u64::MAX)),
            ended: CancellationToken::new(),
        }
    }

    /// Returns the same lease without its sessions, which ending this one does not affect.
    pub(crate) fn detached_copy(&self) -> Self {
        Self {
            key: self.key.clone(),
            caller: self.caller.clone(),
            token_hash: self.token_hash,
            sources: self.sources.clone(),
            expires_s: AtomicU64::new(self.expires_s.load(Relaxed)),
            ended: CancellationToken::new(),
        }
    }

    pub(crate) fn set_expiry(&self, expires_s: Option<u64>) {
        self.expires_s.store(expires_s.unwrap_or(u64::MAX), Relaxed);
    }

    pub(crate) fn is_valid(&self, now_s: u64) -> bool {
        now_s < self.expires_s.load(Relaxed) && !self.ended.is_cancelled()
    }
}

/// Returns whether the kind of port in the `name` of a forwarded session admits `from` to the resource.
pub(crate) fn allows_forwarded(name: &str, resource: &Resource, from: IpAddr) -> bool {
    if name.ends_with(DEDICATED_SUFFIX) {
        return allows_dedicated(resource, from);
    }
    !(name.ends_with(EXPOSED_SUFFIX) && resource.needs_access_choice(IpAddr::from([0, 0, 0, 0])))
}

/// A dedicated port replaces a token, but does not lift the resource's own restriction to networks.
fn allows_dedicated(resource: &Resource, from: IpAddr) -> bool {
    resource.callers == SourceAcl::Token || resource.callers.allows(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_repeats_the_check_of_a_forwarded_session() {
        let (auto, from) = (Resource::new("db:1".parse().unwrap()), IpAddr::from([192, 0, 2, 1]));
        let suffix = |listen: [u8; 4]| PortAccess::SharedOn(listen.into()).forwarded_suffix();
        assert!(allows_forwarded(suffix([127, 0, 0, 1]), &auto, from));
        assert!(!allows_forwarded(suffix([0, 0, 0, 0]), &auto, from));
        for (callers, is_allowed) in [("token", true), ("192.0.2.0/24", true), ("10.0.0.0/8", false)] {
            let resource = Resource { callers: callers.parse().unwrap(), ..auto.clone() };
            assert_eq!(allows_forwarded(DEDICATED_SUFFIX, &resource, from), is_allowed, "{callers}");
        }
    }
}
