//! The gateway's periodic tasks.

use std::{
    error::Error,
    time::{Duration, Instant, SystemTime},
};

use tokio::{
    task::yield_now,
    time::{Interval, MissedTickBehavior, interval, sleep},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use warren_alerting::{EventContext, run_events};
use warren_core::{condition::ConditionKind, group::timing::Timing};
use warren_fleet::{metrics, registry::ChangedGroups};
use warren_gateway_config::setup::{self, CallerCertificate, SetupError};
use warren_net::offload;
use warren_records::traffic::SAMPLE_INTERVAL_S;
use warren_store::{StoreHealth, Table, clock::now_ms};

use super::{
    GatewayComponents, UrlAdvertisement, certificate_expiry,
    isolation::{IsolationDetector, Routes},
};

/// Number of groups to process before yielding to other tasks.
const GROUPS_PER_YIELD: usize = 16;

/// Periodically updates group status, metrics and the advertised URLs, and renews the gateway's
/// certificate. Runs until aborted and never waits for the store.
pub(super) async fn run_maintenance(
    components: GatewayComponents,
    advertisement: UrlAdvertisement,
) {
    let mut changed = components.registry.subscribe();
    let mut isolation = IsolationDetector::default();
    let mut status_ticker = new_ticker(components.timeouts.group_status_interval);
    let mut renewal_ticker = new_ticker(components.timeouts.certificate_check_interval);

    loop {
        tokio::select! {
            _ = status_ticker.tick(), if !components.shutdown.handed_over.is_cancelled() => {
                let detail = isolation.update(find_routes(&components), Instant::now());
                components.registry.health().gateway_conditions().set(ConditionKind::Isolated, detail);
                components.registry.advertise_urls(advertisement.urls(components.peers.public_urls()));
                update_group_statuses(&components, &mut changed).await;
            }
            _ = renewal_ticker.tick() => {
                match components.certificate.renew_if_due(SystemTime::now()) {
                    Ok(true) => info!("gateway certificate renewed"),
                    Ok(false) => {}
                    Err(error) => {
                        warn!(error = &error as &dyn Error, "failed to renew gateway certificate");
                    }
                }
                update_certificate_gauges(&components);
                certificate_expiry::update_conditions(&components, SystemTime::now());
                components.public_certificate.update_status();
            }
        }
    }
}

/// Records and delivers lifecycle events until the gateway starts draining.
pub(super) async fn send_events(components: GatewayComponents) {
    let context = EventContext {
        registry: components.registry.clone(),
        store: components.state.store.clone(),
        gateway: components.record.id,
        peers: components.peers.clone(),
        receivers: components.admin.receivers.clone(),
        sender: components.admin.webhooks.clone(),
        timeouts: Default::default(),
    };
    run_events(context, components.shutdown.resign.clone()).await;
}

fn find_routes(components: &GatewayComponents) -> Routes {
    let GatewayComponents {
        registry,
        peers,
        state,
        ..
    } = components;
    if registry.has_live_tunnel() {
        return Routes::Available;
    }

    let reachable = peers.reachable();
    if state.store.health() != StoreHealth::Available {
        // No gateway can report its agents.
        return if !reachable.is_empty() {
            Routes::Available
        } else if peers.has_known_peers() {
            Routes::Unknown
        } else {
            Routes::NoneAnywhere
        };
    }

    let with_agents = peers.peers_with_agents();
    if reachable
        .iter()
        .any(|peer| with_agents.contains(&peer.gateway))
    {
        Routes::Available
    } else if with_agents.is_empty() {
        Routes::NoneAnywhere
    } else {
        Routes::OnlyAtPeers
    }
}

/// Samples the sessions for the byte metrics and the traffic history. Runs until aborted.
pub(super) async fn sample_traffic(components: GatewayComponents) {
    const INTERVAL_MS: u64 = SAMPLE_INTERVAL_S * 1_000;
    loop {
        let directory = components.registry.directory();
        components
            .sessions
            .sample_traffic(now_ms() / 1_000, |group| directory.is_stored(group));
        // The history's steps follow the wall clock, so that they line up across gateways.
        sleep(Duration::from_millis(INTERVAL_MS - now_ms() % INTERVAL_MS)).await;
    }
}

/// Reloads the CA when it changes in the store, and advances a CA rotation. Cancels `stop` after a
/// rotation of all keys, because any connection may be a thief's.
pub(super) async fn watch_ca(components: GatewayComponents, stop: CancellationToken) {
    let mut changes = components
        .state
        .store
        .changes()
        .subscribe(&[Table::Settings]);
    let mut ticker = new_ticker(Timing::current().ca_reload_interval);
    let mut failed = false;

    loop {
        tokio::select! {
            () = changes.changed() => changes.take().finish(),
            _ = ticker.tick() => {}
        }

        let error = reload_ca(&components, &stop).await.err();
        if !failed && let Some(error) = &error {
            warn!(
                error = error as &dyn Error,
                "failed to reload the certificate authority; the previous one remains in use"
            );
        }
        failed = error.is_some();
    }
}

/// Does one round of [`watch_ca`]. Never returns if the keys were rotated.
async fn reload_ca(
    components: &GatewayComponents,
    stop: &CancellationToken,
) -> Result<(), SetupError> {
    if components.state.has_retired_keys().await? {
        warn!("the keys were rotated, stopping; start the gateway with the new operator key");
        stop.cancel();
        return std::future::pending().await;
    }

    let store = &components.state.store;
    let authority = &components.state.ca;
    if authority.reload(store).await? {
        info!(
            generation = authority.current().generation(),
            "certificate authority updated"
        );
        components.certificate.renew_if_due(SystemTime::now())?;
    }
    setup::advance_rotation(store, authority).await
}

/// Reloads the caller-facing certificate when its files change. Runs until aborted.
pub(super) async fn watch_caller_certificate(
    certificate: Option<CallerCertificate>,
    check_interval: Duration,
) {
    let Some(certificate) = certificate else {
        return std::future::pending().await;
    };

    let mut ticker = new_ticker(check_interval);
    let mut failed = false;
    loop {
        ticker.tick().await;
        let certificate = certificate.clone();
        let reloaded = offload!(certificate.reload()).await;
        match &reloaded {
            Ok(true) => info!("caller-facing certificate reloaded"),
            Err(error) if !failed => {
                warn!(
                    error = error as &dyn Error,
                    "failed to reload the caller-facing certificate; keeping the previous one"
                );
            }
            _ => {}
        }
        failed = reloaded.is_err();
    }
}

/// Writes heartbeats to a shared store until this process resigns. Deregisters the gateway unless a
/// successor has taken over.
pub(super) async fn send_heartbeats(components: GatewayComponents) {
    let store = &components.state.store;
    if !store.is_shared() {
        // No other gateway reads this store, so heartbeats would only cause disk writes.
        return;
    }

    let heartbeats = async {
        let mut heartbeats = new_ticker(components.timeouts.heartbeat_interval);
        loop {
            heartbeats.tick().await;
            if let Err(error) = store.gateways().heartbeat(&components.record).await {
                debug!(
                    error = &error as &dyn Error,
                    "failed to write gateway heartbeat to the store"
                );
            }
        }
    };
    components
        .shutdown
        .resign
        .run_until_cancelled(heartbeats)
        .await;

    if !components.shutdown.handed_over.is_cancelled() {
        components.deregister().await;
    }
}

fn new_ticker(period: Duration) -> Interval {
    let mut ticker = interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

/// Recomputes the status of the groups that have changed, so that the registry and the traffic
/// history record when that happened.
async fn update_group_statuses(components: &GatewayComponents, changed: &mut ChangedGroups) {
    let registry = &components.registry;
    registry.expire_peer_reports(Instant::now());
    for (index, group) in changed.take(now_ms()).into_iter().enumerate() {
        if index % GROUPS_PER_YIELD == 0 {
            yield_now().await;
        }

        let now_ms = now_ms();
        let evaluated = registry.health().evaluate_stored_group(group, now_ms);
        let mut history = components.sessions.traffic().write();
        match evaluated {
            Some((_, report)) => {
                history.observe_group(group, &report.evaluation.marked_state, now_ms)
            }
            None => history.remove_group(group),
        }
    }
}

fn update_certificate_gauges(components: &GatewayComponents) {
    let ca = components.state.ca.current().gateway_root().validity();
    metrics::set_certificate_expiry("ca", ca.not_after);
    if let Ok(validity) = components.certificate.key.validity() {
        metrics::set_certificate_expiry("gateway", validity.not_after);
    }
}
