//! `warren notifications`: lists and tests alert receivers.

use clap::Subcommand;
use warren_api::v1;
use warren_client::with_deadline;
use warren_terminal::output::OutputFormat;

use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum NotificationsCommand {
    /// List alert receivers and their delivery status
    List,
    /// Send a test notification to a receiver
    Test {
        /// Receiver name, as set under `notify` in the gateway's config file
        receiver: String,
    },
}

pub(crate) async fn run(
    command: ApiCommand<NotificationsCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut notifications = command.api.connect().await?.notifications();

    match command.subcommand {
        NotificationsCommand::List => {
            let response = with_deadline(notifications.list(v1::ListReceiversRequest {})).await?;
            format.show(&response)
        }
        NotificationsCommand::Test { receiver } => {
            let request = v1::TestReceiverRequest {
                receiver: receiver.clone(),
            };
            let response = with_deadline(notifications.test(request)).await?;

            let message = match response.warning.as_str() {
                "" => format!("Test notification delivered to {receiver}."),
                warning => {
                    format!("Test notification to {receiver} was only partly delivered: {warning}")
                }
            };
            format.show_result(&response, message)
        }
    }
}
