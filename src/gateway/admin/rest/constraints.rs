//! What the fields of requests may be, where their types in the protocol do not say it. Clients read it in the OpenAPI document.

use serde_json::{Value, json};
use warren_core::state::{TIER_MAX, WEIGHT_MAX};

use crate::grpc::{callers, resources};

/// As `warren_core::id::Name` takes them.
const NAME: &str = "^[a-z0-9][a-z0-9._-]{0,62}$";
const NAME_OR_NONE: &str = "^([a-z0-9][a-z0-9._-]{0,62})?$";
/// Digits of a revision between the quotation marks of an entity tag, or without them.
pub(super) const REVISION: &str = "^(\"[0-9]{1,18}\"|[0-9]{1,18})$";

/// JSON Schema's words for a field of a call, such as `{"maximum": 9}`. A text with a grammar of its own has a `format` that
/// tells which one.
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
