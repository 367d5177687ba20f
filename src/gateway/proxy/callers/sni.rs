//! Routes TLS connections on the main port to resources by server name indication (SNI).
//!
//! ```text
//! shop--site-1.apps.example.com     HTTP    each request carries a token
//! orders--site-1.apps.example.com   login   the token is the password
//! tcp--cache-….apps.example.com     TCP     only from allowed networks, with `trust_source_networks`
//! ```
//!
//! [`warren_core::config::resource_hostname`] defines the host names. A client that names no resource
//! but offers a login protocol's ALPN ID, as PostgreSQL's direct TLS and TDS 8.0 do, selects the
//! resource in its login.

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
use warren_access::{Access, AccessRequest, Denial};
use warren_core::config::{LoginProtocol, Protocol, Resource};
use warren_fleet::{client::error_response::rejection_response, resource_key::ResourceKey};
use warren_net::{preauth_pool::Ticket, tls::TlsStream};
use warren_protocols::{frontend::ClientConnection, stream::ProxyStream};

use super::{Callers, LoginRoute};
use crate::dispatch::SessionPurpose;

/// Where a client's SNI or ALPN ID leads.
#[derive(Debug)]
pub(crate) struct SniRoute {
    host: String,
    destination: SniDestination,
}

#[derive(Debug)]
enum SniDestination {
    /// Without a resource, the login selects one.
    Login(LoginProtocol, Option<ResourceKey>),
    Http(ResourceKey),
    Tcp(ResourceKey),
}

impl Callers {
    /// Returns an error response if a request to the gateway itself has a `Host` in the resources'
    /// domain.
    pub(crate) fn reject_misdirected<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let header = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = request.uri().host().or(header).unwrap_or_default();
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        if !self.services.resolver.domain.as_ref()?.is_reserved(host) {
            return None;
        }

        Some(match self.services.resolver.resolve_host(host) {
            // Browsers coalesce connections to hosts that share a certificate, and open a new one
            // after a 421.
            Some(_) => rejection_response(
                StatusCode::MISDIRECTED_REQUEST,
                "host_mismatch",
                "this hostname does not belong to an HTTP resource, or the connection was established for a different host",
            ),
            None => rejection_response(
                StatusCode::NOT_FOUND,
                "unknown_resource",
                "no resource matches this hostname",
            ),
        })
    }

    /// Returns what the client's SNI or ALPN ID selects and its TLS configuration, or `None` if the
    /// connection is for the gateway itself.
    pub(crate) fn route_by_sni(
        &self,
        hello: &ClientHello<'_>,
        source_ip: IpAddr,
    ) -> Option<(SniRoute, Arc<ServerConfig>)> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let destination = match self.destination_of_host(&host, source_ip) {
            Some(destination) => destination,
            None => SniDestination::Login(self.logins.detect_protocol_by_alpn(hello)?, None),
        };

        let tls = match destination {
            SniDestination::Login(protocol, _) => self.logins.tls_config(protocol),
            SniDestination::Http(_) => self.http.tls_config(),
            SniDestination::Tcp(_) => self.tcp_tls.clone(),
        };
        Some((SniRoute { host, destination }, tls))
    }

    fn destination_of_host(&self, host: &str, source_ip: IpAddr) -> Option<SniDestination> {
        let key = self.services.resolver.resolve_host(host)?;
        let protocol = self
            .services
            .dispatcher
            .registry
            .with_resource(&key, Resource::protocol)?;

        let is_routable = match protocol {
            Some(protocol) => protocol.routes_by_host_name(),
            None => {
                let decision = self.tcp_access(key.clone(), (source_ip, 0).into()).check();
                !matches!(
                    decision,
                    Err(Denial::SourceNotAllowed | Denial::TokenRequired)
                )
            }
        };
        if !is_routable {
            return None;
        }

        Some(match protocol {
            Some(Protocol::Login(protocol)) => SniDestination::Login(protocol, Some(key)),
            Some(Protocol::Http) => SniDestination::Http(key),
            None => SniDestination::Tcp(key),
        })
    }

    fn tcp_access(&self, key: ResourceKey, from: SocketAddr) -> Access {
        let entry = self.services.resolver.host_name_entry();
        self.services.dispatcher.access(
            AccessRequest {
                key,
                from,
                entry,
                protocol: None,
            },
            None,
        )
    }

    /// Spawns a task to serve a connection that was routed by SNI.
    pub(crate) fn serve_sni(
        &self,
        stream: TlsStream,
        remote_addr: SocketAddr,
        route: SniRoute,
        ticket: Ticket,
    ) {
        let SniRoute { host, destination } = route;
        let tasks = &self.services.tasks;
        match destination {
            SniDestination::Login(protocol, key) => {
                let logins = self.logins.clone();
                let client = ClientConnection::Tls(Box::new(stream));
                let route = LoginRoute {
                    resource: key,
                    server_name: Some(host),
                    ..LoginRoute::default()
                };
                tasks.spawn(logins.serve(protocol, client, remote_addr, route, ticket));
            }
            SniDestination::Http(key) => {
                tasks.spawn(
                    self.http
                        .clone()
                        .serve_sni(stream, remote_addr, host, key, ticket),
                );
            }
            SniDestination::Tcp(key) => {
                let dispatcher = self.services.dispatcher.clone();
                let access = self.tcp_access(key, remote_addr);
                tasks.spawn(async move {
                    if let Ok(session) =
                        dispatcher.open_session(access, SessionPurpose::Plain).await
                    {
                        session.splice(ProxyStream::new(stream), Bytes::new()).await;
                    }
                });
            }
        }
    }
}
