//! `warren recover`: makes a stopped agent the only member of a group that has lost quorum.

use std::path::PathBuf;

use clap::Args;
use warren_agent::{Remains, config::DATA_DIR_DEFAULT};

use crate::{
    exit::{Exit, Failure},
    output::{Format, confirmed, talk},
    views::Recovered,
};

/// Operates on the data directory of a stopped agent, without a gateway.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// The agent's data directory
    #[arg(long, value_name = "DIR", env = "WARREN_DATA_DIR", default_value = DATA_DIR_DEFAULT)]
    data_dir: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Show this agent's Raft state and the planned changes without applying them
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Force recovery even when a majority is reachable, this agent is not a voter, or an earlier recovery excluded this agent
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(args: RecoverArgs, format: Format) -> anyhow::Result<()> {
    let data_dir = args.data_dir.clone();
    let remains = tokio::task::spawn_blocking(move || Remains::open(&data_dir)).await??;
    let answering = remains.answering().await?;
    let mut view = Recovered::new(&remains, &answering);
    let recovery = remains.recovery();
    if recovery.alone {
        let told = format_args!(
            "Nothing to recover: this agent is already the only voter in its group (epoch {}).",
            recovery.epoch
        );
        return format.done(&view, told);
    }
    if args.dry_run {
        return format.show(&view);
    }
    if let Some(reason) = against(&remains, answering.len()).filter(|_| !args.force) {
        return Err(Failure::new(Exit::Refused, reason).into());
    }
    for line in view.warning() {
        talk(line);
    }
    if !args.yes && !confirmed("Make this agent the only member of the group? [y/N]", false)? {
        return Err(Failure::usage("canceled; use --yes to recover without confirmation").into());
    }
    tokio::task::spawn_blocking(move || remains.recover()).await??;
    view.recovered = true;
    format.done(
        &view,
        format_args!(
            "Recovery complete. This agent is now the only member of the group (epoch {}). Start it, then revoke each lost \
             agent with `warren agents revoke AGENT`. Until you do, the gateway still counts those agents as voters.",
            view.next_epoch
        ),
    )
}

/// Returns why recovery should be refused without `--force`, if there is a reason.
fn against(remains: &Remains, answering: usize) -> Option<String> {
    let recovery = remains.recovery();
    if let Some(epoch) = recovery.superseded {
        return Some(format!(
            "the group was already recovered without this agent (epoch {epoch}); move its data directory aside and enroll it again"
        ));
    }
    if !recovery.voter {
        return Some(
            "this agent is not a voter, so its data may be out of date; recover from a voter if one is available"
                .to_owned(),
        );
    }
    (answering + 1 >= recovery.majority()).then(|| {
        format!(
            "recovery is not needed: {} voters (including this agent) are reachable, which meets the quorum of {}; start this agent again",
            answering + 1,
            recovery.majority()
        )
    })
}
