//! The gateway's [`FrontendContext`]: TLS, authentication and routing for one connection.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Instant,
};

use async_trait::async_trait;
use bytes::Bytes;
use rustls::{ServerConfig, server::ClientHello};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tracing::debug;
use warren_core::{
    admission::source_of,
    config::{Engine, Speaks},
};
use warren_net::tls::TlsStream;
use warren_protocols::{
    frontend::{AuthorizedCaller, ClientCredential, FrontendContext, HandshakeFailure, ResourceHint},
    rejection::Rejection,
};

use super::{LoginServer, caller::LoginCaller, scoped_cancel_key};
use crate::{
    callers::{Refused, Who},
    dispatch::{Calling, Kind},
    metrics::refused_call,
    sessions::Wanted,
};

pub(super) struct ConnectionContext {
    server: Arc<LoginServer>,
    protocol: Engine,
    from: SocketAddr,
    /// The resource that was selected before the handshake began.
    resource: Option<Wanted>,
    /// The client's SNI in lowercase, if the frontend has accepted TLS.
    server_name: OnceLock<String>,
    authenticated: CancellationToken,
}

impl ConnectionContext {
    pub(super) fn new(
        server: Arc<LoginServer>,
        protocol: Engine,
        from: SocketAddr,
        resource: Option<Wanted>,
    ) -> Self {
        Self {
            server,
            protocol,
            from,
            resource,
            server_name: OnceLock::new(),
            authenticated: CancellationToken::new(),
        }
    }

    /// Resolves when the client has been authenticated and authorized.
    pub(super) async fn authenticated(&self) {
        self.authenticated.cancelled().await;
    }

    /// Returns the resource that the port or SNI selects.
    fn addressed_resource(&self) -> Option<Wanted> {
        self.resource.clone().or_else(|| self.server.services.resolver.by_host(self.server_name.get()?))
    }

    /// Checks that the caller may log in to `addressed`, or without one, selects a resource by `database`.
    fn authorize(&self, who: Who, addressed: Option<Wanted>, database: &str) -> Result<LoginCaller, Refused> {
        let services = &self.server.services;
        let (resolver, protocol) = (&services.resolver, Speaks::Login(self.protocol));
        let (wanted, is_routed_by_database) = if let Some(wanted) = addressed {
            if !resolver.covers(&who, &wanted) {
                return Err(resolver.no_right(&who, &wanted));
            }
            (wanted, false)
        } else if let Some(host) = self.server_name.get().filter(|host| resolver.is_in_domain(host)) {
            return Err(Refused::NoHost { host: host.clone() });
        } else if let Ok(wanted) = resolver.find(&who, database, None) {
            (wanted, true)
        } else {
            (resolver.find_only_resource(&who, protocol, database)?, false)
        };
        if services.dispatcher.speaks(&wanted) != Some(protocol) {
            return Err(Refused::NoLogin { resource: resolver.full_name(&wanted) });
        }
        let access = services.authenticator.grant(who, self.from, wanted);
        Ok(LoginCaller {
            server: self.server.clone(),
            protocol: self.protocol,
            access,
            is_routed_by_database,
        })
    }
}

#[async_trait]
impl FrontendContext for ConnectionContext {
    async fn accept_tls(&self, socket: TcpStream) -> io::Result<TlsStream> {
        let select_config = |hello: &ClientHello<'_>| {
            self.server_name.get_or_init(|| hello.server_name().unwrap_or_default().to_ascii_lowercase());
            self.server.tls_config(self.protocol)
        };
        TlsStream::accept_by(select_config, socket).await
    }

    fn tls12_config(&self) -> Arc<ServerConfig> {
        self.server.tls12.clone()
    }

    async fn authenticate(
        &self,
        credential: ClientCredential<'_>,
        hint: ResourceHint<'_>,
    ) -> Result<Box<dyn AuthorizedCaller>, Rejection> {
        let services = &self.server.services;
        let addressed = self.addressed_resource().or_else(|| services.resolver.by_host(hint.host));
        let who = match credential {
            ClientCredential::Missing => Err(Refused::NoToken),
            ClientCredential::Token(token) => services.authenticator.identify_token(token).await,
            ClientCredential::Proof { caller, proof } => {
                services.authenticator.identify_proof(caller, proof).await
            }
        };
        match who.and_then(|who| self.authorize(who, addressed.clone(), hint.database)) {
            Ok(caller) => {
                self.authenticated.cancel();
                Ok(Box::new(caller))
            }
            Err(error) => {
                let wanted = addressed.or_else(|| services.resolver.resource_named(hint.database));
                services.rejections.report(&error, self.from, wanted.as_ref());
                Err(error.to_rejection())
            }
        }
    }

    fn count_failure(&self, failure: HandshakeFailure) {
        match failure {
            HandshakeFailure::Protocol => refused_call("login_protocol_error"),
            HandshakeFailure::Timeout => refused_call("login_timeout"),
            HandshakeFailure::OutdatedGreeting => refused_call("greeting_outdated"),
        }
    }

    async fn cached_greeting(&self) -> Option<Bytes> {
        self.server.greetings.get(self.resource.as_ref()?, self.from).await
    }

    async fn forward_cancel(&self, key: &[u8], preface: Bytes) {
        let (dispatcher, from) = (&self.server.services.dispatcher, self.from);
        let (key, addressed) = (scoped_cancel_key(self.protocol, key), self.addressed_resource());
        let target = dispatcher.find_cancel_target(&key).await;
        let Some(target) = target.filter(|target| addressed.is_none_or(|wanted| wanted == target.wanted))
        else {
            refused_call("cancel_key_unknown");
            debug!(remote_addr = %from, "ignored a query cancellation request with an unknown key");
            return;
        };
        // Clients send the key without TLS, so it can be replayed.
        let is_admitted = self.server.cancel_limiter.lock().admit(source_of(from.ip()), Instant::now());
        if !is_admitted {
            refused_call("cancel_rate_limited");
            return;
        }
        let (resource, calling) = (target.wanted.resource.clone(), Calling { from, name: target.caller });
        match dispatcher.call(target.wanted, calling, Kind::Cancel(preface)).await {
            Ok(call) => call.finish(),
            Err(error) => {
                debug!(remote_addr = %from, %resource, detail = error.detail, "failed to forward a query cancellation request");
            }
        }
    }
}
