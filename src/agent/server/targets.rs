//! Connects to targets. Every connection to a target goes through this module, which resolves the hostname
//! and applies both the group's destination rules and the site's egress policy.
//!
//! Each resolved address is checked separately, and only allowed addresses are dialed, so DNS rebinding
//! cannot bypass the rules.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    io::AsyncWriteExt,
    net::TcpStream,
    sync::{mpsc, watch},
    time::{Instant, timeout_at},
};
use warren_core::{
    config::{Probe, Resource},
    destination::{Names, Rules, Target},
    id::Name,
    view::GroupView,
};
use warren_net::{dial::connect_first_by, keepalive::keepalive};

use crate::metrics;

mod failure;
mod listeners;
mod look;
mod proxy_protocol;
mod resolve;
mod veto;

pub(crate) use failure::{DialFailure, List};
pub(crate) use resolve::Resolver;
pub(crate) use veto::Veto;

/// Maximum number of concurrent DNS lookups for targets.
const RESOLVING_MAX: usize = 64;
/// Maximum number of addresses tried for one hostname.
const ADDRESSES_MAX: usize = 8;
/// Extra time allowed for DNS resolution, because the system resolver waits 5 s before it tries the next
/// server. It is less than the margin that gateways add to a session's deadline.
const SLOW_NAME: Duration = Duration::from_millis(700);

/// The outcome of a session's connection attempt, used as a passive health check.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) resource: Name,
    pub(crate) target: Target,
    /// The error message, or `None` if the target was reached.
    pub(crate) failure: Option<String>,
}

/// Dials targets under the current rules. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Targets {
    view: watch::Receiver<Arc<GroupView>>,
    veto: Veto,
    resolver: Resolver,
    /// The addresses on which this agent listens. They are never dialed.
    listeners: Arc<[SocketAddr]>,
    /// Receives dial outcomes for resources whose probes are disabled.
    hears: Option<mpsc::Sender<Heard>>,
}

impl Targets {
    pub(crate) fn new(view: watch::Receiver<Arc<GroupView>>, veto: Veto) -> Self {
        Self { view, veto, resolver: Resolver::new(RESOLVING_MAX), listeners: Arc::default(), hears: None }
    }

    /// Sets the addresses on which this agent listens, so that connections to them are refused.
    pub(crate) fn with_listeners(self, listeners: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { listeners: listeners.into_iter().collect(), ..self }
    }

    /// Sends dial outcomes to `outcomes` for resources whose probes are disabled.
    pub(crate) fn heard_by(self, hears: mpsc::Sender<Heard>) -> Self {
        Self { hears: Some(hears), ..self }
    }

    /// Returns a value that changes whenever the group's config or the agent's own config does. Pooled
    /// connections are keyed by it, since either change can alter what may be dialed.
    pub(crate) fn rules(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.view.borrow().state.revision.hash(&mut hasher);
        // Each reloaded config is a new allocation, so its address identifies it.
        Arc::as_ptr(&self.veto.live()).addr().hash(&mut hasher);
        hasher.finish()
    }

    /// Connects to the target of `resource`, whose config is `resource_config`, for the caller at address
    /// `caller`.
    ///
    /// The config is passed in rather than looked up, because a login must use the same version as the dial.
    /// Otherwise the gateway could swap the target between the two.
    pub(crate) async fn connect(
        &self,
        resource: &Name,
        found: Option<&Resource>,
        caller: &str,
        within: Duration,
    ) -> Result<TcpStream, DialFailure> {
        let found = found.ok_or_else(|| DialFailure::Unknown(resource.to_string()))?;
        let target = found.target().ok_or_else(|| DialFailure::Unknown(resource.to_string()))?;
        let mut dialled = self.dial(target, within).await;
        if let (true, Ok(socket)) = (found.proxy_protocol, &mut dialled)
            && let Err(source) = introduce(socket, caller).await
        {
            dialled = Err(DialFailure::Internal { target: target.clone(), source });
        }
        if let (Probe::Off, Some(hears)) = (found.probe, &self.hears) {
            let failure = dialled.as_ref().err().map(ToString::to_string);
            // Dropping an outcome is harmless when the queue is already full of them.
            let _ = hears.try_send(Heard { resource: resource.clone(), target: target.clone(), failure });
        }
        dialled
    }

    /// Connects to `target` if all rules allow it. DNS resolution may exceed `timeout` by up to
    /// [`DNS_GRACE_PERIOD`].
    pub(crate) async fn dial(&self, target: &Target, within: Duration) -> Result<TcpStream, DialFailure> {
        let socket = self.reach(target, within, TcpStream::connect).await?;
        let dead_peer_timeout = self.veto.live().dead_peer_timeout;
        tune(&socket, dead_peer_timeout)
            .map_err(|source| DialFailure::Internal { target: target.clone(), source })?;
        Ok(socket)
    }

    /// Checks whether [`Self::dial`] would succeed, without completing the TCP handshake (see [`half_open`]).
    pub(crate) async fn look(&self, target: &Target, within: Duration) -> Result<(), DialFailure> {
        self.reach(target, within, look::look).await.map(drop)
    }

    async fn reach<F: Future<Output = io::Result<TcpStream>>>(
        &self,
        target: &Target,
        within: Duration,
        connect: impl Fn(SocketAddr) -> F,
    ) -> Result<TcpStream, DialFailure> {
        let until = Instant::now() + within + SLOW_NAME;
        let silent = |_| {
            let source = io::Error::new(io::ErrorKind::TimedOut, "DNS lookup timed out");
            DialFailure::Dns { host: target.host().to_owned(), source }
        };
        let places = timeout_at(until, self.places(target)).await.map_err(silent).flatten();
        let denied_by = match &places {
            Err(DialFailure::Denied { list, .. }) => Some(list.as_str()),
            Err(DialFailure::AgentListener { .. }) => Some("listener"),
            _ => None,
        };
        if let Some(policy) = denied_by {
            ::metrics::counter!(metrics::EGRESS_DENIED_TOTAL, "policy" => policy).increment(1);
        }
        let connecting = connect_first_by(places?, connect);
        let connected = timeout_at(until.min(Instant::now() + within), connecting).await;
        let late = |_| DialFailure::Timeout { target: target.clone(), after: within };
        connected.map_err(late)?.map_err(|error| DialFailure::of_connect(target, error))
    }

    /// Resolves `target` to the addresses that all rules allow.
    async fn places(&self, target: &Target) -> Result<Vec<SocketAddr>, DialFailure> {
        let failed = |source| DialFailure::Dns { host: target.host().to_owned(), source };
        let mut addresses = self.resolver.addresses(target.host()).await.map_err(failed)?;
        addresses.truncate(ADDRESSES_MAX);
        self.check_listeners(target, &addresses).await?;
        let (live, names) = self.veto.now().await;
        let view = self.view.borrow();
        let addresses = permitted(target, &addresses, &view.state.config.destinations, &live.egress, &names)?;
        Ok(addresses.into_iter().map(|ip| SocketAddr::new(ip, target.port())).collect())
    }
}

/// Returns the addresses that both rule sets allow or, if there are none, the denial of the first.
fn permitted(
    target: &Target,
    addresses: &[IpAddr],
    group: &Rules,
    site: &Rules,
    names: &Names,
) -> Result<Vec<IpAddr>, DialFailure> {
    let mut first_denial = None;
    let mut allowed = Vec::with_capacity(addresses.len());
    for &address in addresses {
        // Check the egress policy first, so that the site's operator sees it named in the error.
        let judged = site.veto(target, address, names).map_err(|denial| (List::Site, denial));
        let judged =
            judged.and_then(|()| group.judge(target, address).map_err(|denial| (List::Group, denial)));
        match judged {
            Ok(()) => allowed.push(address),
            Err((list, denial)) => {
                let denied = DialFailure::Denied { target: target.clone(), address, list, denial };
                first_denial = first_denial.or(Some(denied));
            }
        }
    }
    match first_denial {
        Some(denial) if allowed.is_empty() => Err(denial),
        _ => Ok(allowed),
    }
}

/// Sends a PROXY protocol header with the caller's address.
async fn introduce(socket: &mut TcpStream, caller: &str) -> io::Result<()> {
    let caller = caller.parse().map_err(io::Error::other)?;
    let header = proxy_protocol::header(caller, socket.peer_addr()?);
    // These are the connection's first bytes, so the send buffer has space and this does not block.
    socket.write_all(&header).await
}

fn tune(socket: &TcpStream, dead_peer_timeout: Duration) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_keepalive(&keepalive(dead_peer_timeout))
}

#[cfg(test)]
mod tests;
