//! The gateway's [`AuthorizedCaller`] and [`AgentSession`], on top of the dispatcher.

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use warren_core::config::LoginProtocol;
use warren_protocols::{
    frontend::{AgentSession, AliasResolver, AuthorizedCaller},
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, ProxyStream},
};
use warren_tunnel::{OpenResult, SessionStream};

use super::{LoginServer, scoped_cancel_key};
use crate::{
    callers::revocation::ResourceAccess,
    dispatch::{CallerSession, CancelTarget, Dispatcher, OpenFailure, SessionPurpose},
    port_access::PortAccess,
    sessions::SessionFailure,
};

pub(super) struct LoginCaller {
    pub(super) server: Arc<LoginServer>,
    pub(super) protocol: LoginProtocol,
    pub(super) access: ResourceAccess,
    pub(super) port: PortAccess,
    pub(super) is_routed_by_database: bool,
}

struct LoginSession {
    session: CallerSession,
    dispatcher: Dispatcher,
    protocol: LoginProtocol,
    access: ResourceAccess,
    port: PortAccess,
}

impl LoginCaller {
    fn wrap_session(&self, session: CallerSession) -> Box<dyn AgentSession> {
        let dispatcher = self.server.services.dispatcher.clone();
        let (access, port) = (self.access.clone(), self.port.clone());
        Box::new(LoginSession { session, dispatcher, protocol: self.protocol, access, port })
    }
}

#[async_trait]
impl AuthorizedCaller for LoginCaller {
    fn name(&self) -> &str {
        &self.access.principal.name
    }

    fn is_routed_by_database(&self) -> bool {
        self.is_routed_by_database
    }

    fn has_fallback_targets(&self) -> bool {
        let dispatcher = &self.server.services.dispatcher;
        dispatcher.with_resource(&self.access.resource_key, |resource| !resource.fallback_targets.is_empty())
            == Some(true)
    }

    async fn open_session(&self, preface: Bytes) -> Result<Box<dyn AgentSession>, Rejection> {
        let session =
            self.access.open_session(&self.server.services.dispatcher, SessionPurpose::Login(preface)).await;
        Ok(self.wrap_session(session.map_err(rejection_for_open_failure)?))
    }

    fn update_cached_greeting(&self, greeting: Bytes) {
        self.server.greetings.update(&self.access.resource_key, greeting);
    }
}

impl LoginSession {
    fn register_key(&mut self, key: Bytes, connection_id: u32) {
        let (resource_key, caller) = (self.access.resource_key.clone(), self.access.principal.name.clone());
        let target = CancelTarget { resource_key, caller, connection_id };
        self.dispatcher.register_cancel_key(&mut self.session, key, target);
    }
}

impl AgentSession for LoginSession {
    fn stream(&mut self) -> &mut SessionStream {
        self.session.agent_stream()
    }

    fn register_cancel_key(&mut self, key: &[u8]) {
        self.register_key(scoped_cancel_key(self.protocol, key), 0);
    }

    fn register_connection_id_alias(&mut self, alias: u32, connection_id: u32, server: u64) -> AliasResolver {
        let (resource_key, caller) = (self.access.resource_key.clone(), self.access.principal.name.clone());
        // The prefix keeps these guessable keys apart from the cancel keys of unauthenticated clients.
        let key_of = move |alias: u32| {
            Bytes::from(format!(
                "alias/{}/{}/{server}/{alias}/{caller}",
                resource_key.group, resource_key.resource
            ))
        };
        self.register_key(key_of(alias), connection_id);
        let dispatcher = self.dispatcher.clone();
        Box::new(move |alias| {
            let (dispatcher, key) = (dispatcher.clone(), key_of(alias));
            async move { dispatcher.find_cancel_target(&key).await.map(|target| target.connection_id) }
                .boxed()
        })
    }

    fn fail_login(&mut self, error: &io::Error) -> Rejection {
        rejection_for_open_failure(self.dispatcher.fail_login(
            &self.session,
            &self.access.resource_key,
            error,
        ))
    }

    fn finish(self: Box<Self>) {
        self.session.finish();
    }

    fn splice(self: Box<Self>, client: ProxyStream) -> BoxFuture<'static, ()> {
        let (session, revoked) = (self.session, wait_for_revocation(self.access, self.port));
        async move { session.splice(client, Bytes::new(), revoked).await }.boxed()
    }

    fn relay(self: Box<Self>, client: SessionStream) -> BoxFuture<'static, ()> {
        let (session, revoked) = (self.session, wait_for_revocation(self.access, self.port));
        async move { session.relay(client, revoked).await }.boxed()
    }

    fn copy<'a>(self: Box<Self>, client: &'a mut (dyn ByteStream + 'a)) -> BoxFuture<'a, ()> {
        let (session, revoked) = (self.session, wait_for_revocation(self.access, self.port));
        async move { session.copy(client, revoked).await }.boxed()
    }
}

impl fmt::Debug for LoginSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginSession").field("resource", &self.access.resource_key).finish_non_exhaustive()
    }
}

/// Waits until the session's token or its dedicated port is no longer valid. A port can end without its token.
async fn wait_for_revocation(access: ResourceAccess, port: PortAccess) {
    tokio::select! {
        () = access.revocation.revoked() => {}
        () = port.ended_after_grace() => {}
    }
}

/// Converts a failure to open a session into the client's error.
fn rejection_for_open_failure(error: OpenFailure) -> Rejection {
    let kind = match error.failure {
        SessionFailure::AgentRejected(OpenResult::Busy | OpenResult::MaxSessions)
        | SessionFailure::SessionLimit => RejectionKind::Overloaded,
        SessionFailure::AgentRejected(OpenResult::Denied) | SessionFailure::CallerDenied => {
            RejectionKind::Forbidden
        }
        _ => RejectionKind::Unavailable,
    };
    Rejection { kind, message: error.detail, context: Some(*error.context) }
}
