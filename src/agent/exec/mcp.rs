//! Exposes commands as tools through the Model Context Protocol (Streamable HTTP transport,
//! JSON-RPC 2.0).
//!
//! Each call is one request. The server keeps no state, so any agent can respond. Clients start
//! with `initialize`, or with `server/discover` from protocol version 2026-07-28.
//!
//! From that version on, a client cancels a call by closing its request. Before it, the client
//! sends a notification with the request's ID. Those IDs are unique only within one client, so
//! `initialize` gives each client a random session ID, which has no other use.

use std::collections::BTreeMap;

use serde_json::{Value, json, value::RawValue};
use warren_core::id::Name;

use crate::command_spec::CommandSpec;

/// The latest MCP version in which a client opens a session with an `initialize` request.
const LATEST_SESSION_VERSION: &str = "2025-11-25";
const SESSION_VERSIONS: [&str; 4] = [
    "2024-11-05",
    "2025-03-26",
    "2025-06-18",
    LATEST_SESSION_VERSION,
];
const STATELESS_VERSION: &str = "2026-07-28";
/// How long a client may cache the tool list, in milliseconds.
const TOOL_LIST_TTL_MS: u32 = 60_000;

// Error codes (JSON-RPC 2.0, section 5.1).
const INVALID_REQUEST: i32 = -32600;
const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;

/// What the server must do for an MCP message.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum McpAction {
    /// Send this response.
    Respond(Value),
    /// Send this response, with a new session ID.
    StartSession(Value),
    /// Cancel the session's request with this ID.
    Cancel(Value),
    /// The message is a notification, which has no response.
    Acknowledge,
    /// Run the command, then respond with [`ToolCall::response`].
    CallTool(ToolCall),
}

/// A `tools/call` request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ToolCall {
    pub(crate) id: Value,
    /// The name of a command in the set.
    pub(crate) name: Name,
    /// Set if the client wants progress notifications.
    pub(crate) progress_token: Option<Value>,
}

/// Handles one JSON-RPC message.
pub(crate) fn handle_message(message: &Value, commands: &BTreeMap<Name, CommandSpec>) -> McpAction {
    let id = message.get("id").cloned().unwrap_or(Value::Null);
    let Some(method) = message.get("method").and_then(Value::as_str) else {
        return McpAction::Respond(error_response(
            &id,
            INVALID_REQUEST,
            "expected a single JSON-RPC request",
        ));
    };

    let parameters = &message["params"];
    if id.is_null() {
        return match method {
            "notifications/cancelled" => McpAction::Cancel(parameters["requestId"].clone()),
            _ => McpAction::Acknowledge,
        };
    }

    let info = json!({ "name": "warren", "title": "Warren", "version": env!("CARGO_PKG_VERSION") });
    let result = match method {
        "initialize" => {
            let requested = parameters["protocolVersion"].as_str();
            let version = requested.filter(|version| SESSION_VERSIONS.contains(version));
            let result = json!({
                "protocolVersion": version.unwrap_or(LATEST_SESSION_VERSION),
                "capabilities": { "tools": {} },
                "serverInfo": info,
            });
            return McpAction::StartSession(result_response(&id, &result));
        }
        "server/discover" => json!({
            "supportedVersions": [STATELESS_VERSION],
            "capabilities": { "tools": {} },
            "_meta": { "io.modelcontextprotocol/serverInfo": info },
            "resultType": "complete", "ttlMs": TOOL_LIST_TTL_MS, "cacheScope": "private",
        }),
        "ping" => json!({}),
        "tools/list" => {
            let tools: Vec<_> = commands
                .iter()
                .map(|(name, command)| describe_tool(name, command))
                .collect();
            json!({ "tools": tools, "resultType": "complete", "ttlMs": TOOL_LIST_TTL_MS, "cacheScope": "private" })
        }
        "tools/call" => {
            let name = parameters["name"].as_str().unwrap_or_default();
            let progress_token = parameters["_meta"].get("progressToken").cloned();
            return match name.parse() {
                Ok(name) if commands.contains_key(&name) => McpAction::CallTool(ToolCall {
                    id,
                    name,
                    progress_token,
                }),
                _ => McpAction::Respond(error_response(
                    &id,
                    INVALID_PARAMS,
                    &format!("unknown tool `{name}`"),
                )),
            };
        }
        other => {
            return McpAction::Respond(error_response(
                &id,
                METHOD_NOT_FOUND,
                &format!("method `{other}` not found"),
            ));
        }
    };

    McpAction::Respond(result_response(&id, &result))
}

/// Returns the `arguments` of the `tools/call` request `json`, as they were written.
pub(crate) fn tool_arguments(json: &str) -> &str {
    fn field<'a>(json: &'a str, name: &str) -> Option<&'a str> {
        serde_json::from_str::<BTreeMap<String, &RawValue>>(json)
            .ok()?
            .remove(name)
            .map(RawValue::get)
    }
    field(json, "params")
        .and_then(|parameters| field(parameters, "arguments"))
        .unwrap_or("null")
}

impl ToolCall {
    /// Builds the response. A command failure is a tool result rather than a protocol error, so
    /// that the model can read it.
    pub(crate) fn response(&self, text: &str, is_error: bool) -> Value {
        let content = json!([{ "type": "text", "text": text }]);
        let result = json!({ "content": content, "isError": is_error, "resultType": "complete" });
        result_response(&self.id, &result)
    }
}

/// Builds a progress notification. A command's total is unknown, so it counts seconds.
pub(crate) fn progress_notification(token: &Value, elapsed_s: u64) -> Value {
    let parameters = json!({ "progressToken": token, "progress": elapsed_s });
    json!({ "jsonrpc": "2.0", "method": "notifications/progress", "params": parameters })
}

fn describe_tool(name: &Name, command: &CommandSpec) -> Value {
    json!({ "name": name, "description": command.description, "inputSchema": command.parameter_schema() })
}

fn result_response(id: &Value, result: &Value) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "result": result })
}

/// Builds a JSON-RPC error response.
pub(crate) fn error_response(id: &Value, code: i32, message: &str) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "error": { "code": code, "message": message } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(method: &str, parameters: Value) -> McpAction {
        let command = CommandSpec::new(
            vec!["/bin/true".into()],
            "Does nothing".into(),
            BTreeMap::new(),
            false,
        )
        .unwrap();
        let commands = BTreeMap::from([("noop".parse().unwrap(), command)]);
        handle_message(
            &json!({ "jsonrpc": "2.0", "id": 7, "method": method, "params": parameters }),
            &commands,
        )
    }

    fn call_result(method: &str, parameters: Value) -> Value {
        let (McpAction::Respond(mut response) | McpAction::StartSession(mut response)) =
            send(method, parameters)
        else {
            panic!("{method} has no answer")
        };
        assert_eq!(response["id"], 7);
        response["result"].take()
    }

    #[test]
    fn initialize_negotiates_protocol_version() {
        for (requested, expected) in [
            ("2025-03-26", "2025-03-26"),
            (STATELESS_VERSION, LATEST_SESSION_VERSION),
            ("1", LATEST_SESSION_VERSION),
        ] {
            assert_eq!(
                call_result("initialize", json!({ "protocolVersion": requested }))["protocolVersion"],
                expected
            );
        }
        let discovered = call_result("server/discover", json!({}));
        assert_eq!(discovered["supportedVersions"], json!([STATELESS_VERSION]));
        assert_eq!(
            discovered["_meta"]["io.modelcontextprotocol/serverInfo"]["name"],
            "warren"
        );
        let tool = &call_result("tools/list", json!({}))["tools"][0];
        assert_eq!(
            (&tool["name"], &tool["description"]),
            (&"noop".into(), &"Does nothing".into())
        );
    }

    #[test]
    fn tool_call_response_uses_request_id() {
        let McpAction::CallTool(call) =
            send("tools/call", json!({ "name": "noop", "arguments": {} }))
        else {
            panic!()
        };
        let response = call.response("done", false);
        assert_eq!(
            (&response["id"], &response["result"]["content"][0]["text"]),
            (&7.into(), &"done".into())
        );
        for (method, parameters, code) in [
            ("tools/call", json!({ "name": "sh" }), -32602),
            ("resources/list", json!({}), -32601),
        ] {
            let McpAction::Respond(response) = send(method, parameters) else {
                panic!("{method}")
            };
            assert_eq!(response["error"]["code"], code);
        }
        let action = handle_message(
            &json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }),
            &BTreeMap::new(),
        );
        assert_eq!(action, McpAction::Acknowledge);
        assert!(matches!(
            handle_message(&json!([]), &BTreeMap::new()),
            McpAction::Respond(_)
        ));
    }
}
