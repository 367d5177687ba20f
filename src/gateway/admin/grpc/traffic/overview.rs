//! Builds the overview: totals over all groups in the scope, and a page of groups.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use warren_api::{
    time,
    v1::{self, ConnectedGroup, GetOverviewRequest, GroupActivity, Overview, ServiceState},
};
use warren_core::{id::GroupId, metadata::MetadataFilter};
use warren_problem::Problem;
use warren_records::traffic::{CurrentCounts, GroupHistory, HistoryRange, Marker};

use super::{
    convert::{self, AgentNames},
    merge,
};
use crate::api::{
    ScopedApi,
    fanout::{FanoutContext, unreachable_gateways},
    group_agent_status::GroupOverview,
    group_summary::{
        AssessedGroup, StateFilter, assess_groups, format_group_ids, is_unhealthy,
        load_overviews_by_id, parse_group_ids, severity_rank,
    },
    pagination::{PageRequest, count_u32},
    scoped_store::ListedGroup,
};

/// The number of markers, and of failures, in an overview.
const MAX_RECENT: usize = 20;

pub(super) async fn load_traffic_overview(
    api: &ScopedApi,
    request: GetOverviewRequest,
) -> Result<Overview, Problem> {
    let page = PageRequest::parse("overview", request.page_size, &request.page_token)?;
    let filter = MetadataFilter::parse(&request.search, "", &[])?;
    let wanted: BTreeSet<_> = parse_group_ids(&request.group_ids)?.into_iter().collect();
    let states = StateFilter {
        state: request.state(),
        unhealthy: request.unhealthy,
    };

    let owner = api.find_customer_scope(&request.customer).await?;
    let groups = api.store.list_groups(&owner, &filter).await?;
    let mut all = assess_groups(api, &request.customer, groups).await;
    if request.connected_only {
        return Ok(list_connected_groups(&all));
    }

    let listed = all.iter().filter(|entry| {
        states.matches(entry.state) && (wanted.is_empty() || wanted.contains(&entry.group.id))
    });
    let page = page.take(listed.collect(), |entry| {
        format!("{}{}", severity_rank(entry.state), entry.group.sort_key())
    });
    let ids: Vec<_> = page.entries.iter().map(|entry| entry.group.id).collect();
    let next_page_token = page.next_page_token;

    let overviews = load_overviews_by_id(api, &ids).await?;
    let markers = local_markers(api, &all).await?;
    let health = api.context.registry.health();
    let agents: usize = all
        .iter()
        .map(|entry| health.agent_count(entry.group.id))
        .sum();

    let mut overview = Overview {
        groups: local_activities(api, &overviews, convert::range(request.range())),
        next_page_token,
        markers,
        agents: u32::try_from(agents).unwrap_or(u32::MAX),
        ..local_totals(api, &all, &request)
    };
    if let Some(fanout) = &api.fanout {
        add_peer_overviews(api, fanout, request, &ids, &mut overview).await?;
    }

    refresh_assessments(&mut all, &overview.groups);
    count_groups(&mut overview, &all);

    // A group's state may have changed since it was ranked.
    overview.groups.retain(|row| states.matches(state_of(row)));
    overview
        .groups
        .sort_by_key(|row| severity_rank(state_of(row)));

    merge::sort_newest_first(&mut overview.markers, &mut overview.failures);
    overview.markers.truncate(MAX_RECENT);
    overview.failures.truncate(MAX_RECENT);
    Ok(overview)
}

fn state_of(row: &GroupActivity) -> ServiceState {
    row.group.as_ref().map(v1::Group::state).unwrap_or_default()
}

fn list_connected_groups(all: &[AssessedGroup]) -> Overview {
    let connected = all.iter().filter(|entry| entry.online_agents > 0);
    let connected = connected.map(|entry| ConnectedGroup {
        id: entry.group.id.to_string(),
        state: entry.state.into(),
        online_agents: entry.online_agents,
    });
    Overview {
        connected_groups: connected.collect(),
        ..Default::default()
    }
}

/// Adds the peers' totals, and what they know about the groups of the `page`.
async fn add_peer_overviews(
    api: &ScopedApi,
    fanout: &FanoutContext,
    request: GetOverviewRequest,
    page: &[GroupId],
    overview: &mut Overview,
) -> Result<(), Problem> {
    let remote = page.iter().filter(|id| api.is_served_by_peer(**id));
    let mut remote: BTreeSet<_> = remote.map(ToString::to_string).collect();

    // An empty list of IDs selects all groups, so ask for the smallest page. A size of 0 is no limit.
    let page_size = match page {
        [] => 1,
        _ => 0,
    };
    let request = GetOverviewRequest {
        range: request.range,
        customer: request.customer,
        search: request.search,
        group_ids: format_group_ids(page),
        page_size,
        ..Default::default()
    };

    let failures = api
        .query_all_peers(fanout, &request, |_, peer: Overview| {
            add_peer_overview(overview, peer, &mut remote)
        })
        .await?;
    overview.unreachable = unreachable_gateways(failures);
    Ok(())
}

/// Returns this gateway's newest markers.
async fn local_markers(api: &ScopedApi, all: &[AssessedGroup]) -> Result<Vec<v1::Marker>, Problem> {
    let markers = find_newest_markers(api, all);
    let named: Vec<_> = markers
        .iter()
        .filter(|(_, marker)| marker.change.agent().is_some())
        .map(|(group, _)| group.id)
        .collect();
    let names = AgentNames::new(&api.store.agents_of_groups(&named).await?);
    Ok(markers
        .iter()
        .map(|(group, marker)| convert::marker(marker, group, &names))
        .collect())
}

fn find_newest_markers<'a>(
    api: &ScopedApi,
    all: &'a [AssessedGroup],
) -> Vec<(&'a ListedGroup, Marker)> {
    let traffic = api.store.traffic();
    // The newest markers are all in the groups that changed last.
    let changed = all.iter().filter_map(|entry| {
        let history = traffic.group(&entry.group)?;
        Some((history.markers().next()?.time_ms, (&entry.group, history)))
    });
    let markers = keep_newest(changed).flat_map(|(group, history)| {
        history
            .markers()
            .map(move |marker| (marker.time_ms, (group, *marker)))
    });
    keep_newest(markers).collect()
}

/// Returns an overview with only this gateway's traffic and failures.
fn local_totals(api: &ScopedApi, all: &[AssessedGroup], request: &GetOverviewRequest) -> Overview {
    let traffic = api.store.traffic();
    let range = convert::range(request.range());
    let timeline = traffic.timeline(range);

    let histories: Vec<_> = all
        .iter()
        .filter_map(|entry| Some((&entry.group, traffic.group(&entry.group)?)))
        .collect();
    let mut current = CurrentCounts::default();
    for (_, history) in &histories {
        current += history.current();
    }

    let is_unfiltered = request.customer.is_empty() && request.search.is_empty();
    let steps = match traffic.total() {
        Some(total) if is_unfiltered => convert::sum_steps([total], range, &timeline),
        _ => convert::sum_steps(
            histories.iter().map(|(_, history)| history.total()),
            range,
            &timeline,
        ),
    };

    let ungrouped = if is_unfiltered {
        traffic.failures_without_group()
    } else {
        &[]
    };

    // The newest failures are all in the groups that failed last.
    let failing = histories
        .iter()
        .map(|(group, history)| (history.last_failure_ms(), (*group, history)));
    let grouped = keep_newest(failing).flat_map(|(group, history)| {
        history
            .failures()
            .iter()
            .map(move |failure| (Some(group), failure))
    });
    let failures = grouped
        .chain(ungrouped.iter().map(|failure| (None, failure)))
        .map(|(group, failure)| (failure.last_ms, (group, failure)));
    let failures = keep_newest(failures);

    Overview {
        rates: Some(convert::rates(current, traffic.current_window_s())),
        start_time: time::from_seconds(timeline.start_s),
        step: Some(time::seconds(timeline.step_s)),
        recorded_since_time: time::from_seconds(timeline.recorded_since_s),
        total: Some(convert::series(&steps, &timeline)),
        failures: failures
            .map(|(group, failure)| convert::failure(failure, group, &traffic))
            .collect(),
        ..Default::default()
    }
}

fn local_activities(
    api: &ScopedApi,
    overviews: &[GroupOverview],
    range: HistoryRange,
) -> Vec<GroupActivity> {
    let traffic = api.store.traffic();
    let empty = GroupHistory::default();
    let timeline = traffic.timeline(range);
    let window_s = traffic.current_window_s();

    let activities = overviews.iter().map(|overview| {
        let history = traffic
            .group(&ListedGroup::from(&overview.group))
            .unwrap_or(&empty);
        GroupActivity {
            group: Some(overview.to_summary()),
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

/// The groups of the `page` have just been evaluated, so their entries replace those in `all`.
fn refresh_assessments(all: &mut [AssessedGroup], page: &[GroupActivity]) {
    let listed: BTreeMap<GroupId, _> = page
        .iter()
        .filter_map(|row| row.group.as_ref())
        .filter_map(|group| Some((group.id.parse().ok()?, group)))
        .collect();
    for entry in all {
        if let Some(group) = listed.get(&entry.group.id) {
            entry.state = group.state();
            entry.online_agents = group.online_agents;
        }
    }
}

/// Sets the counts of groups and online agents.
fn count_groups(overview: &mut Overview, all: &[AssessedGroup]) {
    overview.total_size = count_u32(all.iter());
    overview.unhealthy_size = count_u32(all.iter().filter(|entry| is_unhealthy(entry.state)));
    overview.healthy_size = count_in_state(all, ServiceState::Healthy);
    overview.down_size = count_in_state(all, ServiceState::Down);
    overview.awaiting_setup_size = count_in_state(all, ServiceState::AwaitingSetup);
    overview.online_agents = all.iter().map(|entry| entry.online_agents).sum();
}

fn count_in_state(groups: &[AssessedGroup], state: ServiceState) -> u32 {
    count_u32(groups.iter().filter(|entry| entry.state == state))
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

    let mut rows: BTreeMap<_, _> = peer
        .groups
        .into_iter()
        .filter_map(|row| Some((row.group.as_ref()?.id.clone(), row)))
        .collect();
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
