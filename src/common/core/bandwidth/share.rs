//! Divides a limit among the agents of a group, without a leader.
//!
//! Each agent tells the others what it needs, and computes its own share from their reports. An
//! agent that is idle reserves nothing, yet can start sending at once. The group therefore exceeds
//! its limit briefly, until the others have received that agent's report. Compare Raghavan et al.,
//! "Cloud control with distributed rate limiting" (SIGCOMM 2007).

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{QueueUsage, TrafficDirection};
use crate::id::Name;

/// The most sessions that count for one agent, so that no agent can claim the whole limit.
const MAX_WEIGHT: u32 = 100;
/// A change of less than this fraction of the limit is not reported right away.
const REPORTING_STEPS: u64 = 100;
/// An idle process keeps about this fraction of its agent's rate.
const IDLE_DIVISOR: u64 = 32;

/// Identifies a limit within a group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LimitKey {
    /// `None` for the limit of the whole group.
    pub resource: Option<Name>,
    pub direction: TrafficDirection,
}

/// What one agent needs of each limit. Limits that it does not use are omitted.
pub type DemandReport = BTreeMap<LimitKey, Demand>;

/// What one agent needs of one limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The most that the agent would use, in wire bytes per second.
    pub rate: u64,
    /// The number of sessions that are waiting for bandwidth.
    pub sessions: u32,
}

impl Demand {
    /// Derives an agent's demand from its `usage` during `period`. `ceiling` is the highest rate
    /// that the agent could use, in wire bytes per second.
    pub fn from_usage(usage: QueueUsage, period: Duration, ceiling: u64) -> Self {
        let seconds = period.as_secs_f64().max(1e-3);
        let sessions = ((usage.waited.as_secs_f64() / seconds).round() as u32).min(MAX_WEIGHT);
        let used = (usage.wire_bytes as f64 / seconds) as u64;
        Self {
            rate: if sessions > 0 {
                ceiling
            } else {
                used.min(ceiling)
            },
            sessions,
        }
    }

    /// Whether the difference from `reported` matters for a limit of `limit` wire bytes per second.
    pub fn differs_from(self, reported: Self, limit: u64) -> bool {
        self.weight() != reported.weight()
            || self.rate.abs_diff(reported.rate) > limit / REPORTING_STEPS
    }

    fn weight(self) -> u128 {
        self.sessions.clamp(1, MAX_WEIGHT).into()
    }
}

/// Returns the part of `limit` that an agent may use: its max-min fair share, weighted by waiting
/// sessions, if it used as much as it could. Rates are in wire bytes per second.
pub fn fair_share(limit: u64, own: Demand, others: impl IntoIterator<Item = Demand>) -> u64 {
    let mut others: Vec<_> = others
        .into_iter()
        .map(|one| (u128::from(one.rate), one.weight()))
        .collect();
    others.sort_unstable_by(|(a, a_weight), (b, b_weight)| (a * b_weight).cmp(&(b * a_weight)));
    let mut remaining = u128::from(limit);
    let mut weights = own.weight() + others.iter().map(|(_, weight)| weight).sum::<u128>();
    for (rate, weight) in others {
        if rate * weights > remaining * weight {
            break;
        }
        remaining -= rate;
        weights -= weight;
    }
    (remaining * own.weight() / weights) as u64
}

/// Returns the part of an agent's `rate` for one of its processes. Unlike fair shares, the parts
/// never add up to more than the whole. Rates are in wire bytes per second.
pub fn process_share(rate: u64, own: Demand, others: impl IntoIterator<Item = Demand>) -> u64 {
    let own_weight = process_weight(rate, own);
    let other_weights: u128 = others
        .into_iter()
        .map(|demand| process_weight(rate, demand))
        .sum();
    (u128::from(rate) * own_weight / (own_weight + other_weights)) as u64
}

/// Returns the weight of a process's claim on `rate`. It is never zero, so a sum of weights can be a
/// divisor.
fn process_weight(rate: u64, demand: Demand) -> u128 {
    let wanted = match demand.sessions {
        0 => demand.rate.min(rate),
        _ => rate,
    };
    u128::from(wanted + rate / IDLE_DIVISOR + 1)
}
