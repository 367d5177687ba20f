//! Calls a method through gRPC, through REST, or the way the console does.

use std::sync::LazyLock;

use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;

use super::{
    events::Events,
    rest::ask,
    world::{Answer, World},
};
use crate::rest::operations::{self, Call};

static CALLS: LazyLock<Vec<Call>> = LazyLock::new(operations::all);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Grpc,
    Rest,
    /// Reads through an event stream and writes through REST.
    Console,
}

impl By {
    pub(super) async fn call(self, world: &World, token: &str, method: &str, message: Vec<u8>) -> Answer {
        if self == Self::Grpc {
            return world.call(token, method, message).await;
        }
        let call = CALLS.iter().find(|call| call.name == method).unwrap();
        let (path, body) = as_rest(call, &message);
        let said = if self == Self::Console && call.verb.is_safe() {
            Events::open(world, token, &[path.trim_start_matches("/v1/")]).await.next().await["body"].take()
        } else {
            ask(world, token, &format!("{} {path}", call.verb), body).await.2
        };
        let reason = said["reason"].as_str().filter(|_| said["maybe_applied"].is_boolean());
        Answer { reason: reason.unwrap_or_default().to_owned(), told: said.to_string() }
    }
}

/// Converts a request message to a REST path with its query, and a body.
fn as_rest(call: &Call, message: &[u8]) -> (String, Value) {
    let message = DynamicMessage::decode(call.input.clone(), message).unwrap();
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
    let mut fields = message.serialize_with_options(serde_json::value::Serializer, &options).unwrap();
    // In REST, an unspecified enum and an empty list are omitted.
    let is_unspecified = |value: &Value| value.as_str().is_some_and(|text| text.ends_with("_UNSPECIFIED"));
    fields
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !is_unspecified(value) && !value.as_array().is_some_and(Vec::is_empty));
    let mut path = format!("{}?", call.path);
    for (name, value) in fields.as_object().unwrap() {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let text: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        if call.is_in_path(name) {
            path = path.replace(&format!("{{{name}}}"), &text);
        } else if !call.takes_body {
            path += &format!("{name}={text}&");
        }
    }
    (path, if call.takes_body { fields } else { Value::Null })
}
