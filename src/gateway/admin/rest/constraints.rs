//! Constraints on request fields that protobuf types cannot express, for the OpenAPI document.

use serde_json::{Value, json};
use warren_apply::rules;
use warren_core::{
    config::MAX_TARGETS,
    group::state::{MAX_TIER, MAX_WEIGHT},
    metadata::{LABEL_KEY_PATTERN, MAX_DISPLAY_NAME_CHARS, MAX_LABELS, MAX_VALUE_CHARS},
    status::MAX_EXPECTED_AGENTS,
};
use warren_store::repository::daily_usage::RETENTION_DAYS;

use crate::{api::group_summary::MAX_GROUP_IDS, grpc::resources, validate::MAX_FILTER_CHARS};

/// The regular expression for names that `warren_core::id::Name` accepts.
const NAME_PATTERN: &str = "^[a-z0-9][a-z0-9._-]{0,62}$";
const OPTIONAL_NAME_PATTERN: &str = "^([a-z0-9][a-z0-9._-]{0,62})?$";
/// The regular expression for any character but a control character.
const TEXT_CHARACTER: &str = r"[^\u0000-\u001f\u007f-\u009f\u2028-\u202e\u2066-\u2069]";
/// The regular expression for a config revision written as an entity tag, with or without quotes.
pub(super) const REVISION_PATTERN: &str = "^(\"[0-9]{1,18}\"|[0-9]{1,18})$";

/// Returns the JSON Schema keywords for a field of an operation, such as `{"maximum": 9}`. A string
/// with its own syntax gets a `format`.
pub(super) fn for_field(method: &str, field: &str) -> Value {
    let (service, _) = method.split_once('/').unwrap_or_default();
    match (service, field) {
        ("Resources" | "Secrets", "name") => json!({ "pattern": NAME_PATTERN }),
        ("Leases", "name") => json!({ "pattern": OPTIONAL_NAME_PATTERN }),
        (_, "name") if method.ends_with("/Create") => json!({ "pattern": NAME_PATTERN }),
        (_, "labels") if method.ends_with("/List") => json!({
            "maxItems": MAX_LABELS,
            "items": { "type": "string", "pattern": LABEL_KEY_PATTERN.replace('$', &format!("(={TEXT_CHARACTER}{{0,{MAX_VALUE_CHARS}}})?$")) },
        }),
        (_, "labels" | "agent_labels") => json!({
            "propertyNames": { "pattern": LABEL_KEY_PATTERN },
            "additionalProperties": text_schema(MAX_VALUE_CHARS),
        }),
        (_, "external_id" | "agent_external_id") => text_schema(MAX_VALUE_CHARS),
        (_, "display_name" | "agent_display_name") => text_schema(MAX_DISPLAY_NAME_CHARS),
        ("Customers", "days") => json!({ "maximum": RETENTION_DAYS }),
        ("Groups", "expected_agents") => json!({ "maximum": MAX_EXPECTED_AGENTS }),
        ("Resources", "target") => json!({ "format": "target" }),
        ("Resources", "description") => json!({ "maxLength": resources::MAX_DESCRIPTION_BYTES }),
        ("Resources", "fallback_targets") => json!({
            "maxItems": MAX_TARGETS - 1,
            "items": { "type": "string", "format": "target" },
        }),
        ("Resources", "resume_timeout") => json!({ "pattern": "^(default|[0-9]{1,4}[smh])$" }),
        ("Resources", "max_session_age") => json!({ "pattern": "^(none|[0-9]{1,7}[smhd])$" }),
        ("Resources", "listen") => json!({ "format": "listen" }),
        ("Resources" | "Callers" | "Leases", "allowed_networks") => {
            json!({ "items": { "type": "string", "format": "network" } })
        }
        ("Agents", "weight") => json!({ "minimum": 1, "maximum": MAX_WEIGHT }),
        ("Agents", "tier") => json!({ "maximum": MAX_TIER }),
        ("Callers", "allow") => json!({
            "minItems": 1,
            "maxItems": rules::MAX_GRANTS,
            "items": { "type": "string", "format": "right" },
        }),
        ("Webhooks", "url") => json!({ "format": "webhook-url" }),
        ("Webhooks", "description") => json!({ "maxLength": rules::MAX_WEBHOOK_DESCRIPTION_BYTES }),
        ("Webhooks", "event_types") => {
            json!({ "items": { "type": "string", "format": "event-type" } })
        }
        ("LifecycleEvents", "type") => json!({ "format": "event-type" }),
        ("LifecycleEvents", "after") => json!({ "pattern": "^(evt_[0-9a-f]{32})?$" }),
        ("Sessions", "resource") => json!({ "pattern": OPTIONAL_NAME_PATTERN }),
        ("Audit", "search" | "actor" | "action") | ("Agents", "version") => {
            text_schema(MAX_FILTER_CHARS)
        }
        (_, "search") if service != "Sessions" => text_schema(MAX_VALUE_CHARS),
        (_, "group_ids") => json!({
            "maxItems": MAX_GROUP_IDS,
            "items": { "type": "string", "format": "group-id" },
        }),
        ("Audit", "page_token") => json!({ "pattern": "^[0-9]{0,18}$" }),
        (_, "ttl" | "overlap" | "duration") => json!({ "format": "seconds" }),
        ("Sessions", "page_token") => json!({ "format": "cursor" }),
        (_, "page_token") => json!({ "format": "page-token" }),
        ("Config", "document") => json!({ "format": "config" }),
        ("Secrets", "sealed_value") => json!({ "format": "sealed" }),
        _ => json!({}),
    }
}

/// The schema of a string without control characters.
fn text_schema(max_chars: usize) -> Value {
    let pattern = format!("^{TEXT_CHARACTER}*$");
    json!({ "type": "string", "maxLength": max_chars, "pattern": pattern })
}
