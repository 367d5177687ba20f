//! Accept loops that never block on a client and survive file descriptor exhaustion.

use std::{
    error::Error,
    io,
    net::{Shutdown, SocketAddr},
};

use socket2::SockRef;
use tokio::{net::TcpStream, sync::watch, task::yield_now, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_net::{
    listen::{BACKLOG, ERROR_RETRY_DELAY, accept_with_retry},
    listener::Listener,
    preauth_pool::Pool,
};

/// Connections accepted before other tasks get a turn. Tokio's own budget of 128 lets a flood spawn
/// tasks faster than they run, which starves established tunnels and sessions.
const ACCEPTS_PER_YIELD: usize = 8;

/// Passes each accepted connection to `on_accept` until `stop` is canceled. Sockets inherit the
/// listener's options. If `pool` is given, the loop first waits for the connections that the pool
/// has evicted to close.
pub async fn accept_loop(
    listener: &Listener,
    mut on_accept: impl FnMut(TcpStream, SocketAddr),
    pool: Option<&Pool>,
    stop: &CancellationToken,
) {
    let accepting = async {
        loop {
            for _ in 0..ACCEPTS_PER_YIELD {
                let (socket, from) = accept_with_retry(|| listener.accept()).await;
                if let Some(pool) = pool {
                    pool.wait_for_evicted_to_close().await;
                }
                on_accept(socket, from);
            }
            yield_now().await;
        }
    };

    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = accepting => {}
    }
}

/// Like [`accept_loop`], but refuses connections while `open` is false, without releasing the
/// address. This works only on Linux. Other systems keep accepting. `on_listen` gets the error, if
/// any, of each attempt to listen again.
pub(super) async fn pausable_accept_loop(
    mut listener: Listener,
    mut on_accept: impl FnMut(TcpStream, SocketAddr),
    on_listen: impl Fn(Option<String>),
    pool: Option<&Pool>,
    stop: &CancellationToken,
    mut open: watch::Receiver<bool>,
) {
    let table = listener.table().clone();

    loop {
        let paused = async {
            let _ = open
                .wait_for(|open| !open && cfg!(target_os = "linux"))
                .await;
            // Pausing would affect the other process too.
            table.wait_until_exclusive().await;
        };
        tokio::select! {
            () = accept_loop(&listener, &mut on_accept, pool, stop) => return,
            () = paused => {}
        }

        let address = listener.local_addr().ok().map(tracing::field::display);
        info!(
            address,
            "listener paused because no agent can reach the target"
        );

        let resumed = tokio::select! {
            resumed = pause_listener(listener, &mut open, &on_listen) => resumed,
            () = stop.cancelled() => return,
            // A successor does not inherit a paused socket, so it needs the address.
            () = table.wait_until_standby() => return,
        };
        listener = match resumed {
            Ok(listener) => listener,
            Err(error) => {
                on_listen(Some(format!("failed to listen again: {error}")));
                return warn!(
                    address,
                    error = &error as &dyn Error,
                    "failed to resume listener"
                );
            }
        };

        on_listen(None);
        info!(address, "listener resumed");
    }
}

/// Stops listening but keeps the port bound, and listens again once `open` is true.
async fn pause_listener(
    listener: Listener,
    open: &mut watch::Receiver<bool>,
    on_listen: &impl Fn(Option<String>),
) -> io::Result<Listener> {
    let table = listener.table().clone();

    // Deregister the socket, or tokio would report the shutdown below as readiness forever.
    let (key, listener) = listener.into_std().await?;
    let socket = SockRef::from(&listener);
    socket.shutdown(Shutdown::Read)?;
    // Otherwise, another process could bind the port and receive its callers.
    socket.set_reuse_address(false)?;

    open.wait_for(|open| *open)
        .await
        .map_err(io::Error::other)?;
    // After a hot restart, nothing would accept the connections.
    table.wait_until_exclusive().await;

    let mut has_warned = false;
    loop {
        socket.set_reuse_address(true)?;
        match socket.listen(BACKLOG) {
            Ok(()) => return table.adopt(key, listener),
            Err(error) => {
                if !has_warned {
                    has_warned = true;
                    on_listen(Some(format!("failed to listen again: {error}")));
                    warn!(
                        error = &error as &dyn Error,
                        "failed to resume listening; retrying"
                    );
                }
                sleep(ERROR_RETRY_DELAY).await;
            }
        }
    }
}
