//! Connects to peers.
//!
//! Like a target's address, a peer's address comes from the gateway or from the peer itself. The
//! site's egress policy therefore checks it before it is dialed.

use std::{
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;
use warren_agent_config::ReloadableConfig;
use warren_agent_records::metrics;
use warren_agent_targets::{
    CanonicalResolver, DestinationRules, DialFailure, EgressPolicy, NameAccess, RuleSet,
    socket_addresses,
};
use warren_core::{
    id::AgentId,
    net::destination::{EgressDenial, EgressRules, ResolvedNames, Target},
};
use warren_group::{PeerCaller, PeerChannel, PeerDialer};
use warren_identity::{
    PeerIdentity, SwappableKey, TlsError, TrustStore, ca::agent_server_name, tls,
};
use warren_net::dial::connect_first;

use super::{ALPN, dial_backoff::PeerBackoffs, paths::PeerPaths, stream::PeerStream};
use crate::{
    identity::{AgentIdentity, CaRevocations},
    membership::advertise_address::PeerAddress,
    timeouts::PeerDialTimeouts,
};

/// Maximum number of concurrent DNS lookups for peers.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// Dials peers with mTLS. The certificate must name the expected agent, so any other host at that
/// address is rejected.
#[derive(Debug)]
pub(crate) struct TlsPeerDialer {
    inner: Arc<TlsPeerDialerInner>,
    paths: PeerPaths,
    certificate: Arc<SwappableKey>,
    roots: Arc<TrustStore>,
}

#[derive(Debug)]
struct TlsPeerDialerInner {
    tls: Arc<ClientConfig>,
    ca_revocations: CaRevocations,
    egress: EgressPolicy,
    /// This agent's advertised peer port, which the other members most likely use too.
    port: u16,
    resolver: CanonicalResolver,
    backoffs: Mutex<PeerBackoffs>,
    timeouts: PeerDialTimeouts,
}

impl TlsPeerDialer {
    /// Creates the dialer. `own_address` is the one that this agent advertises.
    pub(crate) fn new(
        identity: &AgentIdentity,
        egress: EgressPolicy,
        own_address: &PeerAddress,
    ) -> Result<Self, TlsError> {
        let certificate = identity.certificate.clone();
        let roots = identity.peer_cas.clone();

        let inner = Arc::new(TlsPeerDialerInner {
            tls: tls::peer_client_config(
                certificate.clone(),
                roots.clone(),
                identity.ids.group,
                ALPN,
            )?,
            ca_revocations: identity.ca_revocations.clone(),
            egress,
            port: own_address.usual_port(),
            resolver: CanonicalResolver::new(MAX_CONCURRENT_LOOKUPS),
            backoffs: Mutex::default(),
            timeouts: PeerDialTimeouts::DEFAULT,
        });
        Ok(Self {
            inner,
            paths: PeerPaths::default(),
            certificate,
            roots,
        })
    }

    /// Falls back to the relay of `paths` when a peer cannot be reached directly.
    pub(crate) fn with_paths(self, paths: PeerPaths) -> Self {
        Self { paths, ..self }
    }
}

impl PeerDialer for TlsPeerDialer {
    fn channel(&self, peer: AgentId, address: &str) -> Channel {
        let inner = self.inner.clone();
        let address = address.to_owned();

        // The URL only sets `:authority`. The connector supplies the real address.
        Endpoint::from_static("http://peer.warren.internal")
            .connect_timeout(self.inner.timeouts.connect)
            .http2_keep_alive_interval(self.inner.timeouts.keepalive_interval)
            .keep_alive_timeout(self.inner.timeouts.keepalive_interval)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(service_fn(move |_| {
                let inner = inner.clone();
                let address = address.clone();
                async move {
                    let ca_revoked = inner.ca_revocations.subscribe();
                    inner
                        .connect_with_backoff(peer, &address)
                        .await
                        .map(|stream| TokioIo::new(PeerStream::new(stream, (), [ca_revoked])))
                }
            }))
    }

    fn with_fallback(&self, peer: AgentId, address: &str, direct: PeerChannel) -> PeerChannel {
        self.paths
            .with_fallback(peer, address, direct, &self.inner.tls)
    }

    fn relay_delay(&self, peer: AgentId) -> Duration {
        self.paths.relay_delay(peer)
    }

    fn is_relayed(&self, peer: AgentId) -> bool {
        self.paths.relayed_peers().contains(&peer)
    }

    fn certificate(&self) -> Bytes {
        self.certificate.leaf().to_vec().into()
    }

    fn verify_certificate(&self, der: &[u8]) -> Option<PeerCaller> {
        let PeerIdentity { group, agent, .. } =
            PeerIdentity::from_leaf(der, SystemTime::now()).ok()?;
        self.roots
            .has_issued(der)
            .then_some(PeerCaller { group, agent })
    }
}

impl DestinationRules for TlsPeerDialerInner {
    fn check_name(&self, site: &ReloadableConfig, target: &Target) -> NameAccess {
        NameAccess::under(&self.peer_rules(site), target)
    }

    fn check_address(
        &self,
        site: &ReloadableConfig,
        names: &ResolvedNames,
        target: &Target,
        address: IpAddr,
    ) -> Result<(), (RuleSet, EgressDenial)> {
        self.peer_rules(site)
            .check_site_policy(target, address, names)
            .map_err(|denial| (RuleSet::Site, denial))
    }
}

impl TlsPeerDialerInner {
    async fn connect_with_backoff(
        &self,
        peer: AgentId,
        address: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        if PeerAddress::decode(address) == PeerAddress::RelayOnly {
            return Err(io::Error::other(format!("agent {peer} has no peer port")));
        }

        if let Some(error) = self
            .backoffs
            .lock()
            .recent_failure(peer, address, Instant::now())
        {
            return Err(io::Error::other(error));
        }

        let connected = timeout(self.timeouts.connect, self.dial(peer, address))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))
            .flatten();
        match connected {
            Ok(stream) => {
                self.backoffs.lock().record_success(peer, address);
                Ok(stream)
            }
            Err(error) => {
                let message = format!("failed to connect to {address}: {error}");
                self.backoffs
                    .lock()
                    .record_failure(peer, address, &message, Instant::now());
                // Exit detection needs the kind.
                Err(io::Error::new(error.kind(), message))
            }
        }
    }

    async fn dial(&self, peer: AgentId, address: &str) -> io::Result<TlsStream<TcpStream>> {
        let target = address.parse::<Target>().map_err(io::Error::other)?;

        // Resolve on every dial, because peer addresses change.
        let deadline = tokio::time::Instant::now() + self.timeouts.connect;
        let lookup = self
            .egress
            .resolve_allowed(&self.resolver, self, &target, deadline);
        let allowed = match lookup.await {
            Ok(allowed) => allowed,
            Err(DialFailure::Dns { source, .. }) => return Err(source),
            Err(_) => return Err(self.report_egress_denial(peer, address)),
        };

        let socket = connect_first(socket_addresses(&target, allowed)).await?;
        socket.set_nodelay(true)?;
        TlsConnector::from(self.tls.clone())
            .connect(agent_server_name(peer), socket)
            .await
            .map_err(warren_net::tls::describe_tls_error)
    }

    fn peer_rules(&self, site: &ReloadableConfig) -> EgressRules {
        site.egress.for_peers(&site.allowed_peers, self.port)
    }

    /// Gateways can read the log and the error, so neither names a rule or a DNS result.
    fn report_egress_denial(&self, peer: AgentId, address: &str) -> io::Error {
        if self.backoffs.lock().record_denial_if_new(peer, address) {
            // Count once, because the address is probed for as long as the relay is in use.
            ::metrics::counter!(metrics::EGRESS_DENIED_TOTAL, "policy" => RuleSet::Site.into_str())
                .increment(1);
            tracing::warn!(
                %peer,
                address,
                "peer address denied by egress policy, or its name does not resolve; add the address to `egress.peers` to allow it"
            );
        }
        io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the address is denied by the agent's egress policy, or its name does not resolve",
        )
    }
}
