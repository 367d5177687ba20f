//! Forwards local ports, or stdin and stdout, to a resource.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, split, stdin, stdout},
    net::{TcpListener, TcpStream},
};
use warren_core::config::Protocol;
use warren_identity::bearer_secret::hash_secret;
use warren_net::listen::accept_with_retry;
use warren_protocols::caller_tunnel::reject_client;
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::print_stderr,
};
use warren_tunnel::{OpenError, ResetReason, SessionStream, splice::splice};

use super::tunnel::{
    AllowedResource, ClientTunnel, OpenFailure, client_rejection, report_lost_session,
};

/// The range of local ports that are derived from a resource's name.
const STABLE_PORT_RANGE: std::ops::Range<u16> = 20_000..30_000;

/// What the connections to one local port have in common.
struct ForwardedPort {
    tunnel: ClientTunnel,
    resource: String,
    protocol: Option<Protocol>,
    target_port: u16,
}

/// Starts forwarding a local port to a resource, and returns the bound address.
///
/// Without `listen`, tries the target's port, then a stable port derived from the resource's name,
/// then any free port.
pub(super) async fn listen_and_forward(
    tunnel: &ClientTunnel,
    endpoint: &AllowedResource,
    listen: Option<SocketAddr>,
) -> Result<SocketAddr, CliError> {
    // Do not reuse the port of a loopback target: if the agent runs on this machine, the target
    // needs it.
    let preferred_port = if endpoint.target_is_loopback {
        None
    } else {
        Some(endpoint.port)
    };

    let (listeners, local_addr) = match listen {
        Some(address) => bind_with_both_loopbacks(address).await.or_usage(format!(
            "failed to listen on {address} (choose another address with --listen)"
        ))?,
        None => bind_default_port(&endpoint.resource, preferred_port)
            .await
            .or_usage("failed to find a free local port")?,
    };

    let port = Arc::new(ForwardedPort {
        tunnel: tunnel.clone(),
        resource: endpoint.resource.clone(),
        protocol: endpoint.parsed_protocol(),
        target_port: endpoint.port,
    });
    for listener in listeners {
        let port = port.clone();
        tunnel.spawn_listener(async move {
            loop {
                let (socket, _) = accept_with_retry(|| listener.accept()).await;
                port.tunnel
                    .spawn_session(port.clone().forward_connection(socket));
            }
        });
    }

    Ok(local_addr)
}

/// Derives a port from the SHA-256 hash of a resource's name, so that it is the same in every
/// release.
fn stable_port(resource: &str) -> u16 {
    let [high, low, ..] = hash_secret(resource);
    let width = STABLE_PORT_RANGE.end - STABLE_PORT_RANGE.start;
    STABLE_PORT_RANGE.start + u16::from_be_bytes([high, low]) % width
}

async fn bind_default_port(
    resource: &str,
    port: Option<u16>,
) -> io::Result<(Vec<TcpListener>, SocketAddr)> {
    // Skip privileged ports.
    for port in [
        port.filter(|port| *port >= 1024),
        Some(stable_port(resource)),
    ]
    .into_iter()
    .flatten()
    {
        if let Ok(bound) = bind_with_both_loopbacks((Ipv4Addr::LOCALHOST, port).into()).await {
            return Ok(bound);
        }
    }
    bind_with_both_loopbacks((Ipv4Addr::LOCALHOST, 0).into()).await
}

/// Binds `address`. A loopback address is bound on both IPv4 and IPv6, because `localhost` may
/// resolve to either and clients could otherwise reach a different server.
async fn bind_with_both_loopbacks(
    address: SocketAddr,
) -> io::Result<(Vec<TcpListener>, SocketAddr)> {
    let listener = warren_net::listen::bind(address)?;
    let local_addr = listener.local_addr()?;
    let other_loopback = match local_addr.ip() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        _ => return Ok((vec![listener], local_addr)),
    };

    match TcpListener::bind((other_loopback, local_addr.port())).await {
        Ok(other) => Ok((vec![listener, other], local_addr)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && address.port() == 0 => {
            drop(listener);
            Box::pin(bind_with_both_loopbacks(address)).await
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let other = SocketAddr::new(other_loopback, local_addr.port());
            Err(io::Error::new(
                error.kind(),
                format!("{other} is already in use"),
            ))
        }
        // For example, the machine has no IPv6.
        Err(_) => Ok((vec![listener], local_addr)),
    }
}

impl ForwardedPort {
    async fn forward_connection(self: Arc<Self>, socket: TcpStream) {
        // Best effort: without TCP_NODELAY, small writes are only slower.
        let _ = socket.set_nodelay(true);
        match self.tunnel.open(&self.resource, Some(&socket)).await {
            Ok(opened) => self.copy(opened.session, socket, opened.early_bytes).await,
            Err(failure) => self.reject(socket, failure).await,
        }
    }

    /// `session` already has the first `early_bytes` that are in `socket`.
    async fn copy(&self, session: SessionStream, mut socket: TcpStream, early_bytes: usize) {
        if socket.read_exact(&mut vec![0; early_bytes]).await.is_err() {
            return session.reset(ResetReason::CallerDisconnected, "");
        }
        let report = splice(session, socket, ResetReason::CallerDisconnected).await;
        // A client that leaves without any data, as a health check does, has lost nothing.
        if early_bytes > 0 || report.from_socket > 0 || report.to_socket > 0 {
            report_lost_session(&self.resource, &report.end);
        }
    }

    async fn reject(&self, socket: TcpStream, failure: OpenFailure) {
        // An error message would claim that the request has not reached the target.
        let is_interrupted = matches!(failure, OpenFailure::Session(OpenError::Reset(_)));
        let failure = CliError::from(failure);
        print_stderr(format_args!("{}: {failure}", self.resource));
        let unanswered = if is_interrupted {
            Some(socket)
        } else {
            let rejection = client_rejection(&failure);
            reject_client(socket, self.protocol, self.target_port, &rejection).await
        };
        if let Some(socket) = unanswered {
            // Reset the connection, so that the client does not mistake the failure for an empty
            // response.
            let _ = socket.set_zero_linger();
        }
    }
}

/// Forwards one session over stdin and stdout. Returns when the target closes its side, because the
/// reader of stdout is waiting for EOF.
pub(super) async fn forward_stdio(tunnel: &ClientTunnel, resource: &str) -> anyhow::Result<()> {
    let opened = tunnel.open(resource, None).await.map_err(CliError::from);
    let session = opened
        .map_err(|failure| CliError::unreachable(format!("{resource}: {failure}")))?
        .session;
    let (mut reader, mut writer) = split(session);

    let upload = async {
        copy(&mut stdin(), &mut writer).await?;
        writer.shutdown().await?;
        std::future::pending::<io::Result<()>>().await
    };
    let download = async {
        let mut out = stdout();
        copy(&mut reader, &mut out).await?;
        out.flush().await
    };

    tokio::select! {
        done = download => done?,
        failed = upload => failed?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn stable_port_is_pinned() {
        assert_eq!(super::stable_port("site-1/orders"), 24_077);
    }
}
