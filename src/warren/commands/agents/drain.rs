//! `warren agents drain`: starts a drain, shows which sessions it waits for, and can wait with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant, SystemTime},
};

use anyhow::bail;
use clap::Args;
use tokio::time::sleep;
use warren_api::{time, v1};
use warren_client::{AdminClient, RpcError, with_deadline};
use warren_terminal::{
    exit::Exit,
    output::{OutputFormat, TextPage, print_stderr},
    timestamp::DisplayTime,
    value_parsers::parse_lifetime,
};

use super::AgentSelector;
use crate::commands::polling::POLL_INTERVAL;

/// The largest page that the gateway returns.
const PAGE_SIZE: u32 = 1_000;
/// How long the start or the end of a drain may take to show at every gateway.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    selector: AgentSelector,
    /// Length of the drain; without it, a drain in progress keeps its schedule [default: 2h]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    timeout: Option<Duration>,
    /// Close quiet database sessions and replication streams at once, which can fail a running job
    #[arg(long)]
    close_quiet: bool,
    /// Reset all sessions that are still open at the end of the drain
    #[arg(long)]
    reset_busy: bool,
    /// Wait until the agent has no open sessions; exit with code 1 if the drain ends first
    #[arg(long)]
    wait: bool,
    /// Proceed even if this is the last healthy agent in its group
    #[arg(long)]
    force: bool,
}

/// A drain and the sessions that it waits for, at one moment.
struct Progress {
    /// `None` if the drain was canceled.
    drain: Option<v1::AgentDrain>,
    sessions: v1::ListSessionsResponse,
}

pub(super) async fn run(
    api: &AdminClient,
    args: DrainArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let id = args.selector.resolve_id(api).await?;
    let name = &args.selector.agent;
    let request = v1::SetAgentAdminStateRequest {
        agent: id.clone(),
        admin_state: v1::AdminState::Draining.into(),
        force: args.force,
        drain_timeout: args.timeout.map(time::duration),
        close_quiet: args.close_quiet,
        reset_busy: args.reset_busy,
    };
    let changed = with_deadline(api.agents().set_admin_state(request)).await?;

    if args.wait {
        wait_until_drained(api, &id, name, args.timeout).await?;
        let message = format_args!("Agent {name} is drained and has no open sessions.");
        return format.show_result(&changed, message);
    }

    // The drain has started, so a failure to describe it does not fail the command.
    let details = match Progress::fetch(api, &id).await {
        Ok(progress) => progress.describe(now_ms()),
        Err(error) => describe_failure(&error),
    };
    let message = format_args!("Agent {name} is draining, and gets no new sessions. {details}");
    format.show_result(&changed, message)
}

/// Waits until no gateway has an open session on the agent, and prints progress to stderr.
///
/// # Errors
/// Fails if the drain ends or is canceled first, or if the gateway rejects a request. Connection
/// errors are retried.
async fn wait_until_drained(
    api: &AdminClient,
    id: &str,
    name: &str,
    timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut deadline = timeout.map(|timeout| started + timeout);
    let mut reported = None;
    let mut was_complete = false;

    loop {
        let report = match Progress::fetch(api, id).await {
            // A load balancer may have picked a gateway that has yet to learn of the drain.
            Ok(Progress { drain: None, .. }) if started.elapsed() < GRACE_PERIOD => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            Ok(Progress { drain: None, .. }) => bail!("the drain of agent {name} was canceled"),
            // Other gateways may learn of the drain a moment later, so one empty result is not enough.
            Ok(progress) if progress.is_complete() && was_complete => return Ok(()),
            Ok(progress) => {
                // This host's clock may differ from the gateway's, so a known length comes first.
                if timeout.is_none() {
                    deadline = Some(started + progress.time_left(now_ms(), started.elapsed()));
                }
                if progress.is_complete() {
                    was_complete = true;
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                progress.describe(now_ms())
            }
            Err(error) if error.exit_code() == Exit::Unreachable => describe_failure(&error),
            Err(error) => return Err(error.into()),
        };
        was_complete = false;

        if reported.as_ref() != Some(&report) {
            print_stderr(format_args!("Waiting for {name} to drain. {report}\n"));
            reported = Some(report);
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline + GRACE_PERIOD) {
            bail!("timed out waiting for agent {name} to drain; the agent will continue draining");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe_failure(error: &RpcError) -> String {
    format!("Failed to list its sessions: {}", error.message())
}

impl Progress {
    async fn fetch(api: &AdminClient, id: &str) -> Result<Self, RpcError> {
        let agent = id.to_owned();
        let request = v1::ListSessionsRequest {
            agent: agent.clone(),
            page_size: PAGE_SIZE,
            omit_attempts: true,
            ..Default::default()
        };
        let mut sessions = with_deadline(api.sessions().list(request)).await?;
        add_activity_of_forwarded(api, &mut sessions.sessions).await?;
        let agent = with_deadline(api.agents().get(v1::GetAgentRequest { agent })).await?;

        Ok(Self {
            drain: agent.drain,
            sessions,
        })
    }

    const fn is_complete(&self) -> bool {
        self.sessions.sessions.is_empty() && self.sessions.unreachable.is_empty()
    }

    /// Returns the time from the start of the wait, which was `waited` ago, to the drain's end.
    fn time_left(&self, now_ms: u64, waited: Duration) -> Duration {
        let end_ms = time::to_millis(self.drain.unwrap_or_default().end_time);
        (Duration::from_millis(end_ms) + waited).saturating_sub(Duration::from_millis(now_ms))
    }

    /// Says which sessions remain, and what happens next. The text changes only with those.
    fn describe(&self, now_ms: u64) -> String {
        if self.is_complete() {
            return "It has no open sessions.".to_owned();
        }

        let sessions = &self.sessions.sessions;
        let count = match sessions.len() {
            1 => "1 session remains".to_owned(),
            count if count >= PAGE_SIZE as usize => format!("At least {count} sessions remain"),
            count => format!("{count} sessions remain"),
        };
        let mut lines = vec![format!("{count}.\n"), session_table(sessions)];
        for peer in &self.sessions.unreachable {
            lines.push(format!(
                "Gateway {} is unreachable, and may have more.",
                peer.gateway
            ));
        }
        lines.extend(self.describe_schedule(now_ms));
        lines.join("\n")
    }

    fn describe_schedule(&self, now_ms: u64) -> Vec<String> {
        let Some(drain) = self.drain else {
            return Vec::new();
        };
        let close_quiet_ms = time::to_millis(drain.close_quiet_time);
        let end_ms = time::to_millis(drain.end_time);
        let [close_quiet, end] =
            [close_quiet_ms, end_ms].map(|at_ms| DisplayTime::from_millis(at_ms).absolute());

        let closing = if now_ms < close_quiet_ms {
            format!(
                "Nothing is closed until {close_quiet}, so that jobs can finish. To start now, use --close-quiet."
            )
        } else {
            "Quiet sessions and streams are being closed.".to_owned()
        };
        let ending = if drain.reset_busy {
            format!("All sessions that remain at {end} are reset.")
        } else if now_ms >= end_ms {
            format!(
                "The drain ended at {end}. To reset the remaining sessions now, use --reset-busy."
            )
        } else {
            format!(
                "Sessions that remain at {end} stay open. To reset them then, use --reset-busy."
            )
        };
        vec![closing, ending]
    }
}

/// Renders the number of sessions by resource, caller and fate.
fn session_table(sessions: &[v1::Session]) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for session in sessions {
        let caller = match session.caller_name.as_str() {
            "" => host_of(&session.caller_address),
            name => name,
        };
        let row = [
            &*session.resource,
            &session.resource_type,
            caller,
            fate_of(session),
        ];
        *counts.entry(row).or_default() += 1;
    }

    let rows = counts.into_iter().map(|(row, count)| {
        let cells = row.map(str::to_owned);
        [count.to_string()].into_iter().chain(cells).collect()
    });

    let mut page = TextPage::plain();
    page.table(
        &[
            "SESSIONS",
            "RESOURCE",
            "TYPE",
            "CALLER",
            "WARREN CLOSES THEM",
        ],
        rows,
    );
    page.finish()
}

/// A forwarded session has two records. The one that names the agent lacks the activity.
async fn add_activity_of_forwarded(
    api: &AdminClient,
    sessions: &mut [v1::Session],
) -> Result<(), RpcError> {
    let mut resources = BTreeSet::new();
    for session in sessions.iter().filter(|it| it.activity.is_empty()) {
        resources.insert((session.group.clone(), session.resource.clone()));
    }

    let mut activities = BTreeMap::new();
    for (group, resource) in resources {
        let request = v1::ListSessionsRequest {
            group,
            resource,
            page_size: PAGE_SIZE,
            omit_attempts: true,
            ..Default::default()
        };
        for record in with_deadline(api.sessions().list(request)).await?.sessions {
            if !record.activity.is_empty() {
                activities.insert(record.trace_id, record.activity);
            }
        }
    }

    for session in sessions.iter_mut().filter(|it| it.activity.is_empty()) {
        session.activity = activities.remove(&session.trace_id).unwrap_or_default();
    }
    Ok(())
}

/// Says when a drain closes the session by itself. A session that alternates between `idle` and
/// `busy` gets one answer.
fn fate_of(session: &v1::Session) -> &'static str {
    match session.activity.as_str() {
        "untracked" | "job" => "never",
        _ if session.stranded => "not while no other agent is healthy",
        "streaming" => "while streaming changes",
        _ => "once quiet",
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    since_epoch.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(sessions: &[(&str, &str)]) -> Progress {
        let session = |(resource_type, activity): &(&str, &str)| v1::Session {
            resource: "db".into(),
            resource_type: resource_type.to_string(),
            caller_name: "etl".into(),
            activity: activity.to_string(),
            ..Default::default()
        };
        Progress {
            drain: Some(v1::AgentDrain {
                close_quiet_time: time::from_seconds(50),
                end_time: time::from_seconds(100),
                reset_busy: false,
            }),
            sessions: v1::ListSessionsResponse {
                sessions: sessions.iter().map(session).collect(),
                ..Default::default()
            },
        }
    }

    #[test]
    fn report_says_whose_sessions_remain_and_which_are_never_closed() {
        let mut progress = progress(&[
            ("postgres", "idle"),
            ("postgres", "busy"),
            ("postgres", "job"),
            ("sqlserver", "untracked"),
            ("mysql", "streaming"),
        ]);
        progress.sessions.sessions[4].stranded = true;
        let words = |now_ms| Vec::from_iter(progress.describe(now_ms).split_whitespace()).join(" ");

        let early = words(0);
        for row in [
            "1 db mysql etl not while no other agent is healthy",
            "1 db postgres etl never",
            "2 db postgres etl once quiet",
            "1 db sqlserver etl never",
        ] {
            assert!(early.contains(row), "{early}");
        }
        assert!(early.contains("Nothing is closed until"), "{early}");
        assert!(words(50_000).contains("are being closed"));
        assert!(words(100_000).contains("The drain ended at"));
    }

    #[test]
    fn agent_is_not_drained_while_a_gateway_is_unreachable() {
        let mut progress = progress(&[]);
        assert!(progress.is_complete());

        progress.sessions.unreachable.push(v1::UnreachableGateway {
            gateway: "gw-2".into(),
            ..Default::default()
        });
        assert!(!progress.is_complete());
        assert!(progress.describe(0).contains("Gateway gw-2 is unreachable"));
    }
}
