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
use crate::commands::polling::{OUTAGE_TIMEOUT, POLL_INTERVAL};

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

/// Decides, from successive polls, when a drain is over. It does no I/O and reads no clock.
struct DrainWait {
    started: Instant,
    /// The length of the drain, if the command has set it.
    timeout: Option<Duration>,
    /// When the drain ends. Without a `timeout`, this is unknown until a poll shows the drain.
    deadline: Option<Instant>,
    /// Whether the last poll that showed the drain found no sessions, and none has failed since.
    was_complete: bool,
}

/// What one poll says about a drain.
enum Step {
    Drained,
    Canceled,
    /// Gateways may still disagree, so the result needs another poll before it is reported.
    Unconfirmed,
    /// Sessions remain, or could not be listed. The text describes which.
    Pending(String),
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
/// errors are retried until the drain ends, or for [`OUTAGE_TIMEOUT`] while its end is unknown.
async fn wait_until_drained(
    api: &AdminClient,
    id: &str,
    name: &str,
    timeout: Option<Duration>,
) -> anyhow::Result<()> {
    let mut wait = DrainWait::new(Instant::now(), timeout);
    let mut reported = None;

    loop {
        let polled = Progress::fetch(api, id).await;
        match wait.observe(polled, Instant::now(), now_ms())? {
            Step::Drained => return Ok(()),
            Step::Canceled => bail!("the drain of agent {name} was canceled"),
            Step::Unconfirmed => {}
            Step::Pending(report) => {
                if reported.as_ref() != Some(&report) {
                    print_stderr(format_args!("Waiting for {name} to drain. {report}\n"));
                    reported = Some(report);
                }

                if wait.is_overdue(Instant::now()) {
                    bail!(
                        "timed out waiting for agent {name} to drain; the agent will continue draining"
                    );
                }
            }
        }

        sleep(POLL_INTERVAL).await;
    }
}

impl DrainWait {
    fn new(started: Instant, timeout: Option<Duration>) -> Self {
        Self {
            started,
            timeout,
            deadline: timeout.map(|timeout| started + timeout),
            was_complete: false,
        }
    }

    /// Takes the result of a poll that ended at `now`, which is `now_ms` in Unix time. Passes on
    /// an error that ends the wait.
    fn observe(
        &mut self,
        polled: Result<Progress, RpcError>,
        now: Instant,
        now_ms: u64,
    ) -> Result<Step, RpcError> {
        match polled {
            Ok(progress) => Ok(self.observe_progress(&progress, now, now_ms)),
            Err(error) if error.exit_code() == Exit::Unreachable => {
                // Only a gateway can say when the drain ends, so nothing else would end the wait.
                if self.deadline.is_none() && now >= self.started + OUTAGE_TIMEOUT {
                    return Err(error);
                }

                self.was_complete = false;
                Ok(Step::Pending(describe_failure(&error)))
            }
            Err(error) => Err(error),
        }
    }

    fn observe_progress(&mut self, progress: &Progress, now: Instant, now_ms: u64) -> Step {
        let waited = now.duration_since(self.started);
        let Some(drain) = progress.drain else {
            // A load balancer may have picked a gateway that has yet to learn of the drain.
            return if waited < GRACE_PERIOD {
                Step::Unconfirmed
            } else {
                Step::Canceled
            };
        };

        // This host's clock may differ from the gateway's, so a known length comes first.
        if self.timeout.is_none() {
            let end = Duration::from_millis(time::to_millis(drain.end_time));
            let start_to_end = (end + waited).saturating_sub(Duration::from_millis(now_ms));
            self.deadline = Some(self.started + start_to_end);
        }

        if !progress.is_complete() {
            self.was_complete = false;
            return Step::Pending(progress.describe(now_ms));
        }

        // Other gateways may learn of the drain a moment later, so one empty result is not enough.
        if self.was_complete {
            return Step::Drained;
        }

        self.was_complete = true;
        Step::Unconfirmed
    }

    fn is_overdue(&self, now: Instant) -> bool {
        self.deadline
            .is_some_and(|deadline| now >= deadline + GRACE_PERIOD)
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

    #[test]
    fn wait_outlasts_an_outage_only_if_the_end_of_the_drain_is_known() {
        let started = Instant::now();
        let keeps_waiting = |wait: &mut DrainWait, elapsed| {
            let unreachable = tonic::Status::unavailable("").into();
            wait.observe(Err(unreachable), started + elapsed, 0).is_ok()
        };

        let mut wait = DrainWait::new(started, None);
        assert!(keeps_waiting(&mut wait, OUTAGE_TIMEOUT / 2));
        assert!(!keeps_waiting(&mut wait, OUTAGE_TIMEOUT));

        let mut wait = DrainWait::new(started, Some(2 * OUTAGE_TIMEOUT));
        assert!(keeps_waiting(&mut wait, OUTAGE_TIMEOUT));
    }
}
