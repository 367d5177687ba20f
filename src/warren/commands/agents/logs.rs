//! `warren agents logs`: prints an agent's recent log lines.

use std::time::Instant;

use clap::Args;
use tokio::time::sleep;
use tracing::Level;
use warren_api::v1;
use warren_client::{AdminClient, with_deadline};
use warren_terminal::output::{OutputFormat, print};

use super::AgentSelector;
use crate::commands::polling::{Outage, POLL_INTERVAL};

/// Maximum number of log lines in one response.
const MAX_LOG_LINES: u32 = 1_000;

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    selector: AgentSelector,
    /// Number of lines to show, up to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    lines: u32,
    /// Keep printing new lines until interrupted
    #[arg(long, short)]
    follow: bool,
    /// Minimum level to show: error, warn, info or debug. The last enables debug logging until 10
    /// minutes after this command exits; the agent's local log is not affected
    #[arg(long, value_name = "LEVEL")]
    level: Option<Level>,
}

pub(super) async fn run(
    api: &AdminClient,
    args: LogsArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut request = v1::GetAgentLogRequest {
        agent: args.selector.resolve_id(api).await?,
        after_line: 0,
        limit: args.lines,
        debug: args.level >= Some(Level::DEBUG),
    };
    let mut log = with_deadline(api.agents().get_log(request.clone())).await?;

    loop {
        if args.level.is_some() {
            // `None` sorts first, so lines without a level are shown.
            log.lines.retain(|line| level_of(line) <= args.level);
        }
        if !format.is_table() {
            format.show_result(&log, "")?;
        } else if !log.lines.is_empty() {
            print(&log.lines.join("\n"))?;
        }

        if !args.follow {
            return Ok(());
        }
        request.after_line = log.last_line;
        request.limit = MAX_LOG_LINES;
        log = wait_for_lines(api, &request).await?;
    }
}

/// The level is the second field, after the timestamp.
fn level_of(line: &str) -> Option<Level> {
    line.split_whitespace().nth(1)?.parse().ok()
}

async fn wait_for_lines(
    api: &AdminClient,
    request: &v1::GetAgentLogRequest,
) -> anyhow::Result<v1::AgentLog> {
    let mut outage = Outage::default();
    loop {
        sleep(POLL_INTERVAL).await;
        match with_deadline(api.agents().get_log(request.clone())).await {
            Ok(log) if log.lines.is_empty() => outage = Outage::default(),
            Ok(log) => return Ok(log),
            Err(error) => outage.record_failure(error, Instant::now())?,
        }
    }
}
