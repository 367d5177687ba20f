//! Examples for the OpenAPI document.
//!
//! `examples.json` has one example per message, keyed by its name. The string `"$Name"` stands for
//! the example of the message `Name`. If a message is also a response, its example as a request is
//! keyed by the method. Examples of path parameters are under the key `parameters`.

use std::sync::LazyLock;

use serde_json::Value;

use super::operations::RestOperation;

static EXAMPLES: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("examples.json")).unwrap_or_default());

/// Returns the example of a message, or `Null` if there is none.
pub(super) fn for_message(message: &str) -> Value {
    let mut example = EXAMPLES[message].clone();
    expand_references(&mut example);
    example
}

/// Returns the example of an operation's request body, or `Null` if there is none.
pub(super) fn for_request(operation: &RestOperation) -> Value {
    match for_message(&operation.name) {
        Value::Null => for_message(operation.input.name()),
        example => example,
    }
}

/// Returns the example of a path parameter, or `Null` if there is none.
pub(super) fn for_parameter(service: &str, name: &str) -> Value {
    let all = &EXAMPLES["parameters"];
    all.get(format!("{service}.{name}"))
        .unwrap_or(&all[name])
        .clone()
}

fn expand_references(value: &mut Value) {
    match value {
        Value::String(text) => {
            if let Some(message) = text.strip_prefix('$') {
                *value = for_message(message);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(expand_references),
        Value::Object(fields) => fields.values_mut().for_each(expand_references),
        _ => {}
    }
}
