//! A local proxy that lets clients use the targets' private host names. One port serves both SOCKS5 (RFC
//! 1928, without authentication) and HTTP CONNECT.

use std::{net::SocketAddr, time::Duration};

use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use warren_protocols::local_proxy::{asked, undotted};
use warren_tunnel::{ResetReason, splice::splice};

use super::link::{Link, words};
use crate::{exit::Failure, output::talk};

/// How long a client may take to send its proxy request.
const ASK_WITHIN: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn serve(link: &Link, address: SocketAddr) -> Result<SocketAddr, Failure> {
    let taken = |error| {
        Failure::usage(format!("failed to listen on {address} (choose another address with --proxy)"))
            .because(error)
    };
    let listener = TcpListener::bind(address).await.map_err(taken)?;
    let at = listener.local_addr().map_err(taken)?;
    let link = link.clone();
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => link.carry(carry(link.clone(), socket)),
                Err(_) => sleep(PAUSE).await,
            }
        }
    });
    Ok(at)
}

async fn carry(link: Link, mut socket: TcpStream) {
    let _ = socket.set_nodelay(true);
    // Close the connection after a timeout or an unsupported request.
    let Ok(Ok(Some((place, speaks, first)))) = timeout(ASK_WITHIN, asked(&mut socket)).await else { return };
    let place = undotted(&place);
    let opened = match link.open(&place).await {
        Ok((session, answer)) => answer.await.map(|()| session).map_err(|error| words(&error)),
        Err(failure) => Err(failure.to_string()),
    };
    match opened {
        Ok(session) => {
            let told = match first.is_empty() {
                true => socket.write_all(speaks.yes()).await,
                false => session.send_bytes(first.into()).await,
            };
            if told.is_ok() {
                splice(session, socket, ResetReason::CallerGone).await;
            }
        }
        Err(why) => {
            talk(format_args!("{place}: {why}"));
            // The client may already have disconnected.
            let _ = socket.write_all(&speaks.no(&why)).await;
        }
    }
}
