//! The description of the REST paths, in OpenAPI 3.1, from the same descriptors.

use std::collections::BTreeMap;

use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::{
    EXPECTED_REVISION, REVISIONS, bounds,
    calls::{Call, comment},
    events,
    json::{NUMBER_MAX, short},
    once,
};
use crate::verbs;

pub(super) fn document(calls: &[Call]) -> Value {
    let (mut paths, mut schemas) = (BTreeMap::<_, Map<_, _>>::new(), BTreeMap::new());
    for call in calls {
        paths
            .entry(call.path.as_str())
            .or_default()
            .insert(call.verb.as_str().to_lowercase(), operation(call));
        define(&call.output, &mut schemas);
    }
    paths.entry(events::PATH).or_default().insert("get".to_owned(), stream());
    schemas.insert("Problem".to_owned(), problem());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Warren",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The admin API. Where a path or a field names a group, customer or agent, its id and its name both do; \
                            a slash in a name is %2F in a path.",
        },
        "security": [{ "bearer": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas,
        },
    })
}

fn operation(call: &Call) -> Value {
    let (service, method) = call.name.split_once('/').unwrap_or_default();
    let role = verbs::find(&call.name).map(|verb| format!("Needs the role {}.", verb.role));
    let about = [Some(call.about.clone()).filter(|about| !about.is_empty()), role];
    let fields = || call.input.fields();
    let mut parameters: Vec<_> = fields()
        .filter(|field| call.is_in_path(field.name()))
        .map(|field| parameter(&call.name, &field, "path"))
        .collect();
    let mut operation = json!({
        "operationId": format!("{}{method}", service.to_lowercase()),
        "tags": [service],
        "description": about.into_iter().flatten().collect::<Vec<_>>().join(" "),
        "responses": { "default": failure() },
    });
    let rest = || fields().filter(|field| !call.is_in_path(field.name()));
    if call.takes_body {
        let properties: Map<_, _> = rest()
            .map(|field| (field.name().to_owned(), with_about(&field, asked(&call.name, &field))))
            .collect();
        let needed = call.needed;
        let mut schema = json!({
            "type": "object",
            "properties": properties,
            "required": needed,
            "additionalProperties": false,
        });
        for name in needed {
            let property = &mut schema["properties"][name];
            if property["type"] == "string" && property["pattern"].is_null() {
                property["minLength"] = 1.into();
            }
        }
        operation["requestBody"] = json!({ "required": !needed.is_empty(), "content": { "application/json": { "schema": schema } } });
    } else {
        parameters.extend(rest().map(|field| parameter(&call.name, &field, "query")));
    }
    if call.input.get_field_by_name(EXPECTED_REVISION).is_some() {
        parameters.push(json!({
            "name": "If-Match",
            "in": "header",
            "description": "The config's revision that the change is meant for, such as \"7\". With another one by now it is refused with 412.",
            "schema": { "type": "string", "pattern": bounds::REVISION },
        }));
    }
    if !call.verb.is_safe() {
        parameters.push(json!({
            "name": once::KEY,
            "in": "header",
            "description": "A text that is new for each change, such as a UUID. A repeat of the request gets the first answer, and changes nothing.",
            "schema": { "type": "string" },
        }));
    }
    operation["parameters"] = parameters.into();
    if call.output.fields().len() == 0 {
        operation["responses"]["204"] = json!({ "description": "Done." });
    } else {
        let schema = reference(called(&call.output));
        let done = &mut operation["responses"][call.success().as_str()];
        *done = json!({ "description": "Done.", "content": { "application/json": { "schema": schema } } });
        if REVISIONS.iter().any(|name| call.output.get_field_by_name(name).is_some()) {
            done["headers"]["ETag"] = json!({ "description": "The config's revision, for If-Match.", "schema": { "type": "string" } });
        }
    }
    operation
}

fn stream() -> Value {
    json!({
        "operationId": "eventsWatch",
        "tags": ["Events"],
        "description": "Server-sent events with the answers of GET calls: at once, and again when they have changed.",
        "parameters": [{
            "name": events::WATCH,
            "in": "query",
            "required": true,
            "description": "Path and query of a call without /v1/, such as groups?unhealthy=true.",
            "schema": { "type": "array", "items": { "type": "string" }, "minItems": 1, "maxItems": events::WATCHES_MAX },
        }],
        "responses": {
            "200": {
                "description": "The data of each event is a JSON object with watch, status and body.",
                "content": { "text/event-stream": { "schema": { "type": "string" } } },
            },
            "default": failure(),
        },
    })
}

fn failure() -> Value {
    json!({
        "description": "Why it failed.",
        "content": { "application/problem+json": { "schema": reference("Problem") } },
    })
}

fn parameter(call: &str, field: &FieldDescriptor, place: &str) -> Value {
    json!({
        "name": field.name(),
        "in": place,
        "required": place == "path",
        "description": about(field),
        "schema": asked(call, field),
    })
}

/// A field as a request may have it.
fn asked(call: &str, field: &FieldDescriptor) -> Value {
    let mut schema = schema(field);
    if let Kind::Enum(kind) = field.kind() {
        // The first word stands for none.
        schema["enum"] = kind.values().skip(1).map(|value| short(&kind, value.name())).collect();
    }
    if let (Value::Object(schema), Value::Object(bounds)) = (&mut schema, bounds::of(call, field.name())) {
        schema.extend(bounds);
    }
    schema
}

/// Adds a message, and those in it.
fn define(kind: &MessageDescriptor, schemas: &mut BTreeMap<String, Value>) {
    if schemas.contains_key(called(kind)) {
        return;
    }
    let properties: Map<_, _> =
        kind.fields().map(|field| (field.name().to_owned(), described(&field))).collect();
    let always = kind.fields().filter(|field| !field.supports_presence());
    let required: Vec<_> = always.map(|field| field.name().to_owned()).collect();
    let schema = json!({ "type": "object", "properties": properties, "required": required });
    schemas.insert(called(kind).to_owned(), schema);
    for field in kind.fields() {
        if let Kind::Message(inner) = field.kind()
            && inner.package_name() != "google.protobuf"
        {
            define(&inner, schemas);
        }
    }
}

fn described(field: &FieldDescriptor) -> Value {
    with_about(field, schema(field))
}

fn with_about(field: &FieldDescriptor, mut schema: Value) -> Value {
    let about = about(field);
    if !about.is_empty() {
        schema["description"] = about.into();
    }
    schema
}

fn about(field: &FieldDescriptor) -> String {
    comment(&field.parent_file(), field.path())
}

fn schema(field: &FieldDescriptor) -> Value {
    let one = match field.kind() {
        Kind::String => json!({ "type": "string" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Uint32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Enum(kind) => {
            let words: Vec<_> = kind.values().map(|value| short(&kind, value.name())).collect();
            json!({ "type": "string", "enum": words })
        }
        Kind::Message(kind) if kind.full_name() == "google.protobuf.Timestamp" => {
            json!({ "type": "string", "format": "date-time" })
        }
        Kind::Message(kind) if kind.full_name() == "google.protobuf.Duration" => json!({ "type": "string" }),
        Kind::Message(kind) => reference(called(&kind)),
        _ => json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": NUMBER_MAX }),
    };
    if field.cardinality() == Cardinality::Repeated {
        return json!({ "type": "array", "items": one });
    }
    one
}

/// Generators of clients call answers `...Response` themselves.
fn called(kind: &MessageDescriptor) -> &str {
    kind.name().trim_end_matches("Response")
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn problem() -> Value {
    json!({
        "type": "object",
        "properties": {
            "title": { "type": "string" },
            "status": { "type": "integer" },
            "detail": { "type": "string", "description": "For people." },
            "reason": { "type": "string", "description": "A stable word, such as no_quorum, stale or unknown_group." },
            "maybe_applied": { "type": "boolean", "description": "What was asked for may still be done." },
        },
        "required": ["title", "status", "detail", "reason", "maybe_applied"],
    })
}

#[cfg(test)]
mod tests {
    use super::{super::calls, *};

    #[test]
    fn the_document_describes_every_call() {
        let calls = calls::all();
        let document = document(&calls);
        let paths = document["paths"].as_object().unwrap();
        let operations: usize = paths.values().map(|path| path.as_object().unwrap().len()).sum();
        assert_eq!(operations, calls.len() + 1, "and the stream of events");
        let update = &paths["/v1/groups/{group}/resources/{name}"]["patch"];
        assert_eq!(update["parameters"].as_array().unwrap().len(), 4, "{update}");
        assert!(update["responses"]["200"]["headers"]["ETag"].is_object());
        let properties = &update["requestBody"]["content"]["application/json"]["schema"]["properties"];
        assert!(properties["target"].is_object() && properties["name"].is_null());
        // Every schema that is named exists.
        let text = document.to_string();
        for named in text.split("#/components/schemas/").skip(1) {
            let name = named.split('"').next().unwrap();
            assert!(document["components"]["schemas"][name].is_object(), "{name}");
        }
    }
}
