//! Builds the overview: totals over all groups in the scope, and a page of groups.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use warren_api::{
    time,
    v1::{GetOverviewRequest, GroupActivity, GroupState, Overview},
};
use warren_core::metadata::MetadataFilter;
use warren_proxy::sessions::traffic::{CurrentCounts, GroupHistory, HistoryRange};
use warren_store::AgentRecord;

use super::{
    convert::{self, AgentNames},
    merge,
};
use crate::{
    api::group_summary::summarize_groups,
    api::{
        ScopedApi,
        group_summary::GroupSummary,
        pagination::{self, count_u32},
    },
    error::Problem,
    peers::{fanout::unreachable_gateways, forward::FanoutContext},
};

/// The number of markers, and of failures, in an overview.
const MAX_RECENT: usize = 20;

/// What the totals and the order of a page need to know about a group.
struct GroupRow {
    is_unhealthy: bool,
    agents: u32,
    online_agents: u32,
}

pub(super) async fn load_traffic_overview(
    api: &ScopedApi,
    fanout: Option<FanoutContext>,
    request: GetOverviewRequest,
) -> Result<Overview, Problem> {
    let filter = MetadataFilter::parse(&request.search, "", &[])?;
    let mut groups = api.store.groups().await?;
    api.retain_customer_groups(&mut groups, &request.customer)
        .await?;
    groups.retain(|group| {
        request.search.is_empty() || filter.matches(&group.label(), &group.metadata)
    });
    let mut summaries = summarize_groups(api, groups).await?;
    let agents = api.store.agents().await?;
    let range = convert::range(request.range());
    let mut overview = local_totals(api, &summaries, &agents, &request);
    if let Some(fanout) = fanout {
        let remote = summaries
            .iter()
            .map(|summary| summary.group.id)
            .filter(|id| api.is_served_by_peer(*id));
        let mut remote: BTreeSet<_> = remote.map(|id| id.to_string()).collect();
        overview.groups = local_activities(api, &summaries, range);
        // Peers may see different groups as unhealthy, so fetch all of their groups and paginate
        // here.
        let unpaged = GetOverviewRequest {
            unhealthy: false,
            page_size: 0,
            page_token: String::new(),
            ..request.clone()
        };
        let on_response = |_, peer: Overview| add_peer_overview(&mut overview, peer, &mut remote);
        let failures = api.query_all_peers(&fanout, &unpaged, on_response).await?;
        overview.unreachable = unreachable_gateways(failures);
        let mut all: Vec<_> = overview
            .groups
            .drain(..)
            .filter_map(|mut row| Some((row.group.take()?, row)))
            .collect();
        count_and_paginate(
            &mut overview,
            &mut all,
            &request,
            |(group, _)| GroupRow {
                is_unhealthy: group.state() != GroupState::Healthy,
                agents: group.agents,
                online_agents: group.online_agents,
            },
            |(group, _)| [&group.customer, "/", &group.name].concat(),
        )?;
        overview.groups = all
            .into_iter()
            .map(|(group, row)| GroupActivity {
                group: Some(group),
                ..row
            })
            .collect();
    } else {
        count_and_paginate(
            &mut overview,
            &mut summaries,
            &request,
            |summary| GroupRow {
                is_unhealthy: summary.is_unhealthy(),
                agents: summary.agents,
                online_agents: summary.health.online_agents,
            },
            |summary| pagination::group_sort_key(&summary.group),
        )?;
        overview.groups = local_activities(api, &summaries, range);
    }
    merge::sort_newest_first(&mut overview.markers, &mut overview.failures);
    overview.markers.truncate(MAX_RECENT);
    overview.failures.truncate(MAX_RECENT);
    Ok(overview)
}

/// Returns an overview with this gateway's traffic, markers and failures, but without groups.
fn local_totals(
    api: &ScopedApi,
    summaries: &[GroupSummary],
    agents: &[AgentRecord],
    request: &GetOverviewRequest,
) -> Overview {
    let traffic = api.store.traffic();
    let range = convert::range(request.range());
    let timeline = traffic.timeline(range);
    let histories = summaries
        .iter()
        .filter_map(|summary| Some((&summary.group, traffic.group(&summary.group)?)));
    let histories: Vec<_> = histories.collect();
    let mut current = CurrentCounts::default();
    histories
        .iter()
        .for_each(|(_, history)| current += history.current());
    let is_unfiltered = request.customer.is_empty() && request.search.is_empty();
    let steps = match traffic.total().filter(|_| is_unfiltered) {
        Some(total) => convert::sum_steps([total], range, &timeline),
        None => convert::sum_steps(
            histories.iter().map(|(_, history)| history.total()),
            range,
            &timeline,
        ),
    };

    // The newest markers are all in the groups that changed last, and likewise for failures.
    let changed = histories
        .iter()
        .filter_map(|entry| Some((entry.1.markers().next()?.time_ms, entry)));
    let markers = keep_newest(changed).flat_map(|(group, history)| {
        history
            .markers()
            .map(move |marker| (marker.time_ms, (*group, marker)))
    });
    let markers: Vec<_> = keep_newest(markers).collect();
    let named: BTreeSet<_> = markers
        .iter()
        .filter_map(|(_, marker)| marker.change.agent())
        .collect();
    let names = AgentNames::from_records(agents.iter().filter(|agent| named.contains(&agent.id)));

    let ungrouped = traffic
        .failures_without_group()
        .iter()
        .filter(|_| is_unfiltered);
    let failing = histories
        .iter()
        .map(|entry| (entry.1.last_failure_ms(), entry));
    let failures = keep_newest(failing)
        .flat_map(|(group, history)| {
            history
                .failures()
                .iter()
                .map(move |failure| (Some(*group), failure))
        })
        .chain(ungrouped.map(|failure| (None, failure)));
    let failures = keep_newest(failures.map(|entry| (entry.1.last_ms, entry)));
    Overview {
        rates: Some(convert::rates(current, traffic.current_window_s())),
        start_time: time::from_seconds(timeline.start_s),
        step: Some(time::seconds(timeline.step_s)),
        recorded_since_time: time::from_seconds(timeline.recorded_since_s),
        total: Some(convert::series(&steps, &timeline)),
        markers: markers
            .iter()
            .map(|(group, marker)| convert::marker(marker, group, &names))
            .collect(),
        failures: failures
            .map(|(group, failure)| convert::failure(failure, group, &traffic))
            .collect(),
        ..Default::default()
    }
}

fn local_activities(
    api: &ScopedApi,
    summaries: &[GroupSummary],
    range: HistoryRange,
) -> Vec<GroupActivity> {
    let traffic = api.store.traffic();
    let empty = GroupHistory::default();
    let timeline = traffic.timeline(range);
    let window_s = traffic.current_window_s();
    let activities = summaries.iter().map(|summary| {
        let history = traffic.group(&summary.group).unwrap_or(&empty);
        GroupActivity {
            group: Some(summary.to_proto()),
            rates: Some(convert::rates(history.current(), window_s)),
            sparkline: convert::sparkline(
                &convert::sum_steps([history.total()], range, &timeline),
                &timeline,
            ),
        }
    });
    activities.collect()
}

/// Returns the [`MAX_RECENT`] entries with the latest times, in no particular order.
fn keep_newest<T>(entries: impl Iterator<Item = (u64, T)>) -> impl Iterator<Item = T> {
    let mut entries: Vec<_> = entries.collect();
    if entries.len() > MAX_RECENT {
        entries.select_nth_unstable_by_key(MAX_RECENT, |(time_ms, _)| Reverse(*time_ms));
        entries.truncate(MAX_RECENT);
    }
    entries.into_iter().map(|(_, entry)| entry)
}

/// Sets the overview's counts of groups and agents from `all`, and then reduces `all` to the
/// requested page.
fn count_and_paginate<T>(
    overview: &mut Overview,
    all: &mut Vec<T>,
    request: &GetOverviewRequest,
    row: impl Fn(&T) -> GroupRow,
    name_key: impl Fn(&T) -> String,
) -> Result<(), Problem> {
    overview.total_size = count_u32(all.iter());
    for GroupRow {
        is_unhealthy,
        agents,
        online_agents,
    } in all.iter().map(&row)
    {
        overview.unhealthy_size += u32::from(is_unhealthy);
        overview.agents += agents;
        overview.online_agents += online_agents;
    }
    if request.unhealthy {
        all.retain(|entry| row(entry).is_unhealthy);
    }
    let key = |entry: &T| {
        let mut key = name_key(entry);
        key.insert(0, if row(entry).is_unhealthy { '0' } else { '1' });
        key
    };
    overview.next_page_token =
        pagination::paginate(all, request.page_size, &request.page_token, key)?;
    Ok(())
}

/// Adds a peer gateway's overview. `remote` holds the IDs of the groups that have no tunnel to any
/// gateway so far. If the peer has one, its state of the group is used.
fn add_peer_overview(own: &mut Overview, peer: Overview, remote: &mut BTreeSet<String>) {
    let offset = merge::step_offset(own.start_time, peer.start_time, own.step);
    merge::keep_earlier(&mut own.recorded_since_time, peer.recorded_since_time);
    merge::add_rates(&mut own.rates, peer.rates);
    merge::add_series(
        own.total.get_or_insert_default(),
        &peer.total.unwrap_or_default(),
        offset,
    );
    merge::add_markers(&mut own.markers, peer.markers);
    merge::add_failures(&mut own.failures, peer.failures);
    let rows = peer
        .groups
        .into_iter()
        .filter_map(|row| Some((row.group.as_ref()?.id.clone(), row)));
    let mut rows: BTreeMap<_, _> = rows.collect();
    for row in &mut own.groups {
        let Some(group) = &mut row.group else {
            continue;
        };
        let Some(GroupActivity {
            group: Some(theirs),
            rates,
            sparkline,
        }) = rows.remove(&group.id)
        else {
            continue;
        };
        merge::add_rates(&mut row.rates, rates);
        merge::add_values(&mut row.sparkline, &sparkline, 0);
        let online_agents = group.online_agents.max(theirs.online_agents);
        if theirs.online_agents > 0 && remote.remove(&group.id) {
            *group = theirs;
        }
        group.online_agents = online_agents;
    }
}
