//! `warren notifications`: lists and tests alert receivers.

use clap::Subcommand;
use warren_api::v1;

use super::Noun;
use crate::{
    client::answer,
    output::{Format, List},
    views::{Receiver, Tested},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List alert receivers and their delivery status
    List,
    /// Send a test notification to a receiver
    Test {
        /// Receiver name, as set under `notify` in the gateway's config file
        receiver: String,
    },
}

pub(crate) async fn run(noun: Noun<Verb>, format: Format) -> anyhow::Result<()> {
    let mut notifications = noun.api.connect().await?.notifications();
    match noun.verb {
        Verb::List => {
            let found = answer(notifications.list(v1::ListReceiversRequest {})).await?;
            format.show(&found.receivers.into_iter().map(Receiver::from).collect::<List<_>>())
        }
        Verb::Test { receiver } => {
            let asked = v1::TestReceiverRequest { receiver: receiver.clone() };
            let refused = answer(notifications.test(asked)).await?.warning;
            let told = match refused.as_str() {
                "" => format!("Test notification delivered to {receiver}."),
                _ => format!("Test notification to {receiver} was only partly delivered: {refused}"),
            };
            format.done(&Tested { tested: &receiver, warning: &refused }, format_args!("{told}"))
        }
    }
}
