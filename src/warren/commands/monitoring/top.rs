//! `warren top`: live session activity by group, agent and resource.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use serde::Serialize;
use warren_api::{
    enum_names::{ApiEnum, label},
    time, v1,
};
use warren_gateway::store::clock::now_s;

use super::status::{GroupCounts, UNHEALTHY_STATES, rank_groups};
use crate::{
    client::{AdminClient, ConnectionArgs, with_deadline},
    output::{OutputFormat, TableRow, TextPage, View},
    views::qualified_group_name,
};

mod activity;

use activity::Activity;

/// Maximum number of rows in each table.
const MAX_ROWS: u32 = 10;
/// Maximum number of groups whose state is fetched. Unhealthy groups are fetched first.
const MAX_GROUPS: u32 = 100;
const MAX_FAILED_SESSIONS: u32 = 10;
const FAILED_WINDOW: Duration = Duration::from_secs(3_600);

#[derive(Debug, Args)]
#[command(after_help = "\
Columns:
  OPEN        Open sessions
  NEW/S       New sessions per second
  FAILED/S    Sessions per second that failed or were interrupted
  LATENCY     Mean time taken to connect to the target
  THROUGHPUT  Data transferred in both directions

Rates cover the last 10 seconds, as in the console.")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    api: ConnectionArgs,
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
}

#[derive(Debug, Serialize)]
struct TopSnapshot {
    #[serde(flatten)]
    counts: GroupCounts,
    #[serde(flatten)]
    total: Activity,
    /// Gateways whose sessions are not included.
    unreachable_gateways: Vec<String>,
    /// The unhealthy groups, followed by the busiest ones.
    groups: Vec<TopRow>,
    /// The busiest agents.
    agents: Vec<TopRow>,
    /// The busiest resources.
    resources: Vec<TopRow>,
    /// The most recent failed sessions of the last hour.
    failed: Vec<v1::Session>,
}

/// A group, agent or resource.
#[derive(Debug, Serialize)]
struct TopRow {
    /// The full name, including the customer and the group, such as `acme/site-1/orders`.
    name: String,
    /// The group's health state. `None` for an agent or a resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    #[serde(flatten)]
    activity: Activity,
}

pub(crate) async fn run(args: TopArgs, format: OutputFormat) -> anyhow::Result<()> {
    // Reconnect for each refresh, so that a rotated token file is read again.
    let load = async || load_snapshot(&args.api.connect().await?).await;
    if args.once {
        format.show(&load().await?)
    } else {
        format.watch(load).await
    }
}

async fn load_snapshot(api: &AdminClient) -> anyhow::Result<TopSnapshot> {
    let traffic = with_deadline(api.traffic().get_current(v1::GetCurrentTrafficRequest {})).await?;
    let groups = rank_groups(api, None, MAX_GROUPS).await?;
    // Idle agents and resources fill any remaining rows.
    let request = v1::ListAgentsRequest {
        exclude_revoked: true,
        page_size: MAX_ROWS,
        ..Default::default()
    };
    let agents = with_deadline(api.agents().list(request)).await?.agents;
    let request = v1::ListResourcesRequest {
        page_size: MAX_ROWS,
        ..Default::default()
    };
    let resources = with_deadline(api.resources().list(request))
        .await?
        .resources;
    let since_time = time::from_seconds(now_s().saturating_sub(FAILED_WINDOW.as_secs()));
    let request = v1::ListSessionsRequest {
        failed: true,
        page_size: MAX_FAILED_SESSIONS,
        since_time,
        ..Default::default()
    };
    let failed = with_deadline(api.sessions().list(request)).await?.sessions;

    let group_states = groups
        .groups
        .iter()
        .map(|group| (qualified_group_name(group), Some(group.state().json_name())));
    let idle_agents = agents
        .iter()
        .map(|agent| (format!("{}/{}", agent.group, agent.name), None));
    let idle_resources = resources
        .iter()
        .map(|view| (format!("{}/{}", view.group, view.name), None));
    Ok(TopSnapshot {
        counts: groups.counts,
        total: Activity::from_rates(traffic.rates.unwrap_or_default()),
        unreachable_gateways: traffic
            .unreachable
            .iter()
            .map(|peer| peer.gateway.clone())
            .collect(),
        groups: build_rows(&traffic.edges, group_states.collect(), |edge| {
            Some(edge.group.clone())
        }),
        agents: build_rows(&traffic.edges, idle_agents.collect(), |edge| {
            let agent = if edge.agent_name.is_empty() {
                &edge.agent_id
            } else {
                &edge.agent_name
            };
            (!agent.is_empty()).then(|| format!("{}/{agent}", edge.group))
        }),
        resources: build_rows(&traffic.edges, idle_resources.collect(), |edge| {
            Some(format!("{}/{}", edge.group, edge.resource))
        }),
        failed,
    })
}

/// Builds one row for each name that `name_of` returns for `edges`. `always_listed` holds the name
/// and state of each row to include even if it has no traffic.
fn build_rows(
    edges: &[v1::TrafficEdge],
    always_listed: Vec<(String, Option<String>)>,
    name_of: impl Fn(&v1::TrafficEdge) -> Option<String>,
) -> Vec<TopRow> {
    let mut all: BTreeMap<String, (Option<String>, Vec<&v1::TrafficEdge>)> = always_listed
        .into_iter()
        .map(|(name, state)| (name, (state, Vec::new())))
        .collect();
    for edge in edges {
        if let Some(name) = name_of(edge) {
            all.entry(name).or_default().1.push(edge);
        }
    }
    let rows = all.into_iter().map(|(name, (state, edges))| TopRow {
        name,
        state,
        activity: Activity::sum(&edges),
    });
    keep_top_rows(rows.collect())
}

/// Keeps the unhealthy entries by severity, then those with the most open sessions, then those with
/// the most new ones.
fn keep_top_rows(mut entries: Vec<TopRow>) -> Vec<TopRow> {
    let rank = |entry: &TopRow| {
        let mut mildest_first = UNHEALTHY_STATES.iter().rev();
        let severity = mildest_first.position(|state| entry.state == Some(state.json_name()));
        (severity, entry.activity.open_sessions)
    };
    let rate = |entry: &TopRow| entry.activity.new_sessions_per_second;
    entries.sort_by(|a, b| rank(b).cmp(&rank(a)).then(rate(b).total_cmp(&rate(a))));
    entries.truncate(MAX_ROWS as usize);
    entries
}

impl View for TopSnapshot {
    fn render(&self, page: &mut TextPage) {
        page.field("groups", self.counts.describe());
        let [open, opened, failed, _, throughput] = self.total.cells();
        page.field("open sessions", open);
        page.field(
            "last 10s",
            format_args!("{opened} new/s, {failed} failed/s, {throughput}"),
        );
        for gateway in &self.unreachable_gateways {
            page.field(
                "warning",
                format_args!("sessions on unreachable gateway {gateway} are not included"),
            );
        }
        let tables: [(&[&str], _); 3] = [
            (&["GROUP", "STATE"], &self.groups),
            (&["AGENT"], &self.agents),
            (&["RESOURCE"], &self.resources),
        ];
        for (headings, entries) in tables
            .into_iter()
            .filter(|(_, entries)| !entries.is_empty())
        {
            let cells = |entry: &TopRow| {
                let identity = [
                    entry.name.clone(),
                    label(entry.state.as_deref().unwrap_or_default()),
                ];
                identity
                    .into_iter()
                    .take(headings.len())
                    .chain(entry.activity.cells())
                    .collect::<Vec<_>>()
            };
            page.table(
                &[headings, &Activity::COLUMNS].concat(),
                entries.iter().map(cells),
            );
        }
        if self.failed.is_empty() {
            page.lines(["", "No failed sessions in the last hour."]);
        } else {
            page.lines(["", "Most recent failed sessions in the last hour:"]);
            page.table(
                v1::Session::COLUMNS,
                self.failed.iter().map(TableRow::cells),
            );
        }
    }
}
