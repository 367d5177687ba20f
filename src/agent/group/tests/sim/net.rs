//! gRPC over the simulated network, with the settings of the agent's own connections, and a relay.

use std::{
    collections::BTreeSet,
    io,
    net::Ipv4Addr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, copy_bidirectional},
    time::timeout,
};
use tonic::transport::{Channel, Endpoint, server::Connected};
use tower::service_fn;
use turmoil::net::{TcpListener, TcpStream};
use warren_core::id::AgentId;

use crate::PeerDialer;

pub(super) const PORT: u16 = 7_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const KEEPALIVE: Duration = Duration::from_secs(2);
pub(super) const RELAY_HOST: &str = "gateway";
const RELAY_DELAY: Duration = Duration::from_millis(200);

pub(super) fn host_name(number: u64) -> String {
    format!("host-{number}")
}

/// The pairs of hosts that connect through the relay. This replaces the agent's path selection.
#[derive(Debug, Clone, Default)]
pub(super) struct RelayedLinks(Arc<Mutex<BTreeSet<(String, String)>>>);

impl RelayedLinks {
    pub(super) fn add(&self, one: &str, other: &str) {
        self.0.lock().extend([
            (one.to_owned(), other.to_owned()),
            (other.to_owned(), one.to_owned()),
        ]);
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    fn contains(&self, from: &str, address: &str) -> bool {
        self.0
            .lock()
            .iter()
            .any(|(one, other)| one == from && address.starts_with(other.as_str()))
    }
}

/// Forwards each connection to the address that the client sends first.
pub(super) async fn run_relay() -> turmoil::Result {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    loop {
        let (mut client, _) = listener.accept().await?;
        tokio::spawn(async move {
            let mut address = vec![0; client.read_u8().await?.into()];
            client.read_exact(&mut address).await?;
            let mut peer =
                TcpStream::connect(String::from_utf8_lossy(&address).into_owned()).await?;
            copy_bidirectional(&mut client, &mut peer).await
        });
    }
}

async fn connect(address: String, is_relayed: bool) -> io::Result<TcpStream> {
    if !is_relayed {
        return TcpStream::connect(address).await;
    }
    let mut stream = TcpStream::connect(format!("{RELAY_HOST}:{PORT}")).await?;
    stream.write_u8(address.len() as u8).await?;
    stream.write_all(address.as_bytes()).await?;
    Ok(stream)
}

/// Names the caller in the user agent, in place of a certificate.
#[derive(Debug)]
pub(super) struct SimDialer {
    pub(super) me: AgentId,
    pub(super) host: String,
    pub(super) relayed: RelayedLinks,
}

impl PeerDialer for SimDialer {
    fn relay_delay(&self, _: AgentId) -> Duration {
        if self.relayed.0.lock().is_empty() {
            Duration::ZERO
        } else {
            RELAY_DELAY
        }
    }

    fn is_relayed(&self, _: AgentId) -> bool {
        let links = self.relayed.0.lock();
        links.iter().any(|(from, _)| *from == self.host)
    }

    fn channel(&self, _: AgentId, address: &str) -> Channel {
        let address = address.to_owned();
        let host = self.host.clone();
        let relayed = self.relayed.clone();
        let endpoint =
            Endpoint::from_static("http://peer.warren.internal").user_agent(self.me.to_string());
        endpoint
            .unwrap()
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(service_fn(move |_| {
                let connecting = connect(address.clone(), relayed.contains(&host, &address));
                async move {
                    let connected = timeout(CONNECT_TIMEOUT, connecting).await;
                    Ok::<_, io::Error>(TokioIo::new(
                        connected.map_err(|_| io::ErrorKind::TimedOut)??,
                    ))
                }
            }))
    }
}

/// A connection that a member has accepted.
#[derive(Debug)]
pub(super) struct SimConnection(TcpStream);

pub(super) async fn listen() -> io::Result<impl Stream<Item = io::Result<SimConnection>>> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
    Ok(stream::unfold(listener, |listener| async {
        let accepted = listener
            .accept()
            .await
            .map(|(stream, _)| SimConnection(stream));
        Some((accepted, listener))
    }))
}

impl Connected for SimConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for SimConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, out)
    }
}

impl AsyncWrite for SimConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
