//! The rules for values that setup files and API requests share.

use std::time::Duration;

use warren_alerting::lifecycle::EVENT_TYPES;
use warren_gateway_config::config::notify::WebhookUrl;
use warren_problem::Problem;
use warren_store::clock::format_timestamp;

mod access_choice;

pub use access_choice::{ACCESS_ADVICE, Exposure, check_access_choice};

/// Why an object cannot have a name that is also a valid ID of its kind. Requests accept either, so
/// such a name would refer to another object.
pub const NAME_IS_ID: &str = "must not have the form of an ID";
/// Maximum number of entries in a caller's `allow`.
pub const MAX_GRANTS: usize = 100;
pub const MAX_WEBHOOK_DESCRIPTION_BYTES: usize = 256;
/// Stands for all current and future event types.
pub const ALL_TYPES: &str = "*";

/// Caps the expiration time `expires_s` at `max` after `now_s`. An expiration time of `None` means
/// never, and a `max` of `None` means no cap.
pub fn cap_expiry(expires_s: Option<u64>, max: Option<Duration>, now_s: u64) -> Option<u64> {
    expires_s
        .into_iter()
        .chain(max.map(|max| now_s + max.as_secs()))
        .min()
}

/// Describes a token's expiration time for the audit log.
pub fn describe_expiry(expires_s: Option<u64>) -> String {
    expires_s.map_or_else(
        || "never expires".to_owned(),
        |at_s| format!("expires {}", format_timestamp(at_s)),
    )
}

pub fn check_event_type(field: &str, text: &str) -> Result<(), Problem> {
    if EVENT_TYPES.contains(&text) {
        return Ok(());
    }
    Err(Problem::invalid_field(
        field,
        format!(
            "unknown event type; expected one of: {}",
            EVENT_TYPES.join(", ")
        ),
    ))
}

/// Returns an empty list for all types.
pub fn parse_event_types(mut types: Vec<String>) -> Result<Vec<String>, Problem> {
    for (index, text) in types
        .iter()
        .enumerate()
        .filter(|(_, text)| *text != ALL_TYPES)
    {
        check_event_type(&format!("event_types[{index}]"), text)?;
    }
    if types.iter().any(|text| text == ALL_TYPES) {
        return Ok(Vec::new());
    }
    types.sort();
    types.dedup();
    Ok(types)
}

pub fn parse_description(text: String) -> Result<String, Problem> {
    if text.len() > MAX_WEBHOOK_DESCRIPTION_BYTES || text.contains(char::is_control) {
        let message = format!(
            "must be at most {MAX_WEBHOOK_DESCRIPTION_BYTES} bytes, without control characters"
        );
        return Err(Problem::invalid_field("description", message));
    }
    Ok(text)
}

/// Returns a URL without its path and query, which may be secret.
pub fn origin(url: &str) -> String {
    url.parse::<WebhookUrl>()
        .map(|url| url.origin())
        .unwrap_or_default()
}
