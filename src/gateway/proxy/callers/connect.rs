//! Serves HTTP `CONNECT` requests (RFC 9110, section 9.3.6), each of which opens one session.
//!
//! For a TCP resource, the gateway responds after the agent has reached the target, so the response can
//! report a failure. Other resources report failures in their own protocol.

use std::{error::Error, net::SocketAddr};

use axum::{
    body::Body,
    http::{Request, Response, Version},
};
use hyper::body::Incoming;
use tracing::debug;
use warren_core::config::Speaks;
use warren_net::tls::TlsStream;
use warren_protocols::stream::ProxyStream;
use warren_tunnel::upgrade::Upgrading;

use super::{Callers, Refused, Who};
use crate::dispatch::{Kind, NotOpened};

impl Callers {
    pub(super) async fn connect(
        &self,
        request: &mut Request<Incoming>,
        who: Who,
        from: SocketAddr,
    ) -> Result<Response<Body>, Refused> {
        if request.version() != Version::HTTP_11 {
            return Err(Refused::Version);
        }
        let authority = request.uri().authority();
        let (host, port) = authority.map_or(("", None), |authority| (authority.host(), authority.port_u16()));
        let services = &self.services;
        let wanted = services.resolver.find(&who, host, port)?;
        let access = services.authenticator.grant(who, from, wanted);
        match services.dispatcher.speaks(&access.wanted) {
            Some(Speaks::Login(protocol)) => {
                services.tasks.spawn(self.logins.clone().serve_connect(
                    protocol,
                    Upgrading::of(request),
                    access,
                ));
            }
            Some(Speaks::Http) => {
                services.tasks.spawn(self.http.clone().serve_connect(Upgrading::of(request), access));
            }
            None => {
                let call =
                    services.dispatcher.call(access.wanted.clone(), access.calling(), Kind::Plain).await;
                let call =
                    call.map_err(|NotOpened { failure, detail, .. }| Refused::NotOpened { failure, detail })?;
                let (upgrading, pass) = (Upgrading::of(request), access.pass);
                services.tasks.spawn(async move {
                    match upgrading.stream::<TlsStream>().await {
                        Ok(upgraded) => {
                            let client = ProxyStream::new(upgraded.stream);
                            call.join(client, upgraded.read_buf, pass.ended()).await;
                        }
                        Err(error) => debug!(
                            remote_addr = %from,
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
