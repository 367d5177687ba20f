//! Serves HTTP `CONNECT` requests (RFC 9110, section 9.3.6), each of which opens one session.
//!
//! For a TCP resource, the gateway responds after the agent has reached the target, so the response
//! can report a failure. Other resources report failures in their own protocol.

use std::{error::Error, net::SocketAddr};

use axum::{
    body::Body,
    http::{Request, Response, Version},
};
use hyper::body::Incoming;
use tracing::debug;
use warren_core::config::Protocol;
use warren_net::tls::TlsStream;
use warren_protocols::stream::ProxyStream;
use warren_tunnel::accept_websocket::PendingUpgrade;

use super::{CallerError, Callers, Principal};
use crate::dispatch::SessionPurpose;

impl Callers {
    pub(super) async fn handle_connect(
        &self,
        request: &mut Request<Incoming>,
        principal: Principal,
        remote_addr: SocketAddr,
    ) -> Result<Response<Body>, CallerError> {
        if request.version() != Version::HTTP_11 {
            return Err(CallerError::HttpVersion);
        }
        let authority = request.uri().authority();
        let (host, port) = authority.map_or(("", None), |authority| {
            (authority.host(), authority.port_u16())
        });
        let services = &self.services;
        let resource_key = services.resolver.resolve(&principal, host, port)?;
        let access = services.named_access(
            resource_key,
            remote_addr,
            services.authenticator.revocations.track(principal),
        );
        let dispatcher = &services.dispatcher;
        let tasks = &services.tasks;
        match access.request.protocol {
            Some(Protocol::Login(protocol)) => {
                let upgrading = PendingUpgrade::from_request(request);
                tasks.spawn(
                    self.logins
                        .clone()
                        .serve_connect(protocol, upgrading, access),
                );
            }
            Some(Protocol::Http) => {
                tasks.spawn(
                    self.http
                        .clone()
                        .serve_connect(PendingUpgrade::from_request(request), access),
                );
            }
            None => {
                let opened = dispatcher.open_session(access, SessionPurpose::Plain).await;
                let session = opened.map_err(CallerError::OpenFailed)?;
                let upgrading = PendingUpgrade::from_request(request);
                tasks.spawn(async move {
                    match upgrading.into_stream::<TlsStream>().await {
                        Ok(upgraded) => {
                            let client = ProxyStream::new(upgraded.stream);
                            session.splice(client, upgraded.read_buf).await;
                        }
                        Err(error) => debug!(
                            %remote_addr,
                            error = &error as &dyn Error,
                            "caller disconnected before the CONNECT response was sent"
                        ),
                    }
                });
            }
        }
        Ok(Response::new(Body::empty()))
    }
}
