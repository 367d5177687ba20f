//! `warren agent pause` and `resume`.

use std::{path::Path, time::Duration};

use anyhow::Context;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use warren_agent::{PauseRequest, PauseState};
use warren_core::timeouts;
use warren_terminal::{exit::CliError, output::OutputFormat};

/// How long to wait for the agent, and for its group.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct PauseResult {
    paused: bool,
    /// The agents of the group that have not followed.
    unconfirmed_agents: Vec<String>,
}

pub(super) async fn request(
    request: PauseRequest,
    dir: &Path,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let is_enrolled = dir
        .join("agent.json")
        .try_exists()
        .with_context(|| describe_inaccessible(dir))?;
    if !is_enrolled {
        let message = format!(
            "`{}` is not the data directory of an enrolled agent; check --data-dir",
            dir.display()
        );
        return Err(CliError::not_found(message).into());
    }

    request
        .submit(dir)
        .with_context(|| describe_inaccessible(dir))?;
    let deadline = Instant::now() + TIMEOUT;
    while PauseRequest::pending(dir).is_some() {
        if Instant::now() > deadline {
            let message = "the agent has not confirmed the request, and other agents may not know of it; a stopped \
                           agent follows it when it starts, and one with a full disk follows it without confirming";
            return Err(CliError::unreachable(message).into());
        }
        sleep(timeouts::LOCAL_POLL).await;
    }

    let mut state = PauseState::load(dir).with_context(|| describe_inaccessible(dir))?;
    while !state.unconfirmed.is_empty() && Instant::now() < deadline {
        sleep(timeouts::LOCAL_POLL).await;
        state = PauseState::load(dir).with_context(|| describe_inaccessible(dir))?;
    }

    let paused = state.ledger.current().is_some();
    if paused != (request == PauseRequest::Pause) {
        anyhow::bail!(
            "the agent could not store the result, or another request has replaced this one; check its conditions"
        );
    }

    let status = if paused { "Paused" } else { "Resumed" };
    let message = match state.unconfirmed.join(", ") {
        others if others.is_empty() => format!("{status} this agent and its group."),
        others => format!(
            "{status} this agent, but these have not followed: {others}. Run this command on their hosts too."
        ),
    };
    format.show_result(
        &PauseResult {
            paused,
            unconfirmed_agents: state.unconfirmed,
        },
        message,
    )
}

fn describe_inaccessible(dir: &Path) -> String {
    format!(
        "failed to access `{}`; run this as root or as the agent's user",
        dir.display()
    )
}
