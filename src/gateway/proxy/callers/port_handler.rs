//! The first steps of a connection to a resource's port: find the client's address, decide on its
//! access, and pass it to the code for its protocol.

use std::net::SocketAddr;

use tokio::net::TcpStream;
use tokio_util::task::TaskTracker;
use warren_access::{Denial, Port};
use warren_core::config::Protocol;
use warren_fleet::client::address::{TRUSTED_SILENCE, UNTRUSTED_SILENCE, read_client_address};
use warren_net::preauth_pool::Pool;
use warren_ports::PortHandler;

use super::Callers;

impl PortHandler for Callers {
    fn unauthenticated_pool(&self) -> &Pool {
        &self.unauthenticated
    }

    fn serve(&self, mut socket: TcpStream, from: SocketAddr, port: Port, accepting: &TaskTracker) {
        // Without a trusted proxy, no PROXY header can come, and the client need not speak first.
        if self.trusted_proxies().is_empty() {
            return serve_client(self, socket, from, port);
        }

        let ticket = self.admit_unauthenticated(from);
        let callers = self.clone();
        accepting.spawn(async move {
            let trusted = callers.trusted_proxies();
            let silence = if trusted.contains(from.ip()) {
                TRUSTED_SILENCE
            } else {
                UNTRUSTED_SILENCE
            };

            if let Some(client) =
                read_client_address(&mut socket, from, trusted, silence, ticket).await
            {
                serve_client(&callers, socket, client, port);
            }
        });
    }
}

fn serve_client(callers: &Callers, socket: TcpStream, from: SocketAddr, port: Port) {
    let dispatcher = &callers.services.dispatcher;
    let access = dispatcher.port_access(&port, from);
    // Each request from an HTTP proxy names its own client, and is checked by itself.
    let is_http_proxy =
        port.protocol == Some(Protocol::Http) && callers.trusted_proxies().contains(from.ip());

    match (port.protocol, access.check()) {
        (None, Ok(())) => dispatcher.spawn_tcp_session(socket, access),
        (None, Err(denial)) => callers.deny(socket, access, denial),
        (Some(_), Err(denial @ (Denial::SourceNotAllowed | Denial::SourceNotAllowedForCaller)))
            if !is_http_proxy =>
        {
            callers.deny(socket, access, denial);
        }
        // These clients authenticate first, and learn of any other denial in their own protocol.
        (Some(protocol), _) => callers.serve_resource_port(socket, from, protocol, port),
    }
}
