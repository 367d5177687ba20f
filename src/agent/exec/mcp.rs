//! Exposes commands as tools through the Model Context Protocol (Streamable HTTP transport, JSON-RPC 2.0).
//!
//! Each call is one request with a JSON response. The server keeps no sessions, so any agent can respond.
//! Clients start with `initialize`, or with `server/discover` from protocol version 2026-07-28.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_core::id::Name;

use crate::command::Command;

/// The latest protocol version that starts with `initialize`.
const NEWEST_WITH_SESSIONS: &str = "2025-11-25";
const WITH_SESSIONS: [&str; 4] = ["2024-11-05", "2025-03-26", "2025-06-18", NEWEST_WITH_SESSIONS];
const STATELESS: &str = "2026-07-28";
/// How long a client may cache the tool list, in milliseconds.
const KEPT_MS: u32 = 60_000;

/// What the server must do for an MCP message.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reply {
    /// Send this response.
    Now(Value),
    /// The message is a notification, which has no response.
    Taken,
    /// Run the command, then respond with [`ToolCall::response`].
    Run(Call),
}

/// A `tools/call` request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Call {
    id: Value,
    pub(crate) name: String,
    pub(crate) arguments: Value,
}

/// Handles one JSON-RPC message.
pub(crate) fn read(message: &Value, commands: &BTreeMap<Name, Command>) -> Reply {
    let id = message.get("id").cloned().unwrap_or(Value::Null);
    let Some(method) = message.get("method").and_then(Value::as_str) else {
        return Reply::Now(error(&id, -32600, "expected a single JSON-RPC request"));
    };
    if id.is_null() {
        return Reply::Taken;
    }
    let parameters = &message["params"];
    let info = json!({ "name": "warren", "title": "Warren", "version": env!("CARGO_PKG_VERSION") });
    let result = match method {
        "initialize" => {
            let asked = parameters["protocolVersion"].as_str();
            let version = asked.filter(|version| WITH_SESSIONS.contains(version));
            json!({
                "protocolVersion": version.unwrap_or(NEWEST_WITH_SESSIONS),
                "capabilities": { "tools": {} },
                "serverInfo": info,
            })
        }
        "server/discover" => json!({
            "supportedVersions": [STATELESS],
            "capabilities": { "tools": {} },
            "serverInfo": info,
            "resultType": "complete", "ttlMs": KEPT_MS, "cacheScope": "private",
        }),
        "ping" => json!({}),
        "tools/list" => {
            let tools: Vec<_> = commands.iter().map(|(name, command)| tool(name, command)).collect();
            json!({ "tools": tools, "resultType": "complete", "ttlMs": KEPT_MS, "cacheScope": "private" })
        }
        "tools/call" => {
            let name = parameters["name"].as_str().unwrap_or_default().to_owned();
            return match name.parse::<Name>().is_ok_and(|name| commands.contains_key(&name)) {
                true => Reply::Run(Call { id, name, arguments: parameters["arguments"].clone() }),
                false => Reply::Now(error(&id, -32602, &format!("unknown tool `{name}`"))),
            };
        }
        other => return Reply::Now(error(&id, -32601, &format!("method `{other}` not found"))),
    };
    Reply::Now(json!({ "jsonrpc": "2.0", "id": id, "result": result }))
}

impl Call {
    /// Builds the response. A command failure is a tool result rather than a protocol error, so that the
    /// model can read it.
    pub(crate) fn answer(&self, text: &str, is_error: bool) -> Value {
        let content = json!([{ "type": "text", "text": text }]);
        let result = json!({ "content": content, "isError": is_error, "resultType": "complete" });
        json!({ "jsonrpc": "2.0", "id": self.id, "result": result })
    }
}

fn tool(name: &Name, command: &Command) -> Value {
    json!({ "name": name, "description": command.about, "inputSchema": command.schema() })
}

/// Builds a JSON-RPC error response.
pub(crate) fn error(id: &Value, code: i32, message: &str) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "error": { "code": code, "message": message } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(method: &str, parameters: Value) -> Reply {
        let command =
            Command::new(vec!["/bin/true".into()], "Does nothing".into(), BTreeMap::new(), false).unwrap();
        let commands = BTreeMap::from([("noop".parse().unwrap(), command)]);
        read(&json!({ "jsonrpc": "2.0", "id": 7, "method": method, "params": parameters }), &commands)
    }

    fn result(method: &str, parameters: Value) -> Value {
        let Reply::Now(mut answer) = ask(method, parameters) else { panic!("{method} has no answer") };
        assert_eq!(answer["id"], 7);
        answer["result"].take()
    }

    #[test]
    fn clients_of_every_version_begin() {
        for (asked, got) in
            [("2025-03-26", "2025-03-26"), (STATELESS, NEWEST_WITH_SESSIONS), ("1", NEWEST_WITH_SESSIONS)]
        {
            assert_eq!(result("initialize", json!({ "protocolVersion": asked }))["protocolVersion"], got);
        }
        assert_eq!(result("server/discover", json!({}))["supportedVersions"], json!([STATELESS]));
        let tool = &result("tools/list", json!({}))["tools"][0];
        assert_eq!((&tool["name"], &tool["description"]), (&"noop".into(), &"Does nothing".into()));
    }

    #[test]
    fn a_call_is_run_and_answered_under_its_id() {
        let Reply::Run(call) = ask("tools/call", json!({ "name": "noop", "arguments": {} })) else {
            panic!()
        };
        let answer = call.answer("done", false);
        assert_eq!((&answer["id"], &answer["result"]["content"][0]["text"]), (&7.into(), &"done".into()));
        for (method, parameters, code) in
            [("tools/call", json!({ "name": "sh" }), -32602), ("resources/list", json!({}), -32601)]
        {
            let Reply::Now(answer) = ask(method, parameters) else { panic!("{method}") };
            assert_eq!(answer["error"]["code"], code);
        }
        let told =
            read(&json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }), &BTreeMap::new());
        assert_eq!(told, Reply::Taken);
        assert!(matches!(read(&json!([]), &BTreeMap::new()), Reply::Now(_)));
    }
}
