//! Adds a peer gateway's traffic to this gateway's.
//!
//! Each session is counted on one gateway, so counts are added. Every gateway observes the same
//! changes in a group, so markers are deduplicated.

use std::cmp::Reverse;

use warren_api::{
    time::{self, Timestamp},
    v1::{GroupTraffic, Marker, RecentFailure, TrafficRates, TrafficSeries},
};

/// Equal markers of two gateways are the same change if they are at most this many milliseconds
/// apart.
const SAME_CHANGE_WINDOW_MS: u64 = 10_000;

pub(super) fn add_group_traffic(own: &mut GroupTraffic, peer: GroupTraffic) {
    let offset = step_offset(own.start_time, peer.start_time, own.step);
    keep_earlier(&mut own.recorded_since_time, peer.recorded_since_time);
    add_rates(&mut own.rates, peer.rates);
    add_series(
        own.total.get_or_insert_default(),
        &peer.total.unwrap_or_default(),
        offset,
    );

    for series in &peer.agents {
        let position = own
            .agents
            .iter()
            .position(|agent| agent.agent_id == series.agent_id);
        let index = position.unwrap_or(own.agents.len());
        if position.is_none() {
            own.agents.push(TrafficSeries {
                agent_id: series.agent_id.clone(),
                agent_name: series.agent_name.clone(),
                ..Default::default()
            });
        }
        add_series(&mut own.agents[index], series, offset);
    }

    add_markers(&mut own.markers, peer.markers);
    add_failures(&mut own.failures, peer.failures);
}

pub(super) fn add_rates(own: &mut Option<TrafficRates>, peer: Option<TrafficRates>) {
    let own = own.get_or_insert_default();
    let peer = peer.unwrap_or_default();
    own.sessions = own.sessions.saturating_add(peer.sessions);
    own.opened_per_second += peer.opened_per_second;
    own.failed_per_second += peer.failed_per_second;
    own.to_target_bytes_per_second += peer.to_target_bytes_per_second;
    own.to_caller_bytes_per_second += peer.to_caller_bytes_per_second;
}

/// Returns by how many steps the peer's series starts later. It is not 0 if a step has just ended
/// on only one of the gateways, or if their clocks differ.
pub(super) fn step_offset(
    own: Option<Timestamp>,
    peer: Option<Timestamp>,
    step: Option<time::Duration>,
) -> isize {
    let later_s = peer
        .unwrap_or_default()
        .seconds
        .saturating_sub(own.unwrap_or_default().seconds);
    isize::try_from(later_s / step.unwrap_or_default().seconds.max(1)).unwrap_or(isize::MAX)
}

pub(super) fn add_series(own: &mut TrafficSeries, peer: &TrafficSeries, offset: isize) {
    add_values(&mut own.sessions, &peer.sessions, offset);
    add_values(&mut own.opened_per_second, &peer.opened_per_second, offset);
    add_values(&mut own.failed_per_second, &peer.failed_per_second, offset);
    add_values(
        &mut own.to_target_bytes_per_second,
        &peer.to_target_bytes_per_second,
        offset,
    );
    add_values(
        &mut own.to_caller_bytes_per_second,
        &peer.to_caller_bytes_per_second,
        offset,
    );

    own.opened = own.opened.saturating_add(peer.opened);
    own.failed = own.failed.saturating_add(peer.failed);
    own.bytes_to_target = own.bytes_to_target.saturating_add(peer.bytes_to_target);
    own.bytes_to_caller = own.bytes_to_caller.saturating_add(peer.bytes_to_caller);
}

/// Adds `peer[i]` to `own[i + offset]`. An empty `own` stands for zeros.
pub(super) fn add_values(own: &mut Vec<f64>, peer: &[f64], offset: isize) {
    if own.is_empty() {
        own.resize(peer.len(), 0.0);
    }
    // A peer that is about to start the last step is assumed to keep its rate, so that the chart
    // has no dip.
    let assumed = if offset == -1 { peer.last() } else { None };
    for (index, value) in peer.iter().chain(assumed).enumerate() {
        if let Some(sum) = index
            .checked_add_signed(offset)
            .and_then(|index| own.get_mut(index))
        {
            *sum += value;
        }
    }
}

pub(super) fn keep_earlier(own: &mut Option<Timestamp>, peer: Option<Timestamp>) {
    *own = own
        .take()
        .into_iter()
        .chain(peer)
        .min_by_key(|time| time.seconds);
}

pub(super) fn add_markers(own: &mut Vec<Marker>, mut peer: Vec<Marker>) {
    peer.retain(|marker| !own.iter().any(|known| is_same_change(known, marker)));
    own.extend(peer);
}

fn is_same_change(a: &Marker, b: &Marker) -> bool {
    (a.kind, &a.group_id, &a.agent_id, a.revision) == (b.kind, &b.group_id, &b.agent_id, b.revision)
        && time::to_millis(a.time).abs_diff(time::to_millis(b.time)) <= SAME_CHANGE_WINDOW_MS
}

pub(super) fn add_failures(own: &mut Vec<RecentFailure>, peer: Vec<RecentFailure>) {
    for failure in peer {
        let Some(known) = own
            .iter_mut()
            .find(|known| is_same_failure(known, &failure))
        else {
            own.push(failure);
            continue;
        };

        let count = known.count.saturating_add(failure.count);
        if time::to_millis(failure.last_time) > time::to_millis(known.last_time) {
            *known = failure;
        }
        known.count = count;
    }
}

fn is_same_failure(a: &RecentFailure, b: &RecentFailure) -> bool {
    (a.source, &a.group_id, &a.resource, &a.reason)
        == (b.source, &b.group_id, &b.resource, &b.reason)
}

pub(super) fn sort_newest_first(markers: &mut [Marker], failures: &mut [RecentFailure]) {
    markers.sort_by_key(|marker| Reverse(time::to_millis(marker.time)));
    failures.sort_by_key(|failure| Reverse(time::to_millis(failure.last_time)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn traffic(start_s: u64, agent: &str, marker_s: u64) -> GroupTraffic {
        let series = TrafficSeries {
            sessions: vec![1.0, 2.0, 3.0],
            opened: 5,
            ..Default::default()
        };
        let last_time = time::from_seconds(marker_s);
        GroupTraffic {
            start_time: time::from_seconds(start_s),
            step: Some(time::seconds(60)),
            total: Some(series.clone()),
            agents: vec![TrafficSeries {
                agent_id: agent.into(),
                ..series
            }],
            markers: vec![Marker {
                time: last_time,
                ..Default::default()
            }],
            failures: vec![RecentFailure {
                count: 2,
                last_time,
                message: agent.into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn series_are_added_by_time() {
        for (peer_start_s, expected) in [
            (600, [2.0, 4.0, 6.0]),
            (660, [1.0, 3.0, 5.0]),
            (540, [3.0, 5.0, 6.0]),
        ] {
            let mut own = traffic(600, "a", 700);
            add_group_traffic(&mut own, traffic(peer_start_s, "a", 700));
            assert_eq!(own.total.unwrap().sessions, expected);
            assert_eq!((own.agents.len(), own.agents[0].opened), (1, 10));
        }
    }

    #[test]
    fn change_that_two_gateways_saw_is_listed_once_and_failures_are_added() {
        let mut own = traffic(600, "a", 700);
        add_group_traffic(&mut own, traffic(600, "b", 702));
        assert_eq!(
            (own.markers.len(), &own.agents[1].sessions),
            (1, &vec![1.0, 2.0, 3.0])
        );
        assert_eq!(
            (
                own.failures.len(),
                own.failures[0].count,
                &*own.failures[0].message
            ),
            (1, 4, "b")
        );
        add_group_traffic(&mut own, traffic(600, "b", 760));
        assert_eq!(own.markers.len(), 2);
    }
}
