//! Applies an agent's stream of group snapshots, and limits the CPU time that the gateway spends on
//! it.
//!
//! An agent could send large snapshots nonstop. Each agent may use a tenth of one thread, plus a
//! short burst after an idle period. `ReportBudget` applies a similar limit to the whole group, and
//! another to its tenant.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::{sync::watch, task::block_in_place, time::sleep};
use tracing::warn;
use warren_api::{codec, convert::snapshot_from_proto};
use warren_core::{condition::ConditionKind, message_formatting::display_duration};
use warren_store::{Store, clock::now_ms};

use super::{
    ControlError,
    snapshot_reader::{RawSnapshot, SnapshotReader},
};
use crate::{
    cpu_time::thread_cpu_time,
    registry::{
        AgentTunnel, ConditionSubject, GroupEntry, Registry, report_budget::tenant_report_budget,
    },
};

/// Processing one agent's snapshots may take `1 / CPU_SHARE_DIVISOR` of a thread's time.
const CPU_SHARE_DIVISOR: u32 = 10;
/// CPU time that processing one agent's snapshots may use in a burst, after an idle period. Urgent
/// updates, such as a leader change, come in bursts.
const CPU_BURST: Duration = Duration::from_millis(200);
/// Snapshots above this size, in bytes, are processed with `block_in_place`.
const LARGE_SNAPSHOT_BYTES: usize = 32 * 1024;

/// The clock difference above which an agent is reported. It includes the time that a snapshot is
/// in transit.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);

/// What the store keeps of an agent's reports, to show while the agent is offline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AgentDetails {
    version: String,
    gateway_urls: Vec<String>,
}

/// Applies the agent's snapshots to the registry, until the stream ends or a snapshot is invalid.
pub(super) async fn apply_snapshots(
    registry: &Registry,
    tunnel: &AgentTunnel,
    first: RawSnapshot,
    mut reader: SnapshotReader,
    details_tx: watch::Sender<Option<AgentDetails>>,
) -> Result<(), ControlError> {
    let group = registry.get_or_create_group(tunnel.group);
    let mut budget = CpuBudget {
        remaining: CPU_BURST,
        updated_at: Instant::now(),
    };
    let tenant = tenant_report_budget(registry, tunnel.group);

    let mut next = Some(first);
    while let Some(RawSnapshot { bytes, reserved }) = next {
        let group_permit = group.report_budget.cpu.acquire().await;
        let tenant_permit = tenant.cpu.acquire().await;

        let cpu_before = thread_cpu_time();
        // Let other tasks move off this thread during a large snapshot.
        let applied = if bytes.len() > LARGE_SNAPSHOT_BYTES {
            block_in_place(|| apply(registry, tunnel, bytes))
        } else {
            apply(registry, tunnel, bytes)
        };
        let spent = thread_cpu_time().saturating_sub(cpu_before);
        tenant_permit.charge(spent);
        group_permit.charge(spent);

        // The error is returned only now, so that an invalid snapshot is charged too.
        let details = applied?;
        group.keep_reservation(tunnel.agent, reserved);
        details_tx.send_if_modified(|before| std::mem::replace(before, details.clone()) != details);

        sleep(budget.charge(spent, Instant::now())).await;
        next = reader.read_latest().await?;
    }
    Ok(())
}

fn apply(
    registry: &Registry,
    tunnel: &AgentTunnel,
    bytes: Bytes,
) -> Result<Option<AgentDetails>, ControlError> {
    let wire = codec::decode(bytes).map_err(|status| ControlError::Decode(status.into()))?;
    let snapshot = snapshot_from_proto(&wire)?;
    if snapshot.member != tunnel.agent {
        return Err(ControlError::WrongAgent(snapshot.member));
    }
    // An agent lists no URL before its first tunnel is verified.
    let urls = &snapshot.self_report.gateway_urls;
    let details = match snapshot.running_version() {
        Some(version) if !urls.is_empty() => Some(AgentDetails {
            version: version.to_owned(),
            gateway_urls: urls.clone(),
        }),
        _ => None,
    };

    let skew = describe_clock_skew(snapshot.self_report.time_ms, now_ms());
    let subject = ConditionSubject::Agent(tunnel.agent);
    registry.health().set_condition(
        tunnel.group,
        &subject,
        ConditionKind::ClockSkew,
        skew.as_deref(),
    );
    registry
        .health()
        .set_condition(tunnel.group, &subject, ConditionKind::ReportRejected, None);
    registry.apply_snapshot(tunnel, snapshot);
    Ok(details)
}

/// Describes how far an agent's clock is off, if by more than [`MAX_CLOCK_SKEW`]. Both times are in
/// Unix milliseconds, and `agent_ms` is 0 if the agent did not report it.
fn describe_clock_skew(agent_ms: u64, gateway_ms: u64) -> Option<String> {
    let skew = Duration::from_secs(agent_ms.abs_diff(gateway_ms) / 1_000);
    let direction = if agent_ms > gateway_ms {
        "ahead"
    } else {
        "behind"
    };
    (agent_ms > 0 && skew > MAX_CLOCK_SKEW)
        .then(|| format!("{} {direction}", display_duration(skew)))
}

/// A token bucket for the CPU time that one agent's snapshots may use.
struct CpuBudget {
    remaining: Duration,
    updated_at: Instant,
}

impl CpuBudget {
    /// Charges `spent` to the bucket, and returns how long the agent must wait.
    fn charge(&mut self, spent: Duration, now: Instant) -> Duration {
        let earned = now.saturating_duration_since(self.updated_at) / CPU_SHARE_DIVISOR;
        let left = (self.remaining + earned).min(CPU_BURST);
        self.remaining = left.saturating_sub(spent);
        let wait = spent.saturating_sub(left) * CPU_SHARE_DIVISOR;
        // The wait pays off the deficit, so the bucket does not refill during it.
        self.updated_at = now + wait;
        wait
    }
}

/// Saves the agent's details when they change, at most once a minute across all of the agent's
/// tunnels. Runs apart from [`apply_snapshots`], so that a slow store does not delay status
/// updates.
pub(super) async fn persist_agent_details(
    store: &Store,
    group: &GroupEntry,
    tunnel: &AgentTunnel,
    mut details_rx: watch::Receiver<Option<AgentDetails>>,
) {
    let known = store.agents().get(tunnel.agent).await.ok().flatten();
    let mut saved = known.map(|record| AgentDetails {
        version: record.version,
        gateway_urls: record.history.gateway_urls,
    });

    while details_rx.changed().await.is_ok() {
        let has_changed = details_rx
            .borrow()
            .as_ref()
            .is_some_and(|details| Some(details) != saved.as_ref());
        if !has_changed {
            continue;
        }

        // Enrollment records no URLs. Their first write must not delay that of a new version.
        let is_first = saved
            .as_ref()
            .is_some_and(|saved| saved.gateway_urls.is_empty());
        while !is_first
            && let Some(wait) = group
                .report_budget
                .throttle_store_write(tunnel.agent, tokio::time::Instant::now())
        {
            sleep(wait).await;
        }

        // The agent may have reported others meanwhile.
        let Some(details) = details_rx.borrow_and_update().clone() else {
            continue;
        };

        match store
            .agents()
            .set_reported(tunnel.agent, &details.version, &details.gateway_urls)
            .await
        {
            Ok(()) => saved = Some(details),
            Err(error) => {
                let error: &(dyn std::error::Error + 'static) = &error;
                warn!(agent = %tunnel.agent, error, "failed to record agent details");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{enroll_agents, open_test_store, test_agent_id};

    use super::*;
    use crate::testing::{connect_agent, echo_handler};

    #[test]
    fn only_a_large_clock_difference_is_reported() {
        let skew = |agent_ms| describe_clock_skew(agent_ms, 1_000_000);
        assert_eq!([skew(0), skew(990_000)], [None, None]);
        assert_eq!(
            [skew(880_000), skew(1_045_000)],
            [Some("2m behind".into()), Some("45s ahead".into())]
        );
    }

    #[test]
    fn cpu_budget_allows_burst_then_a_tenth() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut budget = CpuBudget {
            remaining: CPU_BURST,
            updated_at: start,
        };
        assert_eq!(
            [ms(100), ms(100)].map(|spent| budget.charge(spent, start)),
            [ms(0), ms(0)]
        );
        assert_eq!(budget.charge(ms(30), start), ms(300));
        assert_eq!(budget.charge(ms(30), start + ms(300)), ms(300));
        assert_eq!(budget.charge(ms(300), start + ms(3_600_000)), ms(1_000));
        // The limit holds in the long run.
        let mut now = start;
        let mut busy = Duration::ZERO;
        for _ in 0..1_000 {
            now += ms(7) + budget.charge(ms(7), now + ms(7));
            busy += ms(7);
        }
        assert!(
            busy <= (now - start) / CPU_SHARE_DIVISOR + CPU_BURST,
            "{busy:?} of {:?}",
            now - start
        );
    }

    #[tokio::test]
    async fn flapping_agent_version_is_written_once() {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::default();
        let store = open_test_store(&dir).await;
        enroll_agents(&store, &[test_agent_id(1)]).await;
        let urls = vec!["https://a".to_owned()];
        store
            .agents()
            .set_reported(test_agent_id(1), "", &urls)
            .await
            .unwrap();
        let member = connect_agent(&registry, 1, echo_handler).await;
        let group = registry.get_or_create_group(member.tunnel.group);
        let (facts_tx, facts_rx) = watch::channel(None);
        let saved = async || {
            store
                .agents()
                .get(test_agent_id(1))
                .await
                .unwrap()
                .unwrap()
                .version
        };
        let work = async {
            for version in ["1", "2", "3"] {
                facts_tx.send_replace(Some(AgentDetails {
                    version: version.to_owned(),
                    gateway_urls: urls.clone(),
                }));
                while saved().await.is_empty() {}
                // These writes give the next version time to be saved, if it were not rate-limited.
                for address in ["a:1", "a:2", "a:3", "a:4"] {
                    store
                        .agents()
                        .set_peer_address(test_agent_id(1), address)
                        .await
                        .unwrap();
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = persist_agent_details(&store, &group, &member.tunnel, facts_rx) => panic!("the version writer must not exit first"),
        }
        assert_eq!(saved().await, "1");
        assert!(
            group
                .report_budget
                .throttle_store_write(test_agent_id(1), tokio::time::Instant::now())
                .is_some()
        );
    }
}
