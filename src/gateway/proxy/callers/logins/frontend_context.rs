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
use warren_access::{
    AccessRequest, CallerPermissions, Credential, EntryPoint, PortLease, Principal,
    token_owner::AuthError,
};
use warren_core::config::{LoginProtocol, Protocol, resource_in_user};
use warren_fleet::{metrics::count_rejected_request, resource_key::ResourceKey};
use warren_net::tls::TlsStream;
use warren_protocols::{
    frontend::{
        AuthorizedCaller, ClientCredential, FrontendContext, HandshakeFailure, ResourceHint,
    },
    rejection::Rejection,
};

use super::{LoginRoute, LoginServer, authorized_caller::LoginCaller, scoped_cancel_key};
use crate::{
    callers::CallerError,
    dispatch::{SessionPurpose, cancel_keys::find_cancel_target},
};

pub(super) struct ConnectionContext {
    server: Arc<LoginServer>,
    protocol: LoginProtocol,
    remote_addr: SocketAddr,
    /// The resource that was selected before the handshake began.
    resource: Option<ResourceKey>,
    /// The client's SNI in lowercase, once the TLS handshake has started.
    server_name: OnceLock<String>,
    lease: Option<Arc<PortLease>>,
    authenticated: CancellationToken,
}

/// How the resource of a login was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SelectedBy {
    /// The port, or a name that the client sent inside TLS.
    Address,
    Database,
    /// It is the caller's only resource with this protocol.
    Elimination,
}

impl ConnectionContext {
    pub(super) fn new(
        server: Arc<LoginServer>,
        protocol: LoginProtocol,
        remote_addr: SocketAddr,
        LoginRoute {
            resource,
            server_name,
            lease,
        }: LoginRoute,
    ) -> Self {
        let server_name = server_name.map_or_else(OnceLock::new, OnceLock::from);
        let authenticated = CancellationToken::new();
        Self {
            server,
            protocol,
            remote_addr,
            resource,
            server_name,
            lease,
            authenticated,
        }
    }

    /// Resolves when the client has been authenticated and authorized.
    pub(super) async fn authenticated(&self) {
        self.authenticated.cancelled().await;
    }

    /// Returns the resource that the port or SNI selects.
    fn addressed_resource(&self) -> Option<ResourceKey> {
        self.resource.clone().or_else(|| {
            self.server
                .services
                .resolver
                .resolve_host(self.server_name.get()?)
        })
    }

    /// Returns the resources that the client has named inside TLS, where nobody on the path can
    /// change them.
    fn named_resources(&self, hint: ResourceHint<'_>) -> Vec<ResourceKey> {
        let resolver = &self.server.services.resolver;
        let by_user =
            resource_in_user(hint.user).map(|(group, resource)| ResourceKey { group, resource });
        let hosts = self
            .server_name
            .get()
            .map(String::as_str)
            .into_iter()
            .chain([hint.host]);
        by_user
            .into_iter()
            .chain(hosts.filter_map(|host| resolver.resolve_host(host)))
            .collect()
    }

    /// Selects the resource for a login and checks that the caller may use it. That is the port's
    /// resource, or one of the `named` ones, or the one that `database` names, or else the caller's
    /// only resource with this protocol.
    fn select_resource(
        &self,
        principal: &Principal,
        named: &[ResourceKey],
        database: &str,
    ) -> Result<(ResourceKey, SelectedBy), CallerError> {
        let resolver = &self.server.services.resolver;

        if let Some(key) = self.resource.as_ref().or(named.first()) {
            if named.iter().any(|other| other != key) {
                return Err(CallerError::WrongResource);
            }
            if !resolver.is_allowed(principal, key) {
                return Err(resolver.not_allowed_error(principal, key));
            }
            return Ok((key.clone(), SelectedBy::Address));
        }

        if let Some(host) = self.server_name.get()
            && resolver.is_in_domain(host)
        {
            return Err(CallerError::UnknownHost { host: host.clone() });
        }

        if let Ok(key) = resolver.resolve(principal, database, None) {
            return Ok((key, SelectedBy::Database));
        }

        let protocol = Protocol::Login(self.protocol);
        let key = resolver.find_sole_allowed_resource(principal, protocol, database)?;
        Ok((key, SelectedBy::Elimination))
    }

    /// Checks that `principal` may log in on this connection, and routes it to a resource.
    fn authorize(
        &self,
        principal: Principal,
        named: &[ResourceKey],
        database: &str,
    ) -> Result<LoginCaller, CallerError> {
        // Clients send a password to whichever server answers, and an API token is worth too much
        // for that.
        if matches!(principal.permissions, CallerPermissions::Scoped(_)) {
            return Err(CallerError::ApiTokenAsPassword);
        }

        // A dedicated port accepts only its own token.
        if self
            .lease
            .as_ref()
            .is_some_and(|lease| lease.token_hash() != principal.token_hash)
        {
            return Err(CallerError::Auth(AuthError::UnknownToken));
        }

        let services = &self.server.services;
        let resolver = &services.resolver;
        let protocol = Protocol::Login(self.protocol);
        let (resource_key, selected_by) = self.select_resource(&principal, named, database)?;
        let is_routed_by_database = selected_by == SelectedBy::Database;

        // One customer could pass the connection on to another's endpoint.
        if named.is_empty() && !is_routed_by_database && resolver.spans_customers(&principal) {
            let user = self
                .protocol
                .user_for(resource_key.group, &resource_key.resource);
            return Err(CallerError::ResourceNotNamed { user });
        }

        if services.dispatcher.registry.protocol(&resource_key) != Some(protocol) {
            return Err(CallerError::LoginUnsupported {
                resource: resolver.full_name(&resource_key),
            });
        }

        let name = principal.name.clone();
        let credential = match &self.lease {
            Some(lease) => lease.credential.clone(),
            None => services.authenticator.revocations.track(principal),
        };
        let request = AccessRequest {
            key: resource_key,
            from: self.remote_addr,
            entry: EntryPoint::Authenticated,
            protocol: Some(protocol),
        };

        let access = services.dispatcher.access(request, Some(credential));
        Ok(LoginCaller {
            server: self.server.clone(),
            protocol: self.protocol,
            access,
            name,
            is_routed_by_database,
            downstream: None,
        })
    }
}

#[async_trait]
impl FrontendContext for ConnectionContext {
    async fn accept_tls(&self, socket: TcpStream) -> io::Result<TlsStream> {
        TlsStream::accept_with_selector(
            |hello: &ClientHello<'_>| {
                self.server_name
                    .get_or_init(|| hello.server_name().unwrap_or_default().to_ascii_lowercase());
                self.server.tls_config(self.protocol)
            },
            socket,
        )
        .await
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
        let named = self.named_resources(hint);

        let principal = match credential {
            ClientCredential::Missing => Err(AuthError::MissingToken),
            ClientCredential::Token(token) => {
                services.authenticator.authenticate_token(token).await
            }
            ClientCredential::Proof { caller, proof } => {
                services
                    .authenticator
                    .authenticate_proof(caller, proof)
                    .await
            }
        };

        let principal = principal.map_err(CallerError::Auth);
        match principal.and_then(|principal| self.authorize(principal, &named, hint.database)) {
            Ok(caller) => {
                self.authenticated.cancel();
                Ok(Box::new(caller))
            }
            Err(error) => {
                let addressed = self
                    .resource
                    .iter()
                    .chain(&named)
                    .find(|key| services.dispatcher.registry.protocol(key).is_some());
                let resource_key = addressed.cloned().or_else(|| {
                    services
                        .resolver
                        .resolve_for_rejection_record(hint.database)
                });

                let context =
                    services.report_rejection(&error, self.remote_addr, resource_key.as_ref());
                Err(error.to_rejection(context))
            }
        }
    }

    fn count_failure(&self, failure: HandshakeFailure) {
        match failure {
            HandshakeFailure::Protocol => count_rejected_request("login_protocol_error"),
            HandshakeFailure::Timeout => count_rejected_request("login_timeout"),
            HandshakeFailure::OutdatedGreeting => count_rejected_request("greeting_outdated"),
        }
    }

    async fn cached_greeting(&self) -> Option<Bytes> {
        self.server
            .greetings
            .get(self.resource.as_ref()?, self.remote_addr)
            .await
    }

    async fn forward_cancel(&self, key: &[u8], preface: Bytes) {
        let dispatcher = &self.server.services.dispatcher;
        let remote_addr = self.remote_addr;
        let key = scoped_cancel_key(self.protocol, key);
        let addressed = self.addressed_resource();

        let target = find_cancel_target(dispatcher, &key).await;
        let Some(target) = target.filter(|target| {
            addressed.is_none_or(|resource_key| resource_key == target.resource_key)
        }) else {
            count_rejected_request("cancel_key_unknown");
            debug!(%remote_addr, "ignored a query cancellation request with an unknown key");
            return;
        };

        // Clients send the key without TLS, so it can be replayed. The limit is for each key,
        // because one address may have the sessions of all customers.
        let is_admitted = self.server.cancel_limiter.lock().admit(key, Instant::now());
        if !is_admitted {
            count_rejected_request("cancel_rate_limited");
            return;
        }

        let resource = target.resource_key.resource.clone();
        let credential =
            Credential::new(Principal::for_resource(target.caller, &target.resource_key));
        let access = dispatcher.access(
            AccessRequest::internal(target.resource_key, remote_addr),
            Some(credential),
        );

        match dispatcher
            .open_session(access, SessionPurpose::Cancel(preface))
            .await
        {
            Ok(session) => session.finish(),
            Err(error) => {
                debug!(%remote_addr, %resource, detail = error.detail, "failed to forward a query cancellation request");
            }
        }
    }
}
