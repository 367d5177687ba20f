//! Accepts mTLS connections from peers, on the peer port and through the gateway's relay.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::SystemTime,
};

use rustls::ServerConfig;
use tokio::{net::TcpStream, sync::mpsc, time::timeout};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{either::Either, sync::CancellationToken};
use tonic::transport::{Server, server::Connected};
use warren_agent_records::metrics;
use warren_core::id::{AgentId, GroupId};
use warren_group::{Group, PeerCaller};
use warren_identity::{PeerIdentity, TlsError, tls};
use warren_net::{
    keyed_limiter::Permit,
    listen,
    listen::accept_with_retry,
    listener::{Listener, ListenerTable},
    preauth_pool::{Pool, Ticket},
};
use warren_tunnel::SessionStream;

use super::{
    ALPN, InboundConnections,
    path_selector::PeerPath,
    relay_endpoint::RelayedStream,
    site_key_binding::{Side, SiteKeyBinding},
    stream::PeerStream,
};
use crate::{
    identity::{AgentIdentity, CaRevocations, enrollment_client::error_chain},
    timeouts::PeerListenerTimeouts,
};

/// Maximum number of concurrent handshakes. At the limit, the source with the most handshakes loses
/// its oldest one.
const MAX_HANDSHAKES: usize = 256;
/// Maximum number of concurrent RPCs on one connection, enough for everything that a peer can have
/// in flight.
const MAX_CONCURRENT_RPCS: u32 = 300;
/// Capacity of the queue of authenticated connections that are waiting to be served.
const ACCEPT_QUEUE_LEN: usize = 16;
/// Placeholder source address for relayed connections, which share one allowance of handshakes.
const RELAY_SOURCE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A connection to the peer port, or a stream through the relay.
type PeerTransport = Either<TcpStream, SessionStream>;

/// A connection that has not been authenticated yet.
enum Incoming {
    Direct(TcpStream, SocketAddr),
    /// The peer must also pass the site key proof.
    Relayed(SessionStream, SiteKeyBinding),
}

impl Incoming {
    const fn source(&self) -> SocketAddr {
        match self {
            Self::Direct(_, from) => *from,
            Self::Relayed(..) => RELAY_SOURCE,
        }
    }
}

/// Authenticates peers and serves the group's Peer service to them.
#[derive(Debug)]
pub(crate) struct PeerListener {
    socket: Option<Listener>,
    relayed: Option<mpsc::Receiver<RelayedStream>>,
    tls: Arc<ServerConfig>,
    ca_revocations: CaRevocations,
    group_id: GroupId,
    inbound: InboundConnections,
    timeouts: PeerListenerTimeouts,
}

impl PeerListener {
    /// Binds `address`. If its port is 0, tries `previous_port` first, so that a restarted agent
    /// keeps its address.
    pub(crate) fn bind(
        listeners: &ListenerTable,
        address: SocketAddr,
        previous_port: Option<u16>,
    ) -> io::Result<Listener> {
        if address.port() == 0
            && let Some(port) = previous_port
        {
            match listeners.bind("peer", SocketAddr::new(address.ip(), port), |_| Ok(())) {
                Ok(socket) => return Ok(socket),
                Err(error) => {
                    tracing::warn!(port, %error, "the previous peer port is unavailable; choosing a new port")
                }
            }
        }

        listeners.bind("peer", address, |_| Ok(()))
    }

    /// `socket` is `None` without a peer port, and `relayed` is `None` if the relay is turned off.
    pub(crate) fn new(
        socket: Option<Listener>,
        relayed: Option<mpsc::Receiver<RelayedStream>>,
        identity: &AgentIdentity,
    ) -> Result<Self, TlsError> {
        let group_id = identity.ids.group;
        let tls = tls::peer_server_config(
            identity.certificate.clone(),
            identity.peer_cas.clone(),
            group_id,
            ALPN,
        )?;
        Ok(Self {
            socket,
            relayed,
            tls,
            ca_revocations: identity.ca_revocations.clone(),
            group_id,
            inbound: InboundConnections::default(),
            timeouts: PeerListenerTimeouts::DEFAULT,
        })
    }

    pub(crate) fn inbound_connections(&self) -> InboundConnections {
        self.inbound.clone()
    }

    /// Serves until `stop` is canceled, then aborts all connections. The port stays open for
    /// another call.
    pub(crate) async fn run(&mut self, group: Group, stop: CancellationToken) {
        let mut relayed = self.relayed.take();
        let (ready, connections) = mpsc::channel(ACCEPT_QUEUE_LEN);

        let serving = Server::builder()
            .max_connection_age(self.timeouts.max_connection_age)
            .max_concurrent_streams(MAX_CONCURRENT_RPCS)
            .timeout(self.timeouts.rpc)
            .http2_keepalive_interval(Some(self.timeouts.keepalive_interval))
            .http2_keepalive_timeout(Some(self.timeouts.keepalive_interval))
            .add_service(group.peer_service())
            .serve_with_incoming(ReceiverStream::new(connections));

        tokio::select! {
            () = stop.cancelled() => {}
            () = self.accept_direct(&ready, &stop) => {}
            () = self.accept_relayed(relayed.as_mut(), &ready, &stop) => {}
            served = serving => {
                if let Err(error) = served {
                    tracing::error!(error = error_chain(&error), "failed to serve peer connections");
                }
            }
        }

        self.relayed = relayed;
    }

    async fn accept_direct(
        &self,
        ready: &mpsc::Sender<io::Result<InboundStream>>,
        stop: &CancellationToken,
    ) {
        let Some(listener) = &self.socket else {
            return std::future::pending().await;
        };

        let handshakes = Pool::for_sockets(MAX_HANDSHAKES);
        loop {
            let (socket, from) = accept_with_retry(|| listener.accept()).await;
            handshakes.wait_for_evicted_to_close().await;
            self.spawn_handshake(
                Incoming::Direct(socket, from),
                handshakes.admit(from.ip()),
                ready,
                stop,
            );
        }
    }

    async fn accept_relayed(
        &self,
        relayed: Option<&mut mpsc::Receiver<RelayedStream>>,
        ready: &mpsc::Sender<io::Result<InboundStream>>,
        stop: &CancellationToken,
    ) {
        if let Some(streams) = relayed {
            let handshakes = Pool::new(MAX_HANDSHAKES);
            while let Some((stream, binding)) = streams.recv().await {
                let ticket = handshakes.admit(RELAY_SOURCE.ip());
                self.spawn_handshake(Incoming::Relayed(stream, binding), ticket, ready, stop);
            }
        }
        std::future::pending().await
    }

    fn spawn_handshake(
        &self,
        incoming: Incoming,
        mut ticket: Ticket,
        ready: &mpsc::Sender<io::Result<InboundStream>>,
        stop: &CancellationToken,
    ) {
        let from = incoming.source();
        let acceptor = TlsAcceptor::from(self.tls.clone());
        let ready = ready.clone();
        let group = self.group_id;
        let inbound = self.inbound.clone();
        let abort_on = [stop.clone(), self.ca_revocations.subscribe()];
        let limit = self.timeouts.handshake;

        tokio::spawn(async move {
            let handshake = tokio::select! {
                result = timeout(limit, authenticate_peer(acceptor, incoming, group, inbound, abort_on)) => result,
                () = ticket.evicted() => return record_rejection("handshake_evicted", from, "too many concurrent handshakes"),
            };
            drop(ticket);

            match handshake {
                // If the server has stopped, the stream is not needed.
                Ok(Ok(stream)) => _ = ready.send(Ok(stream)).await,
                Ok(Err(error)) if listen::is_disconnect(&error) => {
                    tracing::debug!(remote_addr = %from, "client disconnected during the TLS handshake");
                }
                Ok(Err(error)) => {
                    record_rejection(tls::failure_reason(&error), from, &error_chain(&error))
                }
                Err(_) => record_rejection("timeout", from, "TLS handshake timed out"),
            }
        });
    }
}

async fn authenticate_peer(
    acceptor: TlsAcceptor,
    incoming: Incoming,
    group: GroupId,
    inbound: InboundConnections,
    abort_on: [CancellationToken; 2],
) -> io::Result<InboundStream> {
    let (socket, path, binding) = match incoming {
        Incoming::Direct(socket, _) => {
            socket.set_nodelay(true)?;
            (Either::Left(socket), PeerPath::Direct, None)
        }
        Incoming::Relayed(stream, binding) => {
            (Either::Right(stream), PeerPath::Relay, Some(binding))
        }
    };

    let mut stream = acceptor.accept(socket).await?;
    if let Some(binding) = binding {
        let proofs = binding.proofs(stream.get_ref().1, Side::Server)?;
        proofs.exchange(&mut stream).await?;
    }

    let chain = stream.get_ref().1.peer_certificates();
    let peer = PeerIdentity::from_chain(chain, SystemTime::now()).map_err(io::Error::other)?;
    peer.expect_group(group).map_err(io::Error::other)?;

    let caller = PeerCaller {
        group: peer.group,
        agent: peer.agent,
    };
    let permit = inbound
        .admit(peer.agent, path)
        .ok_or_else(|| io::Error::other(format!("too many connections from {}", peer.agent)))?;
    Ok(PeerStream::new(
        stream,
        AdmittedPeer {
            caller,
            _permit: permit,
        },
        abort_on,
    ))
}

fn record_rejection(reason: &'static str, from: SocketAddr, detail: &str) {
    ::metrics::counter!(metrics::PEER_CONNECTIONS_REJECTED_TOTAL, "reason" => reason).increment(1);
    tracing::debug!(remote_addr = %from, reason, error = detail, "peer connection rejected");
}

/// An authenticated peer, whose connection counts toward its limit until this is dropped.
#[derive(Debug)]
struct AdmittedPeer {
    caller: PeerCaller,
    _permit: Permit<AgentId>,
}

/// A connection from an authenticated peer.
type InboundStream = PeerStream<TlsStream<PeerTransport>, AdmittedPeer>;

/// Makes the peer's authenticated identity available to the gRPC service, through each request's
/// extensions.
impl Connected for InboundStream {
    type ConnectInfo = PeerCaller;

    fn connect_info(&self) -> PeerCaller {
        self.context.caller
    }
}
