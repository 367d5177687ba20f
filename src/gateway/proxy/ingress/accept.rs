//! Accept loops: they never wait for a caller, and survive a process that is out of file descriptors.

use std::{
    error::Error,
    io,
    net::{Shutdown, SocketAddr},
    pin::pin,
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::yield_now,
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_net::{admission::Pool, sampled};

use super::bind::BACKLOG;

/// Pause when the process or the system has no room for another connection.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// Connections accepted before other tasks get a turn. Tokio's own budget of 128 lets a flood spawn tasks faster
/// than they run, which starves established tunnels and sessions.
const BATCH: usize = 8;

/// Hands every connection to `take` until `stop`. Accepted sockets inherit the options of their listener.
/// `pool` is where `take` admits unauthenticated connections.
pub(crate) async fn run(
    listener: &TcpListener,
    mut take: impl FnMut(TcpStream, SocketAddr),
    pool: Option<&Pool>,
    stop: &CancellationToken,
) {
    let mut stopped = pin!(stop.cancelled());
    let mut batch = 0;
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stopped => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((socket, from)) => {
                if let Some(pool) = pool {
                    tokio::select! {
                        biased;
                        () = pool.ready() => {}
                        () = &mut stopped => return,
                    }
                }
                take(socket, from);
                batch = (batch + 1) % BATCH;
                if batch == 0 {
                    yield_now().await;
                }
            }
            // The peer left before it was accepted; the next one is not affected.
            Err(error) if is_peers(&error) => {}
            Err(error) => {
                sampled!(warn, error = &error as &dyn Error, "accept failed, retrying");
                tokio::select! {
                    () = &mut stopped => return,
                    () = sleep(FULL_PAUSE) => {}
                }
            }
        }
    }
}

/// Like [`run`], but refuses connections while `open` is false, like a port without a listener. The address
/// stays taken. Only Linux can do that; on other systems every caller is accepted.
pub(super) async fn run_while(
    mut listener: TcpListener,
    mut take: impl FnMut(TcpStream, SocketAddr),
    pool: Option<&Pool>,
    stop: &CancellationToken,
    mut open: watch::Receiver<bool>,
) {
    loop {
        let closes = async {
            let _ = open.wait_for(|open| !open && cfg!(target_os = "linux")).await;
        };
        tokio::select! {
            () = run(&listener, &mut take, pool, stop) => return,
            () = closes => {}
        }
        let address = listener.local_addr().ok().map(tracing::field::display);
        info!(address, "listener paused because no agent can reach the target");
        let opened = tokio::select! {
            opened = refuse(listener, &mut open) => opened,
            () = stop.cancelled() => return,
        };
        listener = match opened {
            Ok(listener) => listener,
            Err(error) => {
                return warn!(address, error = &error as &dyn Error, "failed to resume listener");
            }
        };
        info!(address, "listener resumed");
    }
}

/// Keeps the port bound, but does not listen there until `open` is true.
async fn refuse(listener: TcpListener, open: &mut watch::Receiver<bool>) -> io::Result<TcpListener> {
    // The runtime would take the shutdown below for an end, and report it again and again.
    let listener = listener.into_std()?;
    let socket = SockRef::from(&listener);
    socket.shutdown(Shutdown::Read)?;
    // Otherwise another process could listen here meanwhile, and get the callers.
    socket.set_reuse_address(false)?;
    open.wait_for(|open| *open).await.map_err(io::Error::other)?;
    let mut told = false;
    loop {
        socket.set_reuse_address(true)?;
        match socket.listen(BACKLOG) {
            Ok(()) => return TcpListener::from_std(listener),
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    warn!(error = &error as &dyn Error, "failed to resume listening; retrying");
                }
                sleep(FULL_PAUSE).await;
            }
        }
    }
}

fn is_peers(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}
