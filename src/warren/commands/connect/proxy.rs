//! A local proxy that lets clients use the targets' private host names. One port serves both SOCKS5
//! (RFC 1928, without authentication) and HTTP CONNECT.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use warren_net::listen::accept_with_retry;
use warren_protocols::frontend::send_rejection;
use warren_protocols::local_proxy::{read_request, strip_trailing_dot};
use warren_terminal::{
    exit::{CliError, Exit, OrUsage},
    output::print_stderr,
};
use warren_tunnel::{OpenResult, ResetReason, splice::splice};

use super::tunnel::{
    ClientTunnel, OpenFailure, client_rejection, describe_open_error, report_lost_session,
};

/// How long a client may take to send its proxy request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn serve(tunnel: &ClientTunnel, address: SocketAddr) -> Result<SocketAddr, CliError> {
    let failed = format!("failed to listen on {address} (choose another address with --proxy)");
    let listener = warren_net::listen::bind(address).or_usage(&failed)?;
    let local_addr = listener.local_addr().or_usage(&failed)?;
    let client = tunnel.clone();
    tunnel.spawn_listener(async move {
        loop {
            let (socket, _) = accept_with_retry(|| listener.accept()).await;
            client.spawn_session(proxy_connection(client.clone(), socket));
        }
    });
    Ok(local_addr)
}

async fn proxy_connection(tunnel: ClientTunnel, mut socket: TcpStream) {
    let _ = socket.set_nodelay(true);

    // Close the connection after a timeout or an unsupported request.
    let (destination, protocol, early_data) =
        match timeout(REQUEST_TIMEOUT, read_request(&mut socket)).await {
            Ok(Ok(Some(request))) => request,
            Ok(Err(error)) if error.kind() == io::ErrorKind::Unsupported => {
                return print_stderr(error);
            }
            _ => return,
        };

    let destination = strip_trailing_dot(&destination);
    let opened = match tunnel.open(&destination, None).await {
        Ok(opened) => Ok(opened.session),
        Err(OpenFailure::Session(error)) => Err((error.result(), describe_open_error(&error))),
        Err(OpenFailure::NoTunnel(failure)) if failure.exit_code() == Exit::Refused => {
            print_stderr(format_args!("{destination}: {failure}"));
            let reply = protocol.token_rejected_reply(&client_rejection(&failure));
            return send_rejection(&mut socket, &reply).await;
        }
        Err(OpenFailure::NoTunnel(failure)) => Err((None, failure.to_string())),
    };

    match opened {
        Ok(session) => {
            let sent = if early_data.is_empty() {
                socket.write_all(protocol.success_reply()).await
            } else {
                session.send_bytes(early_data.into()).await
            };
            if sent.is_ok() {
                let report = splice(session, socket, ResetReason::CallerDisconnected).await;
                report_lost_session(&destination, &report.end);
            }
        }
        Err((result, reason)) => {
            print_stderr(format_args!("{destination}: {reason}"));
            let reply = protocol.failure_reply(result.unwrap_or(OpenResult::Unreachable), &reason);
            send_rejection(&mut socket, &reply).await;
        }
    }
}
