//! `warren recover`: makes a stopped agent the only voter of a group that has lost quorum.

use std::path::PathBuf;

use clap::Args;
use warren_agent::{StoppedAgent, config::DEFAULT_DATA_DIR};

use crate::{
    exit::CliError,
    output::{OutputFormat, confirm, print_stderr},
    views::RecoveryView,
};

/// Operates on the data directory of a stopped agent, without a gateway.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The agent's data directory
    #[arg(long, value_name = "DIR", env = "WARREN_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Show this agent's Raft state and the planned changes without applying them
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Force recovery even when a majority is reachable, this agent is not a voter, or an earlier
    /// recovery excluded this agent
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(args: RecoverArgs, format: OutputFormat) -> anyhow::Result<()> {
    let data_dir = args.data_dir.clone();
    let agent = tokio::task::spawn_blocking(move || StoppedAgent::open(&data_dir)).await??;
    let reachable = agent.reachable_voters().await?;
    let mut view = RecoveryView::new(&agent, &reachable);
    let recovery = agent.recovery_plan();
    if recovery.alone {
        let message = format_args!(
            "Nothing to recover: this agent is already the only voter in its group (epoch {}).",
            recovery.epoch
        );
        return format.show_result(&view, message);
    }
    if args.dry_run {
        return format.show(&view);
    }
    if let Some(reason) = refusal_reason(&agent, reachable.len()).filter(|_| !args.force) {
        return Err(CliError::refused(reason).into());
    }
    for line in view.warning() {
        print_stderr(line);
    }
    if !args.yes && !confirm("Make this agent the only voter of the group? [y/N]", false)? {
        return Err(CliError::usage("canceled; use --yes to recover without confirmation").into());
    }
    tokio::task::spawn_blocking(move || agent.recover()).await??;
    view.recovered = true;
    format.show_result(
        &view,
        format_args!(
            "Recovery complete. This agent is now the only voter of the group (epoch {}). Start it. Once a \
             gateway is reachable, confirm the recovery with `warren groups recover GROUP --agent AGENT`, and the \
             other agents rejoin by themselves.",
            view.next_epoch
        ),
    )
}

/// Returns why recovery should be refused without `--force`, if there is a reason.
fn refusal_reason(agent: &StoppedAgent, reachable: usize) -> Option<String> {
    let recovery = agent.recovery_plan();
    if let Some(epoch) = recovery.superseded_by {
        return Some(format!(
            "the group was already recovered without this agent (epoch {epoch}); start this agent, and it rejoins by itself"
        ));
    }
    if !recovery.voter {
        return Some(
            "this agent is not a voter, so its data may be out of date; recover from a voter if one is available"
                .to_owned(),
        );
    }
    (reachable + 1 >= recovery.majority()).then(|| {
        format!(
            "recovery is not needed: {} voters (including this agent) are reachable, which meets the quorum of {}; start this agent again",
            reachable + 1,
            recovery.majority()
        )
    })
}
