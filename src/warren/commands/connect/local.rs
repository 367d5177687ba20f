//! Forwards local ports, or stdin and stdout, to a resource.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::{AsyncWriteExt, copy, split, stdin, stdout},
    net::{TcpListener, TcpStream},
    time::sleep,
};
use warren_tunnel::{ResetReason, splice::splice};

use super::link::{Link, words};
use crate::{exit::Failure, output::talk};

/// The range of local ports that are derived from a resource's name.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
/// Delay after a failed accept, such as when the process is out of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Starts forwarding a local port to `resource`, and returns the bound address.
///
/// Without `listen`, tries `port`, then a stable port derived from the resource's name, then any free port.
pub(super) async fn serve(
    link: &Link,
    resource: &str,
    port: Option<u16>,
    listen: Option<SocketAddr>,
) -> Result<SocketAddr, Failure> {
    let (listeners, at) = match listen {
        Some(address) => bind(address).await.map_err(|error| {
            Failure::usage(format!("failed to listen on {address} (choose another address with --listen)"))
                .because(error)
        })?,
        None => any(resource, port)
            .await
            .map_err(|error| Failure::usage("failed to find a free local port").because(error))?,
    };
    for listener in listeners {
        let (link, resource) = (link.clone(), resource.to_owned());
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((socket, _)) => link.carry(carry(link.clone(), resource.clone(), socket)),
                    Err(_) => sleep(PAUSE).await,
                }
            }
        });
    }
    Ok(at)
}

async fn any(resource: &str, port: Option<u16>) -> io::Result<(Vec<TcpListener>, SocketAddr)> {
    let mut hasher = DefaultHasher::new();
    resource.hash(&mut hasher);
    let width = u64::from(PORTS.end - PORTS.start);
    let own = PORTS.start + u16::try_from(hasher.finish() % width).unwrap_or_default();
    // Skip privileged ports.
    for port in [port.filter(|port| *port >= 1024), Some(own)].into_iter().flatten() {
        if let Ok(bound) = bind((Ipv4Addr::LOCALHOST, port).into()).await {
            return Ok(bound);
        }
    }
    bind((Ipv4Addr::LOCALHOST, 0).into()).await
}

/// Binds `address`. A loopback address is bound on both IPv4 and IPv6, because `localhost` may resolve to
/// either and clients could otherwise reach a different server.
async fn bind(address: SocketAddr) -> io::Result<(Vec<TcpListener>, SocketAddr)> {
    let listener = TcpListener::bind(address).await?;
    let at = listener.local_addr()?;
    let twin = match at.ip() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        _ => return Ok((vec![listener], at)),
    };
    match TcpListener::bind((twin, at.port())).await {
        Ok(other) => Ok((vec![listener, other], at)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && address.port() == 0 => {
            drop(listener);
            Box::pin(bind(address)).await
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let other = SocketAddr::new(twin, at.port());
            Err(io::Error::new(error.kind(), format!("{other} is already in use")))
        }
        // For example, the machine has no IPv6.
        Err(_) => Ok((vec![listener], at)),
    }
}

async fn carry(link: Link, resource: String, socket: TcpStream) {
    // Best effort: without TCP_NODELAY, small writes are only slower.
    let _ = socket.set_nodelay(true);
    match link.open(&resource).await {
        Ok((session, answer)) => {
            let told = async {
                if let Err(error) = answer.await {
                    talk(format_args!("{resource}: {}", words(&error)));
                }
            };
            // Start forwarding without waiting for the open response.
            tokio::join!(splice(session, socket, ResetReason::CallerGone), told);
        }
        Err(why) => {
            talk(format_args!("{resource}: {why}"));
            // Reset the connection, so that the client does not mistake the failure for an empty response.
            let _ = socket.set_zero_linger();
        }
    }
}

/// Forwards one session over stdin and stdout. Returns when the target closes its side, because the reader of
/// stdout is waiting for EOF.
pub(super) async fn stdio(link: &Link, resource: &str) -> anyhow::Result<()> {
    let refused = |why: String| Failure::unreachable(format!("{resource}: {why}"));
    let (session, answer) = link.open(resource).await.map_err(|failure| refused(failure.to_string()))?;
    answer.await.map_err(|error| refused(words(&error)))?;
    let (mut from, mut to) = split(session);
    let said = async {
        copy(&mut stdin(), &mut to).await?;
        to.shutdown().await?;
        std::future::pending::<io::Result<()>>().await
    };
    let heard = async {
        let mut out = stdout();
        copy(&mut from, &mut out).await?;
        out.flush().await
    };
    tokio::select! {
        done = heard => done?,
        failed = said => failed?,
    }
    Ok(())
}
