//! The gateway's periodic tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    task::yield_now,
    time::{Interval, MissedTickBehavior, interval},
};
use tracing::{debug, info, warn};
use warren_core::id::{AgentId, GroupId, Name};
use warren_gateway_config::setup::{self, CallerCertificate, SetupError};
use warren_proxy::{group_metrics, metrics};
use warren_store::{Store, StoreError, clock::now_ms};

use super::Parts;

/// Interval between heartbeats, which show peer gateways that this one is alive.
const BEAT_EVERY: Duration = Duration::from_secs(2);
/// Interval between group status updates. Determines the precision of a status's start time.
const STANDINGS_EVERY: Duration = Duration::from_secs(1);
/// Can be long, because enrollments are rare and a group status request reads them from the store directly.
const ENROLLED_EVERY: Duration = Duration::from_secs(30);
const METRICS_EVERY: Duration = Duration::from_secs(5);
/// Maximum delay before a change to the CA takes effect.
const AUTHORITY_EVERY: Duration = Duration::from_secs(5);
/// Maximum delay before a renewed caller-facing certificate is used.
const CALLER_CERTIFICATE_EVERY: Duration = Duration::from_secs(10);
/// Number of groups to process before yielding to other tasks.
const AT_ONCE: usize = 16;
const CERTIFICATE_EVERY: Duration = Duration::from_secs(3_600);

/// Periodically updates group status and metrics, and renews the gateway's certificate. Runs until aborted
/// and never waits for the store.
pub(super) async fn run(parts: Parts) {
    let mut shown = BTreeMap::new();
    let [mut standings, mut shows, mut certificates] =
        [STANDINGS_EVERY, METRICS_EVERY, CERTIFICATE_EVERY].map(ticks);
    loop {
        tokio::select! {
            _ = standings.tick() => stand(&parts).await,
            _ = shows.tick() => show(&parts, &mut shown).await,
            _ = certificates.tick() => match parts.certificate.renew_if_due(SystemTime::now()) {
                Ok(true) => info!("gateway certificate renewed"),
                Ok(false) => {}
                Err(error) => {
                    warn!(error = &error as &dyn Error, "failed to renew gateway certificate");
                }
            }
        }
    }
}

/// Reloads the CA when it changes in the store, and advances a CA rotation. Runs until aborted.
pub(super) async fn follow_authority(parts: Parts) {
    let (store, authority) = (&parts.foundation.store, &parts.foundation.authority);
    let (mut bell, mut looks, mut failed) = (store.changes().subscribe(), ticks(AUTHORITY_EVERY), false);
    loop {
        tokio::select! {
            // This fails only when the store is being closed during shutdown.
            Ok(()) = bell.changed() => {}
            _ = looks.tick() => {}
        }
        let followed = async {
            if authority.follow(store).await? {
                info!(generation = authority.current().generation(), "certificate authority updated");
                parts.certificate.renew_if_due(SystemTime::now())?;
            }
            setup::advance(store, authority).await
        };
        let error: Option<SetupError> = followed.await.err();
        if let Some(error) = error.as_ref().filter(|_| !failed) {
            warn!(
                error = error as &dyn Error,
                "failed to reload the certificate authority; the previous one remains in use"
            );
        }
        failed = error.is_some();
    }
}

/// Reloads the caller-facing certificate when its files change. Runs until aborted.
pub(super) async fn follow_caller_certificate(certificate: Option<CallerCertificate>) {
    let Some(certificate) = certificate else { return std::future::pending().await };
    let (mut looks, mut failed) = (ticks(CALLER_CERTIFICATE_EVERY), false);
    loop {
        looks.tick().await;
        let followed = certificate.follow();
        match &followed {
            Ok(true) => info!("caller-facing certificate reloaded"),
            Err(error) if !failed => {
                warn!(
                    error = error as &dyn Error,
                    "failed to reload the caller-facing certificate; keeping the previous one"
                );
            }
            _ => {}
        }
        failed = followed.is_err();
    }
}

/// Writes heartbeats to a shared store until the gateway starts draining, then deregisters the gateway.
pub(super) async fn beat(parts: Parts) {
    let (store, drain) = (&parts.foundation.store, &parts.tokens.drain);
    if !store.is_shared() {
        // No other gateway reads this store, so heartbeats would only cause disk writes.
        return;
    }
    let beats = async {
        let mut beats = ticks(BEAT_EVERY);
        loop {
            beats.tick().await;
            if let Err(error) = store.gateways().heartbeat(&parts.record).await {
                debug!(error = &error as &dyn Error, "failed to write gateway heartbeat to the store");
            }
        }
    };
    tokio::select! {
        () = drain.cancelled() => {}
        () = beats => {}
    }
    parts.leave().await;
}

/// Periodically loads the enrolled agents into the registry. Runs until aborted.
pub(super) async fn follow_enrolled(parts: Parts) {
    let (mut looks, mut copied) = (ticks(ENROLLED_EVERY), Vec::new());
    loop {
        looks.tick().await;
        match read_enrolled(&parts, &parts.foundation.store).await {
            Ok(found) => copied = found,
            Err(error) => warn!(error = &error as &dyn Error, "failed to list enrolled agents"),
        }
        // If the store is unavailable, set the previous counts again so that the gauges do not expire.
        copied.iter().for_each(|(label, count)| metrics::copied_agents(label, *count));
    }
}

fn ticks(every: Duration) -> Interval {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Loads the enrolled agents into the registry. Returns the number of cloned agent identities in each group.
async fn read_enrolled(parts: &Parts, store: &Store) -> Result<Vec<(Arc<str>, usize)>, StoreError> {
    let mut groups: BTreeMap<GroupId, (BTreeMap<AgentId, Name>, usize)> = BTreeMap::new();
    for agent in store.agents().list().await?.iter().filter(|agent| agent.is_in()) {
        let (enrolled, copied) = groups.entry(agent.group).or_default();
        *copied += usize::from(agent.copied_s.is_some());
        enrolled.insert(agent.id, agent.name.clone());
    }
    let copied = parts.registry.named_groups().into_iter().map(|group| {
        let (enrolled, copied) = groups.remove(&group.group).unwrap_or_default();
        parts.registry.enrolled(group.group, enrolled);
        (group.label, copied)
    });
    Ok(copied.collect())
}

/// Recomputes the status of every group, so that the registry records when it changes.
async fn stand(parts: &Parts) {
    for (number, group) in parts.registry.named().into_iter().enumerate() {
        if number % AT_ONCE == 0 {
            yield_now().await;
        }
        parts.registry.standing(group, now_ms());
    }
}

/// The label values under which a group's gauges were last set.
struct Shown {
    label: Arc<str>,
    members: BTreeSet<String>,
}

/// Sets all gauges and clears those of removed groups and agents. Unchanged gauges are set too, because idle
/// ones expire after a few minutes.
async fn show(parts: &Parts, shown: &mut BTreeMap<GroupId, Shown>) {
    parts.neighbours.show();
    let mut open = parts.sessions.count();
    let mut before = std::mem::take(shown);
    for (number, group) in parts.registry.named_groups().into_iter().enumerate() {
        if number % AT_ONCE == 0 {
            yield_now().await;
        }
        let standing = parts.registry.standing(group.group, now_ms());
        let open = open.remove(&group.group).unwrap_or_default();
        let members = group_metrics::show_group(&group, &standing, &parts.registry.names(group.group), open);
        let label = group.label.clone();
        if let Some(was) = before.get(&group.group).filter(|was| was.label == label) {
            group_metrics::clear_members(&label, was.members.difference(&members));
            before.remove(&group.group);
        }
        shown.insert(group.group, Shown { label, members });
    }
    for Shown { label, members } in before.values() {
        group_metrics::clear_group(label);
        group_metrics::clear_members(label, members.iter());
    }
    metrics::certificate("ca", parts.foundation.authority.current().root().validity().not_after);
    if let Ok(validity) = parts.certificate.key.validity() {
        metrics::certificate("gateway", validity.not_after);
    }
}
