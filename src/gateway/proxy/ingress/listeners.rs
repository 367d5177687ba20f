//! Makes a group's listeners follow its config. Open sessions are not affected.

use std::{error::Error, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tracing::{info, warn};
use warren_core::{
    config::ResourceType,
    group::signed_config::SignedConfig,
    id::{GroupId, Name},
    limits::backoff::Backoff,
};
use warren_net::listener;

use super::{Ingress, IngressError, IngressInner, ResourceKey, ResourceListener, bind};

/// How long a request waits for the sockets of stopped listeners to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a hot restart the old process has closed its paused ports.
const HANDOVER_DELAY: Duration = Duration::from_millis(100);

impl Ingress {
    /// Closes the group's listeners whose address or protocol is not that of their resource in
    /// `config`.
    pub fn close_stale_ports(&self, group: GroupId, config: &SignedConfig) {
        let mut listeners = self.inner.listeners.lock();
        let stale = listeners.extract_if(.., |key, listener| {
            key.group == group
                && (self.wanted_address(config, &key.resource) != Some(listener.address)
                    || config
                        .resource_type(&key.resource)
                        .and_then(ResourceType::protocol)
                        != listener.protocol)
        });
        let stale: Vec<_> = stale.collect();
        drop(listeners);
        self.inner
            .closing
            .lock()
            .retain(|accepting| !accepting.is_closed());
        for (
            key,
            ResourceListener {
                address,
                stop,
                accepting,
                ..
            },
        ) in stale
        {
            stop.cancel();
            info!(%group, resource = %key.resource, %address, "resource listener stopped");
            self.inner.closing.lock().push(accepting);
        }
    }

    /// Starts a listener for each resource in `config` that has a port and no listener. An address
    /// that is in use is retried in the background.
    pub fn open_ports(&self, group: GroupId, config: &SignedConfig) {
        for (name, known) in config
            .resources()
            .filter(|(name, _)| self.address(group, name).is_none())
        {
            let Some(address) = self
                .wanted_address(config, name)
                .filter(|_| !self.inner.stop.is_cancelled())
            else {
                continue;
            };
            let key = ResourceKey {
                group,
                resource: name.clone(),
            };
            let stop = self.inner.stop.child_token();
            let listener = ResourceListener {
                address,
                protocol: known.resource.protocol(),
                stop: stop.clone(),
                is_bound: false,
                accepting: watch::Sender::new(true),
            };
            self.inner.listeners.lock().insert(key.clone(), listener);
            if self.inner.bind_listener(&key).is_err() {
                self.inner.tasks.spawn(
                    stop.run_until_cancelled_owned(self.inner.clone().retry_bind(key, address)),
                );
            }
        }
    }

    /// Waits until the ports that a change has given up are closed, and those that it has handed
    /// over are open.
    pub async fn wait_for_port_changes(&self, group: GroupId, has_released_dedicated_ports: bool) {
        self.inner.wait_for_closing_sockets().await;
        let listeners = self
            .inner
            .listeners
            .lock()
            .iter()
            .filter(|(key, listener)| key.group == group && !listener.is_bound)
            .map(|(key, _)| key.clone())
            .collect::<Vec<_>>();
        for key in listeners {
            // The listener's own task retries, and reports the error.
            drop(self.inner.bind_listener(&key));
        }
        if has_released_dedicated_ports {
            self.inner
                .dispatcher
                .peers()
                .port_sync()
                .wait_until_fresh(Duration::ZERO)
                .await;
        }
    }

    fn wanted_address(&self, config: &SignedConfig, resource: &Name) -> Option<SocketAddr> {
        let listen = config.resource(resource)?.listen;
        (listen.port != 0).then(|| self.local_address(listen))
    }
}

impl IngressInner {
    async fn wait_for_closing_sockets(&self) {
        let closing = self.closing.lock().clone();
        drop(
            timeout(
                CLOSE_TIMEOUT,
                join_all(closing.iter().map(watch::Sender::closed)),
            )
            .await,
        );
    }

    async fn retry_bind(self: Arc<Self>, key: ResourceKey, address: SocketAddr) {
        if !listener::is_exclusive() {
            // The predecessor closes its paused ports when it hands over.
            listener::wait_until_exclusive().await;
            sleep(HANDOVER_DELAY).await;
        }
        // The address may come from a resource that the same change has moved or deleted.
        self.wait_for_closing_sockets().await;
        let Err(error) = self.bind_listener(&key) else {
            return;
        };
        warn!(resource = %key.resource, %address, error = &error as &dyn Error, "failed to bind resource listener, retrying");
        let mut backoff = Backoff::FAST;
        while self.bind_listener(&key).is_err() {
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Starts accepting on a listener's address, with the reserved socket if there is one. Does
    /// nothing if the listener is already bound, or gone.
    fn bind_listener(self: &Arc<Self>, key: &ResourceKey) -> Result<(), IngressError> {
        let mut listeners = self.listeners.lock();
        let Some(listener) = listeners.get_mut(key).filter(|listener| !listener.is_bound) else {
            return Ok(());
        };
        let reserved = self
            .reserved
            .lock()
            .extract_if(listener.address..=listener.address, |_, (group, _)| {
                *group == key.group
            })
            .next();
        let socket = match reserved {
            Some((_, (_, socket))) => socket,
            None => bind::bind_resource_port(listener.address, self.dead_peer_timeout)
                .inspect_err(|error| {
                    self.set_port_error(
                        key,
                        listener::is_exclusive().then(|| error.describe_for_status()),
                    )
                })?,
        };
        listener.is_bound = true;
        let stop = listener.stop.clone();
        drop(listeners);
        self.clone().spawn_accept_loop(key.clone(), socket, stop);
        Ok(())
    }
}
