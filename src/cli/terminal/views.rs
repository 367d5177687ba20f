//! Renders the API's responses as tables and text. Their JSON form is that of the REST API; see
//! [`warren_api::json`].

use std::collections::{BTreeMap, HashMap};

use warren_api::v1;

use crate::output::{TextPage, View};

mod access;
mod agent;
mod condition;
mod config;
mod gateway;
mod group;
mod group_recovery;
mod member;
mod monitoring;
mod resource;
mod secret;
mod session;
#[cfg(test)]
mod tests;
mod updates;

pub use access::{describe_max_uses, describe_port, describe_user};
pub use condition::{AdviceSubject, describe_condition, is_agent_online};
pub use config::{ConfigDiffView, ConfigDocumentView};
pub use group::{describe_state, qualified_group_name};
pub use group_recovery::explain_recovery;
pub use resource::no_auth_warning;

/// Renders each response as a table of the items in one of its fields.
macro_rules! lists {
    ($($response:ident.$items:ident,)+) => {
        $(impl View for v1::$response {
            fn render(&self, page: &mut TextPage) {
                page.rows(&self.$items);
            }
        })+
    };
}

lists! {
    ConfigHistory.entries,
    ListAgentsResponse.agents,
    ListAuditResponse.entries,
    ListCallersResponse.callers,
    ListCustomersResponse.customers,
    ListDeliveriesResponse.deliveries,
    ListGatewaysResponse.gateways,
    ListGroupsResponse.groups,
    ListLifecycleEventsResponse.events,
    ListLocksResponse.locks,
    ListReceiversResponse.receivers,
    ListResourcesResponse.resources,
    ListSecretsResponse.secrets,
    ListSessionsResponse.sessions,
    ListTokensResponse.tokens,
    ListUsersResponse.users,
    ListWebhooksResponse.webhooks,
    TestResourceResponse.results,
}

/// Returns `text`, or `default` if it is empty.
fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

/// Formats labels as `KEY=VALUE,...`, sorted by key.
fn format_labels(labels: &HashMap<String, String>) -> String {
    let sorted = BTreeMap::from_iter(labels);
    let pairs: Vec<_> = sorted
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    pairs.join(",")
}

fn render_metadata(
    page: &mut TextPage,
    display_name: &str,
    external_id: &str,
    labels: &HashMap<String, String>,
) {
    page.field("display name", display_name);
    page.field("external ID", external_id);
    page.field("labels", format_labels(labels));
}
