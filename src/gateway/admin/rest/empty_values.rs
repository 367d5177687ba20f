//! Rejects the empty JSON values that would widen a request, because gRPC takes them for absent.

use serde_json::{Map, Value};
use warren_problem::Problem;

use super::operations::RestOperation;

/// Protobuf cannot tell an empty list from an absent one, so "no network" would leave the port open.
pub(crate) fn find_empty_networks_error(
    operation: &RestOperation,
    fields: &Map<String, Value>,
) -> Option<Problem> {
    let networks = fields.get("allowed_networks")?.as_array()?;
    if !networks.is_empty() || fields.contains_key("callers") {
        return None;
    }
    let message = if operation.input.get_field_by_name("callers").is_some() {
        "must not be empty unless `callers` is set; list at least one network or omit the field"
    } else {
        "must not be empty; list at least one network or omit the field"
    };
    Some(Problem::invalid_field("allowed_networks", message))
}

/// Protobuf cannot tell an empty string from an absent one, which selects everything. A client's
/// unset variable would otherwise create a global user, or list every customer's objects.
pub(crate) fn reject_empty_selectors(
    operation: &RestOperation,
    fields: &Map<String, Value>,
) -> Result<(), Problem> {
    // In a body, `external_id` is a value to store.
    let filter = (!operation.takes_body).then_some("external_id");
    let mut selectors = ["customer", "group", "agent", "resource", "caller"]
        .into_iter()
        .chain(filter);
    match selectors.find(|name| fields.get(*name).and_then(Value::as_str) == Some("")) {
        Some(name) if operation.required_fields.contains(&name) => {
            Err(Problem::invalid_field(name, "required"))
        }
        Some(name) if operation.input.get_field_by_name(name).is_some() => Err(
            Problem::invalid_field(name, "must not be empty; omit the field instead"),
        ),
        _ => Ok(()),
    }
}
