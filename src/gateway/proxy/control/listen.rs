//! Reads an agent's stream of group snapshots, and limits the CPU time that the gateway spends on it.
//!
//! An agent could send large snapshots nonstop. Each agent may use a tenth of one thread, plus a short burst
//! after an idle period. `ReportBudget` applies a similar limit to the whole group.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use futures_util::FutureExt;
use prost::Message;
use tokio::{sync::watch, task::block_in_place, time::sleep};
use tonic::{Status, Streaming};
use tracing::warn;
use warren_api::{
    convert::{ReportedConfig, Snapshot},
    v1::GroupSnapshot,
};
use warren_store::Store;

use super::ControlError;
use crate::registry::{Group, Registry, Tunnel};

/// An agent may use one part in this many of a thread's time.
const PARTS: u32 = 10;
/// CPU time that an agent may use at once after an idle period. Urgent updates, such as a leader change, come
/// in bursts.
const BURST: Duration = Duration::from_millis(200);
/// Snapshots above this size, in bytes, are processed with `block_in_place`.
const LONG_BYTES: usize = 32 * 1024;
/// Each delta may copy the config. Copying this many bytes costs as much as a large snapshot.
const COPIED_BYTES: usize = 512 * 1024;
/// Maximum number of deltas processed in one batch.
const DIFFERENCES_MAX: usize = 32;
/// Maximum time spent draining queued snapshots for one batch.
const SKIPS_WITHIN: Duration = Duration::from_millis(20);

/// Reads an agent's snapshots in batches.
pub(super) struct Words {
    snapshots: Streaming<GroupSnapshot>,
    /// The current batch, oldest first. Each message after the first is a delta.
    next: Vec<GroupSnapshot>,
    /// CPU time spent decoding the current batch.
    decoded: Duration,
}

impl Words {
    /// Waits for the first snapshot.
    pub(super) async fn begin(snapshots: Streaming<GroupSnapshot>) -> Result<Self, Status> {
        let mut words = Self { snapshots, next: Vec::new(), decoded: Duration::ZERO };
        words.read().await?;
        Ok(words)
    }

    /// Waits for a snapshot, then drains any that queued up while the agent was throttled. A full snapshot
    /// replaces the messages before it.
    async fn read(&mut self) -> Result<(), Status> {
        let (next, decoded) = timed(self.snapshots.message()).await;
        self.next.extend(next?);
        let began = Instant::now();
        while (1..DIFFERENCES_MAX).contains(&self.next.len()) && began.elapsed() < SKIPS_WITHIN {
            match self.snapshots.message().now_or_never().transpose()? {
                Some(Some(newer)) if newer.delta.is_some() => self.next.push(newer),
                Some(Some(whole)) => self.next = vec![whole],
                // Nothing more is queued, or the stream has ended, which the next read will see.
                Some(None) | None => break,
            }
        }
        self.decoded = decoded + began.elapsed();
        Ok(())
    }
}

/// Applies the agent's snapshots to the registry, until the stream ends or a snapshot is invalid.
pub(super) async fn listen(
    registry: &Registry,
    tunnel: &Tunnel,
    mut words: Words,
    tell: watch::Sender<Facts>,
) -> Result<(), ControlError> {
    let group = registry.entry(tunnel.group);
    let mut allowance = Allowance { left: BURST, at: Instant::now() };
    let mut config = ReportedConfig::default();
    while let Some(newest) = words.next.pop() {
        let older = std::mem::take(&mut words.next);
        let turn = group.hearing.turn().await;
        let began = Instant::now();
        let is_long = older.iter().chain([&newest]).map(Message::encoded_len).sum::<usize>() > LONG_BYTES
            || config.bytes() * (older.len() + 1) > COPIED_BYTES;
        let work = || hear(registry, tunnel, &mut config, older, newest);
        let heard = match is_long {
            // Let other tasks move off this thread.
            true => block_in_place(work),
            false => work(),
        };
        let spent = words.decoded + began.elapsed();
        turn.took(spent);
        let facts = heard?;
        tell.send_if_modified(|before| std::mem::replace(before, facts.clone()) != facts);
        sleep(allowance.spend(spent, Instant::now())).await;
        words.read().await?;
    }
    Ok(())
}

fn hear(
    registry: &Registry,
    tunnel: &Tunnel,
    config: &mut ReportedConfig,
    older: Vec<GroupSnapshot>,
    newest: GroupSnapshot,
) -> Result<Facts, ControlError> {
    older.into_iter().try_for_each(|wire| config.follow(&wire))?;
    let snapshot = config.read(&newest)?;
    drop(newest);
    if snapshot.member != tunnel.agent {
        return Err(ControlError::Impostor(snapshot.member));
    }
    let facts = Facts::of(&snapshot);
    registry.observe(tunnel, snapshot);
    Ok(facts)
}

/// A token bucket for the CPU time that one agent's snapshots may use.
struct Allowance {
    left: Duration,
    at: Instant,
}

impl Allowance {
    /// Charges `spent` to the bucket, and returns how long the agent must wait.
    fn spend(&mut self, spent: Duration, now: Instant) -> Duration {
        let earned = now.saturating_duration_since(self.at) / PARTS;
        let left = (self.left + earned).min(BURST);
        self.left = left.saturating_sub(spent);
        let wait = spent.saturating_sub(left) * PARTS;
        // The wait pays off the deficit, so the bucket does not refill during it.
        self.at = now + wait;
        wait
    }
}

/// Returns the output of `work`, and the time spent polling it.
async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let (mut work, mut spent) = (pin!(work), Duration::ZERO);
    std::future::poll_fn(move |context| {
        let began = Instant::now();
        let polled = work.as_mut().poll(context);
        spent += began.elapsed();
        polled.map(|done| (done, spent))
    })
    .await
}

/// The part of a snapshot that is saved in the store. It is written separately, so that a slow store does not
/// delay status updates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Facts {
    version: Option<String>,
}

impl Facts {
    fn of(snapshot: &Snapshot) -> Self {
        let own = snapshot.members.get(&snapshot.member);
        Self { version: own.map(|own| own.version.clone()) }
    }
}

/// Saves the agent's version when it changes, at most once a minute across all of the agent's tunnels.
/// Returns when the channel closes.
pub(super) async fn keep_facts(
    store: &Store,
    group: &Group,
    tunnel: &Tunnel,
    mut told: watch::Receiver<Facts>,
) {
    let known = store.agents().get(tunnel.agent).await.ok().flatten();
    let mut kept = known.map(|record| record.version);
    while told.changed().await.is_ok() {
        let is_news = |facts: &Facts| facts.version.is_some() && facts.version != kept;
        if !is_news(&told.borrow()) {
            continue;
        }
        while let Some(wait) = group.hearing.note(tunnel.agent, tokio::time::Instant::now()) {
            sleep(wait).await;
        }
        // The agent may have reported another version meanwhile.
        let Some(version) = told.borrow_and_update().version.clone() else { continue };
        match store.agents().set_version(tunnel.agent, &version).await {
            Ok(()) => kept = Some(version),
            Err(error) => {
                let error: &(dyn std::error::Error + 'static) = &error;
                warn!(agent = %tunnel.agent, error, "failed to record agent version");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{agent, enrol, store};

    use super::*;
    use crate::testing::{connect, echoing, snapshot};

    #[test]
    fn an_agent_has_a_tenth_of_the_time_and_some_at_once() {
        let (begun, ms) = (Instant::now(), Duration::from_millis);
        let mut allowance = Allowance { left: BURST, at: begun };
        assert_eq!([ms(100), ms(100)].map(|spent| allowance.spend(spent, begun)), [ms(0), ms(0)]);
        assert_eq!(allowance.spend(ms(30), begun), ms(300));
        assert_eq!(allowance.spend(ms(30), begun + ms(300)), ms(300));
        assert_eq!(allowance.spend(ms(300), begun + ms(3_600_000)), ms(1_000));
        // The limit holds in the long run.
        let (mut now, mut busy) = (begun, Duration::ZERO);
        for _ in 0..1_000 {
            now += ms(7) + allowance.spend(ms(7), now + ms(7));
            busy += ms(7);
        }
        assert!(busy <= (now - begun) / PARTS + BURST, "{busy:?} of {:?}", now - begun);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_somebody_keeps_no_thread_busy() {
        let work = async {
            sleep(Duration::from_secs(3_600)).await;
            let began = Instant::now();
            while began.elapsed() < Duration::from_millis(2) {}
        };
        let ((), spent) = timed(work).await;
        assert!((Duration::from_millis(2)..Duration::from_secs(600)).contains(&spent), "{spent:?}");
    }

    #[tokio::test]
    async fn a_version_that_changes_all_the_time_is_written_once() {
        let folder = tempfile::tempdir().unwrap();
        let (registry, store) = (Registry::default(), store(&folder).await);
        enrol(&store, &[agent(1)]).await;
        let member = connect(&registry, 1, echoing).await;
        let group = registry.entry(member.tunnel.group);
        let (tell, told) = watch::channel(Facts::default());
        let kept = async || store.agents().get(agent(1)).await.unwrap().unwrap().version;
        let work = async {
            for version in ["1", "2", "3"] {
                let mut said = snapshot(1, &[1], &[]);
                said.members.get_mut(&agent(1)).unwrap().version = version.to_owned();
                tell.send_replace(Facts::of(&said));
                while kept().await.is_empty() {}
                // These writes give the next version time to be saved, if it were not rate-limited.
                for address in ["a:1", "a:2", "a:3", "a:4"] {
                    store.agents().set_peer_address(agent(1), address).await.unwrap();
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = keep_facts(&store, &group, &member.tunnel, told) => panic!("the version writer must not exit first"),
        }
        assert_eq!(kept().await, "1");
        assert!(group.hearing.note(agent(1), tokio::time::Instant::now()).is_some());
    }
}
