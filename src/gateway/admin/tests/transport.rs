//! Calls a method through gRPC or through REST.

use std::sync::LazyLock;

use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;

use super::{
    gateway::{RawResponse, TestGateway},
    rest::send_rest,
};
use crate::rest::operations::{self, RestOperation};

static OPERATIONS: LazyLock<Vec<RestOperation>> = LazyLock::new(operations::list_all);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Grpc,
    Rest,
}

impl Transport {
    pub(super) async fn call(
        self,
        gateway: &TestGateway,
        token: &str,
        method: &str,
        message: Vec<u8>,
    ) -> RawResponse {
        if self == Self::Grpc {
            return gateway.call_grpc(token, method, message).await;
        }
        let operation = OPERATIONS
            .iter()
            .find(|operation| operation.name == method)
            .unwrap();
        let (path, body) = to_rest_request(operation, &message);
        let request = format!("{} {path}", operation.http_method);
        let (.., json) = send_rest(gateway, token, &request, body).await;

        let reason = if json["maybe_applied"].is_boolean() {
            json["reason"].as_str()
        } else {
            None
        };
        RawResponse {
            reason: reason.unwrap_or_default().to_owned(),
            text: json.to_string(),
        }
    }
}

/// Converts a request message to a REST path with its query, and a body.
fn to_rest_request(operation: &RestOperation, message: &[u8]) -> (String, Value) {
    let message = DynamicMessage::decode(operation.input.clone(), message).unwrap();
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(false);
    let mut fields = message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap();
    // In REST, an unspecified enum, an empty list and an empty string are omitted.
    let is_unspecified = |value: &Value| {
        value
            .as_str()
            .is_some_and(|text| text.ends_with("_UNSPECIFIED"))
    };
    fields
        .as_object_mut()
        .unwrap()
        .retain(|_, value| !is_unspecified(value) && !value.as_array().is_some_and(Vec::is_empty));
    fields.as_object_mut().unwrap().retain(|name, value| {
        let field = operations::request_fields(&operation.input).find(|field| field.name() == name);
        field.is_some_and(|field| {
            value != "" || field.supports_presence() || operation.is_path_param(name)
        })
    });
    let mut path = format!("{}?", operation.path);
    for (name, value) in fields.as_object().unwrap() {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        let text: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        if operation.is_path_param(name) {
            path = path.replace(&format!("{{{name}}}"), &text);
        } else if !operation.takes_body {
            path += &format!("{name}={text}&");
        }
    }
    (
        path,
        if operation.takes_body {
            fields
        } else {
            Value::Null
        },
    )
}
