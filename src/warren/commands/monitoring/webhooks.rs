//! `warren webhooks`: manages the endpoints that receive lifecycle events, and their deliveries.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use warren_api::{time, v1};
use warren_client::with_deadline;
use warren_terminal::{
    output::{OutputFormat, PaginationArgs, print, print_stderr},
    value_parsers::parse_lifetime,
};

use super::events::EventPageArgs;
use crate::commands::ApiCommand;

#[derive(Debug, Subcommand)]
pub(crate) enum WebhooksCommand {
    /// Create a webhook and print its signing secret (shown only once)
    Create {
        /// The https URL to send events to
        url: String,
        /// Send only this customer's events (name or ID) [default: all events that your account can
        /// see]
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
        /// Send only events of this type, such as warren.agent.connected; can be repeated [default:
        /// all types]
        #[arg(long = "event", value_name = "TYPE")]
        event_types: Vec<String>,
        /// What the webhook is for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
    },
    /// List webhooks and the number of their pending deliveries
    List {
        /// Show only the webhooks of this customer (name or ID)
        #[arg(long, value_name = "CUSTOMER")]
        customer: Option<String>,
    },
    /// Change, pause or resume a webhook
    Update {
        /// Webhook ID
        webhook: String,
        /// The new URL
        #[arg(long, value_name = "URL")]
        url: Option<String>,
        /// Send only events of this type, or '*' for all types; can be repeated
        #[arg(long = "event", value_name = "TYPE")]
        event_types: Vec<String>,
        /// The new description
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Queue events without sending them
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Send the queued events and all new ones
        #[arg(long)]
        resume: bool,
    },
    /// Issue a new signing secret (shown only once)
    Rotate {
        /// Webhook ID
        webhook: String,
        /// How long requests are also signed with the previous secret, up to 30d [default: 24h]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        overlap: Option<Duration>,
        /// Stop signing with the previous secret immediately
        #[arg(long, conflicts_with = "overlap")]
        no_overlap: bool,
    },
    /// Send a test event to a webhook
    Test {
        /// Webhook ID
        webhook: String,
    },
    /// List a webhook's deliveries, newest first
    Deliveries {
        /// Webhook ID
        webhook: String,
        /// Show only deliveries in this state
        #[arg(long, value_enum)]
        state: Option<DeliveryStateArg>,
        #[command(flatten)]
        page: EventPageArgs,
    },
    /// Send an event to a webhook again
    Retry {
        /// Webhook ID
        webhook: String,
        /// Event ID
        event: String,
    },
    /// Delete a webhook and its deliveries
    Delete {
        /// Webhook ID
        webhook: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum DeliveryStateArg {
    Pending,
    Delivered,
    Failed,
}

pub(crate) async fn run(
    command: ApiCommand<WebhooksCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut webhooks = command.api.connect().await?.webhooks();

    match command.subcommand {
        WebhooksCommand::Create {
            url,
            customer,
            event_types,
            description,
        } => {
            let request = v1::CreateWebhookRequest {
                url,
                customer: customer.unwrap_or_default(),
                event_types,
                description: description.unwrap_or_default(),
            };
            print_secret(with_deadline(webhooks.create(request)).await?, format)
        }
        WebhooksCommand::List { customer } => {
            let request = v1::ListWebhooksRequest {
                customer: customer.unwrap_or_default(),
                ..Default::default()
            };
            let response = with_deadline(webhooks.list(request)).await?;
            format.show(&response)
        }
        WebhooksCommand::Update {
            webhook,
            url,
            event_types,
            description,
            pause,
            resume,
        } => {
            let message = format!("Updated webhook {webhook}.");
            let paused = if pause || resume { Some(pause) } else { None };
            let request = v1::UpdateWebhookRequest {
                webhook,
                url,
                event_types,
                description,
                paused,
            };
            format.show_result(&with_deadline(webhooks.update(request)).await?, message)
        }
        WebhooksCommand::Rotate {
            webhook,
            overlap,
            no_overlap,
        } => {
            let overlap = match overlap {
                None if no_overlap => Some(Duration::ZERO),
                overlap => overlap,
            };
            let request = v1::RotateWebhookRequest {
                webhook,
                overlap: overlap.map(time::duration),
            };
            print_secret(with_deadline(webhooks.rotate(request)).await?, format)
        }
        WebhooksCommand::Test { webhook } => {
            let message = format!("Test event delivered to {webhook}.");
            let request = v1::TestWebhookRequest { webhook };
            format.show_result(&with_deadline(webhooks.test(request)).await?, message)
        }
        WebhooksCommand::Deliveries {
            webhook,
            state,
            page,
        } => {
            let request = v1::ListDeliveriesRequest {
                webhook,
                state: state_to_proto(state).into(),
                page_size: page.limit,
                page_token: page.page_token,
            };
            let response = with_deadline(webhooks.list_deliveries(request)).await?;
            PaginationArgs::print_next_page_hint(&response.next_page_token);
            format.show(&response)
        }
        WebhooksCommand::Retry { webhook, event } => {
            let message = format!("Queued {event} for delivery to {webhook}.");
            let request = v1::RetryDeliveryRequest { webhook, event };
            format.show_result(
                &with_deadline(webhooks.retry_delivery(request)).await?,
                message,
            )
        }
        WebhooksCommand::Delete { webhook } => {
            let message = format!("Deleted webhook {webhook}.");
            let request = v1::DeleteWebhookRequest { webhook };
            format.show_result(&with_deadline(webhooks.delete(request)).await?, message)
        }
    }
}

fn state_to_proto(state: Option<DeliveryStateArg>) -> v1::DeliveryState {
    match state {
        None => v1::DeliveryState::Unspecified,
        Some(DeliveryStateArg::Pending) => v1::DeliveryState::Pending,
        Some(DeliveryStateArg::Delivered) => v1::DeliveryState::Delivered,
        Some(DeliveryStateArg::Failed) => v1::DeliveryState::Failed,
    }
}

/// In table format only the secret goes to stdout, so that it can be redirected to a file.
fn print_secret(new: v1::WebhookSecret, format: OutputFormat) -> anyhow::Result<()> {
    if !format.is_table() {
        return format.show_result(&new, "");
    }
    print_stderr(format_args!(
        "Created a signing secret for webhook {}. It will not be shown again.",
        new.webhook.unwrap_or_default().id
    ));
    print(&new.secret)
}
