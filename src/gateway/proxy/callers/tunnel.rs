//! Caller tunnels, which `warren connect` uses to multiplex sessions over one connection. When a tunnel
//! breaks, its sessions resume on the next one.

use std::{
    collections::BTreeMap,
    error::Error,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::{Request, Response},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    sync::Semaphore,
    time::timeout,
};
use tracing::{debug, info};
use warren_core::config::Speaks;
use warren_identity::access_key::access_key_of;
use warren_protocols::s3::KEYS;
use warren_store::clock::now_ms;
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Handle, Hello, Incoming, OpenResult, Role, SessionKind,
    echo::serve_echo,
    upgrade::{self, Upgrading},
    websocket::Side,
};

use super::{
    Refused, Services, Who,
    logins::LoginServer,
    passes::{Pass, ResourceAccess},
    web::HttpFrontend,
};
use crate::{dispatch::GONE, ends};

/// Maximum number of concurrent caller tunnels.
const MAX_TUNNELS: usize = 10_000;
/// Maximum number of concurrent tunnels per token. Each client process opens one.
const MAX_TUNNELS_PER_TOKEN: usize = 100;
/// How long a caller has to read the response on a control session.
const HEARD_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of concurrent echo and control sessions per tunnel.
const ASIDES_MAX: usize = 4;

/// Accepts and tracks caller tunnels, and serves their sessions.
#[derive(Debug)]
pub(super) struct CallerTunnels {
    services: Services,
    logins: Arc<LoginServer>,
    http: Arc<HttpFrontend>,
    bundles: Bundles,
    /// Randomly keyed, so that a caller cannot compute another's bundle ID and resume its sessions.
    hasher: RandomState,
    /// Increases from one start of the gateway to the next.
    boot_id: u64,
    connection_seq: AtomicU64,
    /// By connection sequence number.
    open: Mutex<BTreeMap<u64, OpenTunnel>>,
    permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct OpenTunnel {
    token_hash: [u8; 32],
    handle: Handle,
}

impl CallerTunnels {
    pub(super) fn new(
        services: Services,
        logins: Arc<LoginServer>,
        http: Arc<HttpFrontend>,
        config: Config,
        budget: Budget,
    ) -> Self {
        Self {
            services,
            logins,
            http,
            bundles: Bundles::on(Side::Server, Role::Agent, config, budget),
            hasher: RandomState::new(),
            boot_id: now_ms(),
            connection_seq: AtomicU64::new(0),
            open: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_TUNNELS)),
        }
    }

    /// Refuses new sessions and waits up to `deadline` for open ones to end. Returns how many were reset.
    pub(super) async fn drain(&self, deadline: Duration) -> usize {
        ends::drain(&self.bundles, &self.handles(), deadline).await
    }

    pub(super) fn close(&self) {
        ends::close(&self.handles());
    }

    fn handles(&self) -> Vec<Handle> {
        self.open.lock().values().map(|tunnel| tunnel.handle.clone()).collect()
    }

    /// Returns the caller's S3 credentials as JSON.
    fn s3_keys_json(&self, who: &Who) -> String {
        let secret_key = self.services.authenticator.access_keys.secret_of(&who.token_hash);
        serde_json::json!({ "access_key": access_key_of(&who.token_hash), "secret_key": secret_key })
            .to_string()
    }

    /// Answers an upgrade request, and spawns a task that serves the tunnel.
    pub(super) fn accept<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        who: Who,
        from: SocketAddr,
    ) -> Result<Response<Body>, Refused> {
        let held = self.open.lock().values().filter(|tunnel| tunnel.token_hash == who.token_hash).count();
        if held >= MAX_TUNNELS_PER_TOKEN {
            return Err(Refused::Full);
        }
        let room = self.permits.clone().try_acquire_owned().map_err(|_| Refused::Full)?;
        let (response, upgrading) = upgrade::upgrade(request)?;
        let tunnels = self.clone();
        self.services.tasks.spawn(async move {
            tunnels.serve(upgrading, who, from).await;
            drop(room);
        });
        Ok(response)
    }

    async fn serve(&self, upgrading: Upgrading, who: Who, from: SocketAddr) {
        let number = self.connection_seq.fetch_add(1, Relaxed) + 1;
        let greeted = match ends::greet(&self.bundles, upgrading, Hello::new(self.boot_id, number, 0)).await {
            Ok(greeted) => greeted,
            Err(error) => {
                return debug!(
                    caller = &*who.name,
                    error = &error as &dyn Error,
                    "caller tunnel handshake failed"
                );
            }
        };
        // Identifies one process of one caller. Including the token prevents impersonation by another caller.
        let place = self.hasher.hash_one((who.token_hash, greeted.peer.place));
        let (handle, driver) = self.bundles.join(place, greeted);
        let driving = self.services.tasks.spawn(driver.into_task());
        self.open.lock().insert(number, OpenTunnel { token_hash: who.token_hash, handle: handle.clone() });
        if self.services.draining.is_cancelled() {
            // The drain may have missed this tunnel.
            handle.close(CloseReason::Shutdown, "gateway is shutting down");
        }
        info!(caller = &*who.name, remote_addr = %from, "caller tunnel established");
        let pass = self.services.authenticator.passes.enter(&who);
        tokio::select! {
            () = self.attend(&handle, &who, from, &pass) => {}
            () = pass.ended() => {
                handle.close(CloseReason::Revoked, GONE);
                self.bundles.ended(place, GONE);
            }
        }
        self.open.lock().remove(&number);
        let closed = handle.closed().await;
        info!(caller = &*who.name, remote_addr = %from, reason = %closed.reason, detail = closed.detail, "caller tunnel closed");
        drop(driving.await);
    }

    /// Accepts sessions until the tunnel closes.
    async fn attend(&self, tunnel: &Handle, who: &Who, from: SocketAddr, pass: &Arc<Pass>) {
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
                    KEYS => self.s3_keys_json(who),
                    _ => self.services.resolver.endpoints_json(who),
                });
            self.services.tasks.spawn(async move {
                let mut session = incoming.accept();
                match told {
                    None => serve_echo(session).await,
                    Some(told) => {
                        // Errors here only mean that the caller has stopped reading.
                        let _ = session.write_all(told.as_bytes()).await;
                        let _ = session.shutdown().await;
                        // Dropping the session before the other side has finished would reset it.
                        let _ = timeout(HEARD_WITHIN, copy(&mut session, &mut sink())).await;
                    }
                }
                drop(aside);
            });
        }
    }

    fn take(&self, incoming: Incoming, who: &Who, from: SocketAddr, pass: &Arc<Pass>) {
        // A target address has a port, and a resource name does not.
        let name = incoming.request().name.clone();
        let (host, port) = match name.rsplit_once(':').map(|(host, port)| (host, port.parse())) {
            Some((host, Ok(port))) => (host, Some(port)),
            _ => (&*name, None),
        };
        let services = &self.services;
        let access = match services.resolver.find(who, host, port) {
            Ok(wanted) => ResourceAccess { who: who.clone(), pass: pass.clone(), from, wanted },
            Err(error) => {
                services.rejections.report(&error, from, services.resolver.resource_named(host).as_ref());
                incoming.refuse(OpenResult::Denied, &error.to_string());
                return;
            }
        };
        match services.dispatcher.speaks(&access.wanted) {
            Some(Speaks::Login(protocol)) => {
                services.tasks.spawn(self.logins.clone().serve_tunneled(protocol, incoming, access));
            }
            Some(Speaks::Http) => {
                services.tasks.spawn(self.http.clone().serve_tunneled(incoming, access));
            }
            None => {
                // A session may outlive the tunnel that it began on.
                let (calling, pass) = (access.calling(), access.pass);
                services.dispatcher.take_call(
                    incoming,
                    access.wanted,
                    calling,
                    async move { pass.ended().await },
                );
            }
        }
    }
}
