//! Constraints on request fields that protobuf types cannot express, for the OpenAPI document.

use serde_json::{Value, json};
use warren_core::state::{TIER_MAX, WEIGHT_MAX};

use crate::grpc::{callers, resources};

/// The pattern that `warren_core::id::Name` accepts.
const NAME: &str = "^[a-z0-9][a-z0-9._-]{0,62}$";
const NAME_OR_NONE: &str = "^([a-z0-9][a-z0-9._-]{0,62})?$";
/// A revision as an entity tag, with or without quotes.
pub(super) const REVISION: &str = "^(\"[0-9]{1,18}\"|[0-9]{1,18})$";

/// Returns the JSON Schema keywords for a field of an operation, such as `{"maximum": 9}`. A string with its
/// own syntax gets a `format`.
pub(super) fn of(call: &str, field: &str) -> Value {
    let (service, _) = call.split_once('/').unwrap_or_default();
    match (service, field) {
        ("Resources" | "Secrets", "name") => json!({ "pattern": NAME }),
        (_, "name") if call.ends_with("/Create") => json!({ "pattern": NAME }),
        ("Resources", "target") => json!({ "format": "target" }),
        ("Resources", "description") => json!({ "maxLength": resources::DESCRIPTION_BYTES_MAX }),
        ("Resources", "listen") => json!({ "format": "listen" }),
        ("Resources", "allowed_networks") => json!({ "items": { "type": "string", "format": "network" } }),
        ("Agents", "weight") => json!({ "minimum": 1, "maximum": WEIGHT_MAX }),
        ("Agents", "tier") => json!({ "maximum": TIER_MAX }),
        ("Callers", "allow") => json!({
            "minItems": 1,
            "maxItems": callers::RIGHTS_MAX,
            "items": { "type": "string", "format": "right" },
        }),
        ("Sessions", "resource") => json!({ "pattern": NAME_OR_NONE }),
        ("Audit", "page_token") => json!({ "pattern": "^[0-9]{0,18}$" }),
        (_, "ttl" | "overlap" | "duration") => json!({ "format": "seconds" }),
        ("Sessions", "page_token") => json!({ "format": "cursor" }),
        (_, "page_token") => json!({ "format": "page-token" }),
        ("Config", "document") => json!({ "format": "config" }),
        ("Secrets", "sealed_value") => json!({ "format": "sealed" }),
        _ => json!({}),
    }
}
