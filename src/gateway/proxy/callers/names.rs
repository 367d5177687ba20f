//! Callers that come to the gateway's own port by the host name of a resource.
//!
//! ```text
//! TLS for shop--site-1.apps.example.com ─▶ application   each request shows a token
//!         orders--site-1.…              ─▶ database      the token is the password
//!         cache--site-1.…               ─▶ bytes         from the resource's networks, if `trust_source_networks` is on
//! ```
//! `warren_core::domain` says how the names are made.

use std::{net::IpAddr, sync::Arc};

use axum::{
    body::Body,
    http::{Request, Response, StatusCode, header},
};
use bytes::Bytes;
use rustls::{ServerConfig, server::ClientHello};
use warren_core::{
    config::{Engine, Resource, Speaks},
    domain::HostLabel,
};
use warren_identity::tls;
use warren_net::{admission::Ticket, tls::TlsStream};
use warren_protocols::{http, sqlserver};

use super::{Callers, Shared};
use crate::{
    dispatch::{Calling, Kind},
    ends,
    sessions::Wanted,
};

/// TLS for callers, by what they speak over it.
#[derive(Debug)]
pub(super) struct CallerTls {
    pub(super) login: Arc<ServerConfig>,
    pub(super) web: Arc<ServerConfig>,
    pub(super) sqlserver: Arc<ServerConfig>,
    /// TLS 1.2 for protocols that carry the handshake in packets of their own.
    pub(super) older: Arc<ServerConfig>,
    /// For protocols that the gateway does not know.
    plain: Arc<ServerConfig>,
}

/// A resource that somebody asked for by its host name.
#[derive(Debug)]
pub(crate) struct Named {
    pub(super) host: String,
    pub(super) wanted: Wanted,
    speaks: Option<Speaks>,
}

impl CallerTls {
    pub(super) fn new(login: Arc<ServerConfig>) -> Self {
        let with = |protocols: &[&str]| {
            let mut tls = ServerConfig::clone(&login);
            tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            Arc::new(tls)
        };
        let (older, web) = (tls::older(&login), tls::resumable(&login, &http::ALPN));
        Self { web, sqlserver: with(&[sqlserver::ALPN]), plain: with(&[]), older, login }
    }

    fn of(&self, speaks: Option<Speaks>) -> Arc<ServerConfig> {
        match speaks {
            Some(Speaks::Login(Engine::Postgres)) => &self.login,
            Some(Speaks::Http) => &self.web,
            Some(Speaks::Login(Engine::Sqlserver)) => &self.sqlserver,
            Some(Speaks::Login(Engine::Mysql)) | None => &self.plain,
        }
        .clone()
    }
}

impl Callers {
    /// Whether resources have host names.
    pub(crate) fn has_names(&self) -> bool {
        self.shared.domain.is_some() && self.shared.tls.is_some()
    }

    /// What a request gets that is for a host below the domain, on a connection that was not. `None` for other hosts.
    pub(crate) fn misdirected<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = request.uri().host().or(header).unwrap_or_default();
        let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
        if !self.shared.domain.as_ref()?.is_reserved(host) {
            return None;
        }
        Some(match self.shared.by_host(host) {
            // Browsers use one connection for all hosts of a certificate, and come back on another one after this answer.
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

    /// The resource that a client names in its first message, and the TLS to go on with. `None` for clients that want the gateway.
    pub(crate) fn named(&self, hello: &ClientHello<'_>, from: IpAddr) -> Option<(Named, Arc<ServerConfig>)> {
        let host = hello.server_name()?.to_ascii_lowercase();
        let wanted = self.shared.by_host(&host)?;
        let may_come = |resource: &Resource| self.shared.admits_networks && resource.name_lets_in(from);
        let usable = |resource: &Resource| match resource.speaks() {
            // Its server speaks first, and its clients begin without TLS.
            Some(Speaks::Login(Engine::Mysql)) => None,
            None => may_come(resource).then_some(None),
            speaks => Some(speaks),
        };
        let speaks = self.shared.dispatcher.with_resource(&wanted, usable)??;
        let tls = self.shared.tls.as_ref()?.of(speaks);
        Some((Named { host, wanted, speaks }, tls))
    }

    /// Takes a caller that came by a name. Returns at once.
    pub(crate) fn take_named(
        &self,
        stream: TlsStream,
        from: std::net::SocketAddr,
        named: Named,
        ticket: Ticket,
    ) {
        let shared = self.shared.clone();
        self.shared.tasks.spawn(async move {
            match named.speaks {
                Some(Speaks::Http) => shared.serve_web_by_name((stream, from), named, ticket).await,
                Some(_) => Box::pin(shared.serve_login_by_name((stream, from), named.wanted, ticket)).await,
                None => {
                    drop(ticket);
                    let calling = Calling { from, name: "".into() };
                    if let Ok(call) = shared.dispatcher.call(named.wanted, calling, Kind::Plain).await {
                        call.join(stream, Bytes::new(), std::future::pending()).await;
                    }
                }
            }
        });
    }
}

impl Shared {
    /// Returns the resource that has this host name.
    pub(super) fn by_host(&self, host: &str) -> Option<Wanted> {
        let (domain, host) = (self.domain.as_ref()?, host.to_ascii_lowercase());
        let mut groups = self.registry.named().into_iter();
        let (group, candidates) = match domain.parse_host(&host)? {
            HostLabel::Readable { group, resource } => {
                (groups.find(|id| *self.registry.label(*id) == *group)?, vec![resource])
            }
            HostLabel::Generated(group) => {
                let group = groups.find(|id| *id == group)?;
                (group, self.registry.entry(group).view()?.resources.keys().cloned().collect())
            }
        };
        let label = self.registry.label(group);
        let resource =
            candidates.into_iter().find(|resource| domain.host(group, &label, resource) == host)?;
        let wanted = Wanted { group, resource };
        self.dispatcher.with_resource(&wanted, |_| ())?;
        Some(wanted)
    }
}
