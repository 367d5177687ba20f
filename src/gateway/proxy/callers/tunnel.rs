//! A caller's own tunnel: any number of sessions over one connection. When it breaks, they continue over the
//! next one.

use std::{error::Error, hash::BuildHasher, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{Request, Response},
};
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    sync::Semaphore,
    time::timeout,
};
use tracing::{debug, info};
use warren_core::config::Speaks;
use warren_protocols::s3::KEYS;
use warren_tunnel::{
    CloseReason, Handle, Hello, Incoming, OpenResult, SessionKind,
    echo::serve_echo,
    upgrade::{self, Upgrading},
};

use super::{Refused, Shared, TUNNELS_EACH_MAX, Who, passes::Pass};
use crate::{
    dispatch::{Calling, GONE},
    ends,
};

/// How long a caller may take to read which resources it may use.
const HEARD_WITHIN: Duration = Duration::from_secs(10);
/// Sessions of a tunnel at once that are not for a resource: echoes, and lists of resources.
const ASIDES_MAX: usize = 4;

impl Shared {
    pub(super) fn tunnel<B>(
        self: Arc<Self>,
        request: &mut Request<B>,
        who: Who,
        from: SocketAddr,
    ) -> Result<Response<Body>, Refused> {
        let held = self.lock().values().filter(|(whose, _)| *whose == who.token_hash).count();
        if held >= TUNNELS_EACH_MAX {
            return Err(Refused::Full);
        }
        let room = self.room.clone().try_acquire_owned().map_err(|_| Refused::Full)?;
        let (response, upgrading) = upgrade::upgrade(request)?;
        let shared = self.clone();
        self.tasks.spawn(async move {
            shared.serve(upgrading, who, from).await;
            drop(room);
        });
        Ok(response)
    }

    async fn serve(self: &Arc<Self>, upgrading: Upgrading, who: Who, from: SocketAddr) {
        let number = self.next_connection();
        let greeted = match ends::greet(&self.bundles, upgrading, Hello::new(self.boot, number, 0)).await {
            Ok(greeted) => greeted,
            Err(error) => {
                return debug!(
                    caller = &*who.name,
                    error = &error as &dyn Error,
                    "caller tunnel handshake failed"
                );
            }
        };
        // Identifies one process of one caller. Another caller cannot claim to be the same.
        let place = self.keys.hash_one((who.token_hash, greeted.peer.place));
        let (handle, driver) = self.bundles.join(place, greeted);
        let driving = self.tasks.spawn(driver.into_task());
        self.lock().insert(number, (who.token_hash, handle.clone()));
        if self.draining.is_cancelled() {
            // The drain may have missed this tunnel.
            handle.close(CloseReason::Shutdown, "gateway is shutting down");
        }
        info!(caller = &*who.name, remote_addr = %from, "caller tunnel established");
        let pass = self.passes.enter(&who);
        tokio::select! {
            () = self.attend(&handle, &who, from, &pass) => {}
            () = pass.ended() => {
                handle.close(CloseReason::Revoked, GONE);
                self.bundles.ended(place, GONE);
            }
        }
        self.lock().remove(&number);
        let closed = handle.closed().await;
        info!(caller = &*who.name, remote_addr = %from, reason = %closed.reason, detail = closed.detail, "caller tunnel closed");
        drop(driving.await);
    }

    /// Takes sessions from the tunnel until it ends.
    async fn attend(self: &Arc<Self>, tunnel: &Handle, who: &Who, from: SocketAddr, pass: &Arc<Pass>) {
        let asides = Arc::new(Semaphore::new(ASIDES_MAX));
        while let Some(incoming) = tunnel.accept().await {
            let aside = asides.clone().try_acquire_owned();
            let aside = match (incoming.request().kind, aside) {
                (SessionKind::Resource, _) => {
                    self.take(incoming, who, from, pass);
                    continue;
                }
                (_, Ok(aside)) => aside,
                (_, Err(_)) => {
                    incoming.refuse(OpenResult::Busy, "too many concurrent requests");
                    continue;
                }
            };
            let told =
                (incoming.request().kind == SessionKind::Control).then(|| match &*incoming.request().name {
                    KEYS => self.told_keys(who),
                    _ => self.told_ways(who),
                });
            self.tasks.spawn(async move {
                let mut session = incoming.accept();
                match told {
                    None => serve_echo(session).await,
                    Some(told) => {
                        // A caller that hangs up before it has read all needs no more.
                        let _ = session.write_all(told.as_bytes()).await;
                        let _ = session.shutdown().await;
                        // A session dropped before its other side is done would be cut.
                        let _ = timeout(HEARD_WITHIN, copy(&mut session, &mut sink())).await;
                    }
                }
                drop(aside);
            });
        }
    }

    fn take(self: &Arc<Self>, incoming: Incoming, who: &Who, from: SocketAddr, pass: &Arc<Pass>) {
        // A target's address has a port, a resource's name has none.
        let name = incoming.request().name.clone();
        let (host, port) = match name.rsplit_once(':').map(|(host, port)| (host, port.parse())) {
            Some((host, Ok(port))) => (host, Some(port)),
            _ => (&*name, None),
        };
        match self.find(who, host, port) {
            Ok(wanted) if let Some(speaks) = self.dispatcher.speaks(&wanted) => {
                let (shared, who, pass) = (self.clone(), who.clone(), pass.clone());
                self.tasks.spawn(async move {
                    match speaks {
                        Speaks::Http => shared.serve_known_web(incoming, (who, pass), from, wanted).await,
                        _ => shared.serve_known(incoming, (who, from), wanted, pass).await,
                    }
                });
            }
            Ok(wanted) => {
                let calling = Calling { from, name: who.name.clone() };
                // A session may outlive the tunnel that it began on.
                let pass = pass.clone();
                self.dispatcher.take_call(incoming, wanted, calling, async move { pass.ended().await });
            }
            Err(refused) => {
                self.report(&refused, from, self.resource_named(host).as_ref());
                incoming.refuse(OpenResult::Denied, &refused.to_string());
            }
        }
    }
}
