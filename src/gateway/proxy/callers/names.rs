//! Routes TLS connections on the main port to resources by server name indication (SNI).
//!
//! ```text
//! shop--site-1.apps.example.com     HTTP    each request carries a token
//! orders--site-1.apps.example.com   login   the token is the password
//! cache--site-1.apps.example.com    TCP     only from allowed networks, with `trust_source_networks`
//! ```
//!
//! [`warren_core::domain`] defines the host names.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::{
    body::Body,
    http::{Request, Response, StatusCode, header},
};
use bytes::Bytes;
use rustls::{ServerConfig, server::ClientHello};
use warren_core::config::{Resource, Speaks};
use warren_net::{admission::Ticket, tls::TlsStream};
use warren_protocols::{frontend::ClientConnection, stream::ProxyStream};

use super::Callers;
use crate::{
    dispatch::{Calling, Kind},
    ends,
    sessions::Wanted,
};

/// A resource that a client has selected by SNI.
#[derive(Debug)]
pub(crate) struct Named {
    host: String,
    wanted: Wanted,
    speaks: Option<Speaks>,
}

impl Callers {
    /// Returns whether the gateway has a domain for the resources' host names.
    pub(crate) fn has_names(&self) -> bool {
        self.services.resolver.domain.is_some()
    }

    /// Returns an error response if a request to the gateway itself has a `Host` in the resources' domain.
    pub(crate) fn misdirected<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = request.uri().host().or(header).unwrap_or_default();
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        if !self.services.resolver.domain.as_ref()?.is_reserved(host) {
            return None;
        }
        Some(match self.services.resolver.by_host(host) {
            // Browsers coalesce connections to hosts that share a certificate, and open a new one after a
            // 421.
            Some(_) => ends::refused(
                StatusCode::MISDIRECTED_REQUEST,
                "host_mismatch",
                "this hostname does not belong to an HTTP resource, or the connection was established for a different host",
            ),
            None => {
                ends::refused(StatusCode::NOT_FOUND, "unknown_resource", "no resource matches this hostname")
            }
        })
    }

    /// Returns the resource that the client's SNI selects and its TLS configuration, or `None` if the
    /// connection is for the gateway itself.
    pub(crate) fn named(&self, hello: &ClientHello<'_>, from: IpAddr) -> Option<(Named, Arc<ServerConfig>)> {
        let host = hello.server_name()?.to_ascii_lowercase();
        let wanted = self.services.resolver.by_host(&host)?;
        let routable = |resource: &Resource| match resource.speaks() {
            Some(protocol) => protocol.routes_by_host_name().then_some(Some(protocol)),
            None => self.services.resolver.trusts_source(resource, from).then_some(None),
        };
        let speaks = self.services.dispatcher.with_resource(&wanted, routable)??;
        let tls = match speaks {
            Some(Speaks::Login(protocol)) => self.logins.tls_config(protocol),
            Some(Speaks::Http) => self.http.tls_config(),
            None => self.tcp_tls.clone(),
        };
        Some((Named { host, wanted, speaks }, tls))
    }

    /// Spawns a task to serve a connection that was routed by SNI.
    pub(crate) fn take_named(&self, stream: TlsStream, from: SocketAddr, named: Named, ticket: Ticket) {
        let Named { host, wanted, speaks } = named;
        let tasks = &self.services.tasks;
        match speaks {
            Some(Speaks::Login(protocol)) => {
                let client = ClientConnection::Tls(Box::new(stream));
                tasks.spawn(self.logins.clone().serve(protocol, client, from, Some(wanted), ticket));
            }
            Some(Speaks::Http) => {
                tasks.spawn(self.http.clone().serve_sni(stream, from, host, wanted, ticket));
            }
            None => {
                let (dispatcher, calling) =
                    (self.services.dispatcher.clone(), Calling { from, name: "".into() });
                tasks.spawn(async move {
                    if let Ok(call) = dispatcher.call(wanted, calling, Kind::Plain).await {
                        call.join(ProxyStream::new(stream), Bytes::new(), std::future::pending()).await;
                    }
                });
            }
        }
    }
}
