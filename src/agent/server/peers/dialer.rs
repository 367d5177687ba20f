//! Connects to peers.
//!
//! Like a target's address, a peer's address comes from the gateway or from the peer itself. The site's
//! egress policy therefore checks it before it is dialed.

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;
use warren_core::{
    destination::{Denial, Target},
    id::AgentId,
};
use warren_group::PeerDialer;
use warren_identity::{TlsError, authority::agent_server_name, tls};
use warren_net::dial::connect_first;

use super::{ALPN, attempts::Attempts};
use crate::{
    identity::Identity,
    metrics,
    targets::{List, Resolver, Veto},
};

/// Timeout for DNS, TCP and TLS together. Peers are normally on the same network.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// The HTTP/2 keepalive interval and timeout.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// Maximum number of concurrent DNS lookups for peers.
const RESOLVING_MAX: usize = 16;
/// Maximum number of addresses tried for one hostname.
const ADDRESSES_MAX: usize = 8;

/// Dials peers with mTLS. The certificate must name the expected agent, so any other host at that address is
/// rejected.
#[derive(Debug)]
pub(crate) struct Dialer(Arc<Way>);

#[derive(Debug)]
struct Way {
    tls: Arc<ClientConfig>,
    veto: Veto,
    /// This agent's advertised peer port, which the other members most likely use too.
    port: u16,
    resolver: Resolver,
    attempts: Mutex<Attempts>,
}

impl Dialer {
    /// `own_address` is the `host:port` that this agent advertises.
    pub(crate) fn new(identity: &Identity, veto: Veto, own_address: &str) -> Result<Self, TlsError> {
        let (key, roots) = (identity.shown.clone(), identity.peers.clone());
        Ok(Self(Arc::new(Way {
            tls: tls::peer_client(key, roots, identity.facts.group, ALPN)?,
            veto,
            port: own_address.parse::<Target>().map_or(0, |own| own.port()),
            resolver: Resolver::new(RESOLVING_MAX),
            attempts: Mutex::default(),
        })))
    }
}

impl PeerDialer for Dialer {
    fn channel(&self, peer: AgentId, address: &str) -> Channel {
        let (way, address) = (self.0.clone(), address.to_owned());
        // The URL only sets `:authority`. The connector supplies the real address.
        Endpoint::from_static("http://peer.warren.internal")
            .connect_timeout(CONNECT_WITHIN)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(service_fn(move |_| {
                let (way, address) = (way.clone(), address.clone());
                async move { way.connect(peer, &address).await.map(TokioIo::new) }
            }))
    }
}

impl Way {
    async fn connect(&self, peer: AgentId, address: &str) -> io::Result<TlsStream<TcpStream>> {
        if !self.attempts.lock().may_dial(peer, address, Instant::now()) {
            return Err(io::Error::other(format!(
                "backing off after a failed connection to {peer} at {address}"
            )));
        }
        let late = |_| {
            io::Error::new(io::ErrorKind::TimedOut, format!("connection to {peer} at {address} timed out"))
        };
        let connected = timeout(CONNECT_WITHIN, self.dial(peer, address)).await.map_err(late).flatten();
        match &connected {
            Ok(_) => self.attempts.lock().connected(peer, address),
            Err(_) => self.attempts.lock().failed(peer, Instant::now()),
        }
        connected
    }

    async fn dial(&self, peer: AgentId, address: &str) -> io::Result<TlsStream<TcpStream>> {
        let target = address.parse::<Target>().map_err(io::Error::other)?;
        // Resolve on every dial, because peer addresses change.
        let places = self.permitted(&target).await?;
        let places = places.map_err(|denial| self.denied(peer, address, &denial))?;
        let socket = connect_first(places).await?;
        socket.set_nodelay(true)?;
        TlsConnector::from(self.tls.clone()).connect(agent_server_name(peer), socket).await
    }

    /// Resolves `target` to the addresses that the egress policy allows for peers. If it allows none, the
    /// inner error is the first denial.
    async fn permitted(&self, target: &Target) -> io::Result<Result<Vec<SocketAddr>, Denial>> {
        let mut addresses = self.resolver.addresses(target.host()).await?;
        addresses.truncate(ADDRESSES_MAX);
        let (live, names) = self.veto.now().await;
        let rules = live.egress.for_members(&live.peers, self.port);
        let (mut places, mut denied) = (Vec::with_capacity(addresses.len()), None);
        for address in addresses {
            match rules.veto(target, address, &names) {
                Ok(()) => places.push(SocketAddr::new(address, target.port())),
                Err(denial) => denied = denied.or(Some(denial)),
            }
        }
        Ok(match denied {
            Some(denial) if places.is_empty() => Err(denial),
            _ => Ok(places),
        })
    }

    fn denied(&self, peer: AgentId, address: &str, denial: &Denial) -> io::Error {
        ::metrics::counter!(metrics::EGRESS_DENIED_TOTAL, "policy" => List::Site.as_str()).increment(1);
        let rule = match denial {
            Denial::Denied(pattern) | Denial::Credentials(pattern) => pattern.to_string(),
            Denial::NotListed => "no matching allow rule".to_owned(),
        };
        if self.attempts.lock().denied(peer, address) {
            tracing::warn!(
                %peer,
                address,
                rule,
                "peer address denied by egress policy; add the address to `egress.peers` to allow it"
            );
        }
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!("{address} is denied by the agent's egress policy ({rule})"),
        )
    }
}
