//! `warren gateways`: shows the gateways that share a store.

use clap::Subcommand;
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::output::OutputFormat;

use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum GatewaysCommand {
    /// List gateways and their problems
    List,
}

pub(crate) async fn run(
    command: ApiCommand<GatewaysCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let GatewaysCommand::List = command.subcommand;
    let mut gateways = command.api.connect().await?.gateways();
    format.show(&with_deadline(gateways.list(v1::ListGatewaysRequest {})).await?)
}
