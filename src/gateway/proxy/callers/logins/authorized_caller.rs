//! The gateway's [`AuthorizedCaller`] and [`AgentSession`], on top of the dispatcher.

use std::{fmt, io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use warren_access::Access;
use warren_core::config::LoginProtocol;
use warren_protocols::{
    activity::ActivityTracker,
    frontend::{AgentSession, AliasResolver, AuthorizedCaller},
    rejection::{Rejection, RejectionKind},
    stream::{ByteStream, ProxyStream},
};
use warren_records::SessionFailure;
use warren_tunnel::{OpenResult, RetirementHandle, SessionStream};

use super::{LoginServer, scoped_cancel_key};
use crate::dispatch::{
    CallerSession, Dispatcher, OpenFailure, SessionPurpose,
    cancel_keys::{find_cancel_target, register_cancel_key},
};

pub(super) struct LoginCaller {
    pub(super) server: Arc<LoginServer>,
    pub(super) protocol: LoginProtocol,
    pub(super) access: Access,
    pub(super) name: Arc<str>,
    pub(super) is_routed_by_database: bool,
    /// Set for a client on a caller tunnel.
    pub(super) downstream: Option<RetirementHandle>,
}

struct LoginSession {
    session: CallerSession,
    dispatcher: Arc<Dispatcher>,
    protocol: LoginProtocol,
    downstream: Option<RetirementHandle>,
}

#[async_trait]
impl AuthorizedCaller for LoginCaller {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_routed_by_database(&self) -> bool {
        self.is_routed_by_database
    }

    fn has_fallback_targets(&self) -> bool {
        let dispatcher = &self.server.services.dispatcher;
        dispatcher
            .registry
            .with_resource(&self.access.request.key, |resource| {
                !resource.fallback_targets.is_empty()
            })
            == Some(true)
    }

    async fn open_session(&self, preface: Bytes) -> Result<Box<dyn AgentSession>, Rejection> {
        let dispatcher = self.server.services.dispatcher.clone();
        let opened = dispatcher
            .open_session(self.access.clone(), SessionPurpose::Login(preface))
            .await;
        let session = opened.map_err(rejection_for_open_failure)?;
        Ok(Box::new(LoginSession {
            session,
            dispatcher,
            protocol: self.protocol,
            downstream: self.downstream.clone(),
        }))
    }

    fn update_cached_greeting(&self, greeting: Bytes) {
        self.server
            .greetings
            .update(&self.access.request.key, greeting);
    }
}

impl AgentSession for LoginSession {
    fn stream(&mut self) -> &mut SessionStream {
        self.session.agent_stream()
    }

    fn register_cancel_key(&mut self, key: &[u8]) {
        let key = scoped_cancel_key(self.protocol, key);
        register_cancel_key(&self.dispatcher, &mut self.session, key, 0);
    }

    fn register_connection_id_alias(
        &mut self,
        alias: u32,
        connection_id: u32,
        server: u64,
    ) -> AliasResolver {
        let resource_key = self.session.access.request.key.clone();
        let caller = self.session.access.caller_name();
        // The prefix keeps these guessable keys apart from the cancel keys of unauthenticated
        // clients.
        let key_of = move |alias: u32| {
            Bytes::from(format!(
                "alias/{}/{}/{server}/{alias}/{caller}",
                resource_key.group, resource_key.resource
            ))
        };

        register_cancel_key(
            &self.dispatcher,
            &mut self.session,
            key_of(alias),
            connection_id,
        );

        let dispatcher = self.dispatcher.clone();
        Box::new(move |alias| {
            let dispatcher = dispatcher.clone();
            let key = key_of(alias);
            async move {
                find_cancel_target(&dispatcher, &key)
                    .await
                    .map(|target| target.connection_id)
            }
            .boxed()
        })
    }

    fn track_activity(&mut self, tracker: Box<dyn ActivityTracker>) {
        self.dispatcher
            .track_activity(&mut self.session, tracker, self.downstream.take());
    }

    fn fail_login(&mut self, error: &io::Error) -> Rejection {
        rejection_for_open_failure(self.dispatcher.fail_login(&self.session, error))
    }

    fn finish(self: Box<Self>) {
        self.session.finish();
    }

    fn splice(self: Box<Self>, client: ProxyStream) -> BoxFuture<'static, ()> {
        self.session.splice(client, Bytes::new()).boxed()
    }

    fn relay(self: Box<Self>, client: SessionStream) -> BoxFuture<'static, ()> {
        self.session.relay(client).boxed()
    }

    fn copy<'a>(self: Box<Self>, client: &'a mut (dyn ByteStream + 'a)) -> BoxFuture<'a, ()> {
        self.session.copy(client).boxed()
    }
}

impl fmt::Debug for LoginSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginSession")
            .field("resource", &self.session.access.request.key)
            .finish_non_exhaustive()
    }
}

/// Converts a failure to open a session into the client's error.
fn rejection_for_open_failure(error: OpenFailure) -> Rejection {
    let kind = match error.failure {
        SessionFailure::AgentRejected(OpenResult::Busy | OpenResult::MaxSessions)
        | SessionFailure::SessionLimit => RejectionKind::Overloaded,
        SessionFailure::AgentRejected(OpenResult::Denied)
        | SessionFailure::CallerDenied
        | SessionFailure::Rejected(_) => RejectionKind::Forbidden,
        // Someone has to repair these. Drivers would retry, and then hide the reason behind a timeout.
        SessionFailure::AgentRejected(OpenResult::LoginFailed | OpenResult::SecretNotAllowed) => {
            RejectionKind::Forbidden
        }
        _ => RejectionKind::Unavailable,
    };
    Rejection {
        kind,
        message: error.detail,
        context: Some(*error.context),
    }
}
