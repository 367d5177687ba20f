//! `warren top`: live session activity by group, agent and resource.

use std::{collections::BTreeMap, time::Duration};

use clap::Args;
use jiff::Timestamp;
use serde::Serialize;
use tokio::time::sleep;
use warren_api::{
    enum_names::{ApiEnum, label},
    time, v1,
};

use super::status::{format_group_count, list_groups_unhealthy_first};
use crate::{
    client::{AdminClient, ConnectionArgs, with_deadline},
    output::{OutputFormat, TableRow, TextPage, View},
    shell_completion::qualified_group_name,
    views::SessionView,
};

mod activity;

use activity::{Activity, ActivityMeter, SessionSample};

/// Maximum number of rows in each table.
const MAX_ROWS: u32 = 10;
/// Maximum number of groups whose state is fetched. Unhealthy groups are fetched first.
const MAX_GROUPS: u32 = 100;
const MAX_FAILED_SESSIONS: u32 = 10;
const FAILED_WINDOW: Duration = Duration::from_secs(3_600);
/// Delay before the first screen is shown, because measuring throughput takes two samples.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(after_help = "\
Columns:
  OPEN        Open sessions
  NEW/S       New sessions per second in the last minute
  FAILED      Sessions that failed or were interrupted in the last minute
  LATENCY     Median time taken to connect to the target, over the last minute
  THROUGHPUT  Data transferred in both directions since the last refresh")]
pub(crate) struct TopArgs {
    #[command(flatten)]
    api: ConnectionArgs,
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
}

#[derive(Debug, Serialize)]
struct TopSnapshot {
    total_groups: u32,
    unhealthy_groups: u32,
    open_sessions: u64,
    /// The period over which rates, failures and latency are measured, in milliseconds. 0 if there are too
    /// many open sessions to measure them.
    window_ms: u64,
    /// Gateways whose sessions are not included.
    unreachable_gateways: Vec<String>,
    /// The unhealthy groups, followed by the busiest ones.
    groups: Vec<TopRow>,
    /// The busiest agents.
    agents: Vec<TopRow>,
    /// The busiest resources.
    resources: Vec<TopRow>,
    /// The most recent failed sessions of the last hour.
    failed: Vec<SessionView>,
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
    let api = args.api.connect().await?;
    let mut sample = SessionSample::fetch(&api).await?;
    sleep(FIRST_INTERVAL).await;
    if args.once {
        return format.show(&load_snapshot(&api, &mut sample).await?);
    }
    // Reconnect for each refresh, so that a rotated token file is read again.
    format.watch(async || load_snapshot(&args.api.connect().await?, &mut sample).await).await
}

/// Computes a snapshot from `previous` and a new sample, which then replaces `previous`.
async fn load_snapshot(api: &AdminClient, previous: &mut SessionSample) -> anyhow::Result<TopSnapshot> {
    let sample = SessionSample::fetch(api).await?;
    let groups = list_groups_unhealthy_first(api, MAX_GROUPS).await?;
    // Idle agents and resources fill any remaining rows.
    let request = v1::ListAgentsRequest { exclude_revoked: true, page_size: MAX_ROWS, ..Default::default() };
    let agents = with_deadline(api.agents().list(request)).await?.agents;
    let request = v1::ListResourcesRequest { page_size: MAX_ROWS, ..Default::default() };
    let resources = with_deadline(api.resources().list(request)).await?.resources;
    let since_s = u64::try_from(Timestamp::now().as_second()).unwrap_or_default();
    let since_time = time::from_seconds(since_s.saturating_sub(FAILED_WINDOW.as_secs()));
    let request = v1::ListSessionsRequest {
        failed: true,
        page_size: MAX_FAILED_SESSIONS,
        since_time,
        ..Default::default()
    };
    let failed = with_deadline(api.sessions().list(request)).await?.sessions;

    let group_states =
        groups.groups.iter().map(|group| (qualified_group_name(group), Some(group.state().json_name())));
    let meter = ActivityMeter::new(previous, &sample);
    let top = TopSnapshot {
        total_groups: groups.total_size,
        unhealthy_groups: groups.unhealthy_size,
        open_sessions: sample.total_open,
        window_ms: sample.window_ms,
        unreachable_gateways: sample.unreachable.iter().cloned().collect(),
        groups: build_rows(&meter, &sample, group_states.collect(), |session| Some(session.group.clone())),
        agents: build_rows(
            &meter,
            &sample,
            agents.iter().map(|agent| (format!("{}/{}", agent.group, agent.name), None)).collect(),
            |session| {
                (!session.agent_id.is_empty()).then(|| format!("{}/{}", session.group, session.agent_name))
            },
        ),
        resources: build_rows(
            &meter,
            &sample,
            resources.iter().map(|view| (format!("{}/{}", view.group, view.name), None)).collect(),
            |session| Some(format!("{}/{}", session.group, session.resource)),
        ),
        failed: failed.into_iter().map(SessionView::from).collect(),
    };
    drop(meter);
    *previous = sample;
    Ok(top)
}

/// Builds one row for each name that `name_of` returns for the sessions in `sample`. `always_listed` holds
/// the name and state of each row to include even if it has no sessions.
fn build_rows(
    meter: &ActivityMeter<'_>,
    sample: &SessionSample,
    always_listed: Vec<(String, Option<String>)>,
    name_of: impl Fn(&v1::Session) -> Option<String>,
) -> Vec<TopRow> {
    let mut all: BTreeMap<String, (Option<String>, Vec<&v1::Session>)> =
        always_listed.into_iter().map(|(name, state)| (name, (state, Vec::new()))).collect();
    for session in &sample.sessions {
        if let Some(name) = name_of(session) {
            all.entry(name).or_default().1.push(session);
        }
    }
    let measured = all.into_iter().map(|(name, (state, sessions))| TopRow {
        name,
        state,
        activity: meter.measure(&sessions),
    });
    keep_top_rows(measured.collect())
}

/// Keeps the unhealthy entries, then those with the most open sessions, then those with the most new ones.
fn keep_top_rows(mut entries: Vec<TopRow>) -> Vec<TopRow> {
    let healthy = v1::GroupState::Healthy.json_name();
    let rank = |entry: &TopRow| {
        (entry.state.as_ref().is_some_and(|state| *state != healthy), entry.activity.open_sessions)
    };
    let rate = |entry: &TopRow| entry.activity.new_sessions_per_second.unwrap_or_default();
    entries.sort_by(|a, b| rank(b).cmp(&rank(a)).then(rate(b).total_cmp(&rate(a))));
    entries.truncate(MAX_ROWS as usize);
    entries
}

impl View for TopSnapshot {
    fn render(&self, page: &mut TextPage) {
        page.field("groups", format_group_count(self.total_groups, self.unhealthy_groups));
        page.field("open sessions", self.open_sessions);
        match self.window_ms {
            0 => page
                .field("warning", "too many open sessions; only the newest are included in these statistics"),
            window_ms => page.field("window", format_args!("last {}s", window_ms as f64 / 1e3)),
        }
        for gateway in &self.unreachable_gateways {
            page.field("warning", format_args!("sessions on unreachable gateway {gateway} are not included"));
        }
        let tables: [(&[&str], _); 3] = [
            (&["GROUP", "STATE"], &self.groups),
            (&["AGENT"], &self.agents),
            (&["RESOURCE"], &self.resources),
        ];
        for (headings, entries) in tables.into_iter().filter(|(_, entries)| !entries.is_empty()) {
            let cells = |entry: &TopRow| {
                let identity = [entry.name.clone(), label(entry.state.as_deref().unwrap_or_default())];
                identity.into_iter().take(headings.len()).chain(entry.activity.cells()).collect::<Vec<_>>()
            };
            page.table(&[headings, &Activity::COLUMNS].concat(), entries.iter().map(cells));
        }
        if self.failed.is_empty() {
            page.lines(["", "No failed sessions in the last hour."]);
        } else {
            page.lines(["", "Most recent failed sessions in the last hour:"]);
            page.table(SessionView::COLUMNS, self.failed.iter().map(TableRow::cells));
        }
    }
}
