//! `warren groups recover`: restores a group's quorum from the gateway, while its agents keep
//! running.

use clap::Args;
use warren_api::v1;
use warren_client::{ConnectionArgs, with_deadline};
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, confirm, print_stderr},
    views::explain_recovery,
};

#[derive(Debug, Args)]
pub(crate) struct RecoverGroupArgs {
    /// Group name or ID
    group: String,
    /// Agent that continues as the only voter (name or ID) [default: the connected agent with the
    /// newest Raft log]
    #[arg(long, value_name = "AGENT")]
    agent: Option<String>,
    /// Show the plan without carrying it out
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    api: &ConnectionArgs,
    args: RecoverGroupArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let RecoverGroupArgs {
        group,
        agent,
        dry_run,
        yes,
    } = args;

    let request = v1::RecoverGroupRequest {
        group: group.clone(),
        agent: agent.unwrap_or_default(),
        dry_run: true,
    };
    let mut groups = api.connect().await?.groups();
    let plan = with_deadline(groups.recover(request.clone())).await?;
    if dry_run {
        return format.show(&plan);
    }

    for line in explain_recovery(&plan) {
        print_stderr(line);
    }
    if !yes && !confirm("Recover the group? [y/N]", false)? {
        return Err(CliError::usage("canceled; use --yes to recover without confirmation").into());
    }

    // Name the survivor, so that the gateway carries out the plan that was confirmed.
    let request = v1::RecoverGroupRequest {
        agent: plan.survivor,
        dry_run: false,
        ..request
    };
    let result = with_deadline(groups.recover(request)).await?;

    format.show_result(
        &result,
        format_args!(
            "Recovered group {group}. Config changes are accepted again. Revoke each agent that is gone for good \
             with `warren agents revoke AGENT`."
        ),
    )
}
