//! The only way to a destination: look up the resource, resolve its name, check both sets of rules, connect.
//!
//! Each resolved address is checked on its own, and exactly the allowed address is dialled. So nothing
//! changes if the name resolves to another address a moment later.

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

/// Most names of targets that are resolved at once.
const RESOLVING_MAX: usize = 64;
/// Most addresses of one name that are tried.
const ADDRESSES_MAX: usize = 8;
/// Extra time that a dial gets for resolving its name: the system waits 5 s for a silent name server before
/// it asks the next one. This is less than what gateways add to the time that they grant.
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
    /// Gets the outcome of dials to resources that are not probed.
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

    /// Reports the outcome of dials to `hears`, for resources that are not probed.
    pub(crate) fn heard_by(self, hears: mpsc::Sender<Heard>) -> Self {
        Self { hears: Some(hears), ..self }
    }

    /// A number that changes with the group's config and with the site's own file, since both say what may be dialled.
    pub(crate) fn rules(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.view.borrow().state.revision.hash(&mut hasher);
        // Another file is at another place in memory.
        Arc::as_ptr(&self.veto.live()).addr().hash(&mut hasher);
        hasher.finish()
    }

    /// Connects the caller with the address `caller` to the target of `found`, which is the config of `resource`.
    ///
    /// The config is not looked up here: a login must use the same version as the dial, or the gateway could swap
    /// the target between the two.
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
            // A full channel already holds enough reports.
            let _ = hears.try_send(Heard { resource: resource.clone(), target: target.clone(), failure });
        }
        dialled
    }

    /// Connects to `target` if every rule allows it, at most for `within`. Resolving its name may take
    /// [`SLOW_NAME`] longer.
    pub(crate) async fn dial(&self, target: &Target, within: Duration) -> Result<TcpStream, DialFailure> {
        let socket = self.reach(target, within, TcpStream::connect).await?;
        let dead_peer_timeout = self.veto.live().dead_peer_timeout;
        tune(&socket, dead_peer_timeout)
            .map_err(|source| DialFailure::Internal { target: target.clone(), source })?;
        Ok(socket)
    }

    /// Checks whether [`Self::dial`] would succeed. The target's program does not notice (see `look`).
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

    /// The addresses of `target` that every rule allows.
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

/// The addresses that both sets of rules allow; if there is none, why the first one is denied.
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
        // The site's veto is checked first: it is final, and the site's admin should see that it works.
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

/// Tells the target who the caller is.
async fn introduce(socket: &mut TcpStream, caller: &str) -> io::Result<()> {
    let caller = caller.parse().map_err(io::Error::other)?;
    let header = proxy_protocol::header(caller, socket.peer_addr()?);
    // These are the connection's first bytes, so the system has room for them.
    socket.write_all(&header).await
}

fn tune(socket: &TcpStream, dead_peer_timeout: Duration) -> io::Result<()> {
    socket.set_nodelay(true)?;
    SockRef::from(socket).set_tcp_keepalive(&keepalive(dead_peer_timeout))
}

#[cfg(test)]
mod tests;
