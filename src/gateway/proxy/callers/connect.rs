//! One session by HTTP's CONNECT, as programs ask a proxy for it.
//!
//! The gateway answers after the agent has reached the target. If the agent cannot reach it, the answer says
//! why.

use std::{error::Error, net::SocketAddr, sync::Arc};

use axum::{
    body::Body,
    http::{Request, Response, Version},
};
use bytes::Bytes;
use hyper::body::Incoming;
use tracing::debug;
use warren_core::config::Speaks;
use warren_net::tls::TlsStream;
use warren_tunnel::upgrade::Upgrading;

use super::{Refused, Shared, Who, passes::Pass};
use crate::{
    dispatch::{Calling, Kind, NotOpened},
    sessions::Wanted,
};

impl Shared {
    pub(super) async fn connect(
        self: &Arc<Self>,
        request: &mut Request<Incoming>,
        who: Who,
        from: SocketAddr,
    ) -> Result<Response<Body>, Refused> {
        if request.version() != Version::HTTP_11 {
            return Err(Refused::Version);
        }
        let authority = request.uri().authority();
        let (host, port) = authority.map_or(("", None), |authority| (authority.host(), authority.port_u16()));
        let wanted = self.find(&who, host, port)?;
        let pass = self.passes.enter(&who);
        if let Some(speaks) = self.dispatcher.speaks(&wanted) {
            let (shared, upgrading) = (self.clone(), Upgrading::of(request));
            self.tasks.spawn(async move {
                match speaks {
                    Speaks::Http => shared.connect_web(upgrading, (who, pass), from, wanted).await,
                    _ => shared.connect_login(upgrading, who, from, wanted, pass).await,
                }
            });
            return Ok(Response::new(Body::empty()));
        }
        let call = self.dispatcher.call(wanted, Calling { from, name: who.name }, Kind::Plain).await;
        let call =
            call.map_err(|NotOpened { failure, detail, .. }| Refused::NotOpened { failure, detail })?;
        let upgrading = Upgrading::of(request);
        self.tasks.spawn(async move {
            match upgrading.stream::<TlsStream>().await {
                Ok(upgraded) => call.join(upgraded.stream, upgraded.read_buf, pass.ended()).await,
                Err(error) => debug!(remote_addr = %from, error = &error as &dyn Error, "caller disconnected before the CONNECT response was sent"),
            }
        });
        Ok(Response::new(Body::empty()))
    }

    /// The caller talks to the front, and gets errors in its own protocol.
    async fn connect_login(
        self: &Arc<Self>,
        upgrading: Upgrading,
        who: Who,
        from: SocketAddr,
        wanted: Wanted,
        pass: Arc<Pass>,
    ) {
        let Ok(upgraded) = upgrading.stream::<TlsStream>().await else { return };
        let mut stream = upgraded.stream;
        // Nothing comes before the answer to CONNECT.
        if upgraded.read_buf.is_empty()
            && let Some(call) = self.converse(&mut stream, (&who, from), wanted).await
        {
            call.join(stream, Bytes::new(), pass.ended()).await;
        }
    }
}
