//! Generates the fault schedule as a pure function of the options.

use std::time::Duration;

use warren_testkit::{faults::relay::CloseMode, load::SeededRng};

use super::Options;
use crate::cluster::{BlockedDirections, Fault};

/// The lifetime of agents' certificates, which is the shortest that a gateway accepts.
pub(super) const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(60);
/// Kept short, because all callers depend on the single gateway.
const MAX_GATEWAY_OUTAGE_SECS: f64 = 3.0;

/// A fault with its start time and duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ScheduledFault {
    pub(super) at: Duration,
    pub(super) fault: Fault,
    /// The index of the member to hit, if the fault hits one. `None` stands for the leader.
    pub(super) victim: Option<usize>,
    pub(super) duration: Duration,
}

/// Returns the faults in time order. The injector skips those that conflict with active faults.
pub(super) fn generate(options: &Options) -> Vec<ScheduledFault> {
    // Scramble the seed. Otherwise consecutive seeds would give the same sequence, shifted by one.
    let mut random = SeededRng::new(SeededRng::new(options.seed).next_u64());
    let mean = 60.0 / options.faults_per_minute;
    let mut plan = Vec::new();
    let mut at = 0.0;
    loop {
        // Gaps are uniformly distributed, so some faults overlap and others are far apart.
        at += mean * 2.0 * random.fraction();
        if at >= options.duration.as_secs_f64() {
            return plan;
        }
        let index = random.below(options.members as u64 + 1) as usize;
        let victim = (index < options.members).then_some(index);
        let (fault, duration) = random_fault(&mut random, options.members);
        let duration = Duration::from_secs_f64(duration).min(options.max_fault_duration);
        plan.push(ScheduledFault {
            at: Duration::from_secs_f64(at),
            fault,
            victim,
            duration,
        });
    }
}

/// A fault and its duration in seconds.
fn random_fault(random: &mut SeededRng, members: usize) -> (Fault, f64) {
    let directions = BlockedDirections::ALL[random.below(3) as usize];
    let end = [CloseMode::Reset, CloseMode::Fin][random.below(2) as usize];
    let delay = Duration::from_millis(5 + random.below(56));
    let mut between = |min: f64, max: f64| min + (max - min) * random.fraction();
    let weights: [(u64, Fault, f64); 29] = [
        (10, Fault::Kill, between(0.2, 8.0)),
        (6, Fault::KillLeader, between(0.2, 8.0)),
        (4, Fault::Terminate, between(0.2, 5.0)),
        (8, Fault::Freeze, between(0.5, 12.0)),
        (2, Fault::Reload, 0.0),
        (12, Fault::Upgrade, 0.0),
        (8, Fault::UpgradeGateway, 0.0),
        (10, Fault::Cut(end), 0.0),
        (10, Fault::BlackHole(directions), between(1.0, 12.0)),
        (5, Fault::Refuse, between(0.5, 6.0)),
        (5, Fault::Delay(delay), between(2.0, 10.0)),
        (7, Fault::PeerBlackHole(directions), between(1.0, 10.0)),
        (4, Fault::PeerCut(end), 0.0),
        (4, Fault::PeerDelay(delay), between(2.0, 10.0)),
        (5, Fault::Drain, between(2.0, 8.0)),
        (3, Fault::Disable, between(2.0, 8.0)),
        (4, Fault::KillGateway, between(0.0, MAX_GATEWAY_OUTAGE_SECS)),
        (
            2,
            Fault::TerminateGateway,
            between(0.0, MAX_GATEWAY_OUTAGE_SECS),
        ),
        (
            4,
            Fault::FreezeGateway,
            between(0.3, MAX_GATEWAY_OUTAGE_SECS),
        ),
        (4, Fault::PeerPartition, between(20.0, 25.0)),
        (5, Fault::Isolate, between(5.0, 20.0)),
        (2, Fault::Expire, CERTIFICATE_LIFETIME.as_secs_f64() + 5.0),
        (8, Fault::Restore, between(0.2, 5.0)),
        (6, Fault::Duplicate, between(2.0, 15.0)),
        (
            8,
            Fault::RestoreGateway,
            between(0.0, MAX_GATEWAY_OUTAGE_SECS),
        ),
        (8, Fault::RestoreAll, between(0.2, 3.0)),
        (
            if members > 2 { 4 } else { 0 },
            Fault::LoseQuorum,
            between(2.0, 10.0),
        ),
        (1, Fault::KillAll, between(0.2, 3.0)),
        (3, Fault::TemporaryAgent, between(4.0, 15.0)),
    ];
    // Token rotation has no duration and gets the remaining weight.
    let rotate = 2;
    let mut drawn = random.below(weights.iter().map(|(weight, ..)| weight).sum::<u64>() + rotate);
    for (weight, fault, duration) in weights {
        if drawn < weight {
            return (fault, duration);
        }
        drawn -= weight;
    }
    (Fault::RotateTokens, 0.0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn options(seed: u64) -> Options {
        Options::new(seed, Duration::from_secs(3_600))
    }

    #[test]
    fn schedule_is_determined_by_seed() {
        assert_eq!(generate(&options(1)), generate(&options(1)));
        assert_ne!(generate(&options(1)), generate(&options(2)));
    }

    #[test]
    fn one_hour_schedule_has_every_fault_kind_at_requested_rate() {
        let plan = generate(&options(1));
        let expected = options(1).faults_per_minute * 60.0;
        assert!(
            (plan.len() as f64 - expected).abs() < expected / 10.0,
            "{} faults",
            plan.len()
        );
        let kinds: BTreeSet<String> = plan
            .iter()
            .map(|scheduled| {
                format!("{:?}", scheduled.fault)
                    .split('(')
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            })
            .collect();
        assert_eq!(kinds.len(), 30, "{kinds:?}");
        assert!(
            plan.iter()
                .all(|scheduled| scheduled.duration <= options(1).max_fault_duration)
        );
        assert!(plan.is_sorted_by_key(|scheduled| scheduled.at));
    }
}
