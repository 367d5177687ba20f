//! Generates the OpenAPI 3.1 document from the protobuf descriptors and their comments.

use std::collections::BTreeMap;

use prost_reflect::{EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::{
    ETAG_FIELDS, EXPECTED_REVISION, constraints, examples, idempotency,
    json::{DURATION, MAX_INTEGER, TIMESTAMP, enum_names},
    operations::{FieldBehavior, RestOperation, has_behavior, leading_comment, request_fields},
};
use crate::{dry_run, method_table};

const DESCRIPTION: &str = "The Warren admin API. Authenticate with the header `Authorization: Bearer TOKEN`.\n\n\
    You can refer to groups, customers and agents by name or by ID. In a URL path, encode a slash in a name as `%2F`.\n\n\
    Timestamps are RFC 3339 strings, and are omitted when they are not set. Durations are strings that give a number of \
    seconds, such as `900s`. Errors are returned as problem details (RFC 9457).";

/// The nested objects and optional fields that a response always has, which proto3 cannot express. Generated clients
/// would otherwise make their users check each for absence.
const ALWAYS_SET: [(&str, &[&str]); 14] = [
    ("CallerToken", &["caller"]),
    ("CreateTokenResponse", &["info", "install"]),
    ("CreateUserResponse", &["user"]),
    ("Delivery", &["event"]),
    ("GroupActivity", &["group", "rates"]),
    ("GroupTraffic", &["step", "rates", "total"]),
    ("InstallCommands", &["linux", "docker", "helm", "windows"]),
    ("LifecycleEvent", &["time", "data"]),
    ("Overview", &["step", "rates", "total"]),
    ("RenewUserResponse", &["user"]),
    (
        "Resource",
        &[
            "target",
            "description",
            "listen",
            "proxy_protocol",
            "display_name",
            "external_id",
        ],
    ),
    ("TrafficEdge", &["rates"]),
    ("WebhookSecret", &["webhook"]),
    ("WhoamiResponse", &["user"]),
];

type Schemas = BTreeMap<String, Value>;

/// Whether a schema describes what clients send or what they receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

pub(crate) fn build_document(ops: &[RestOperation]) -> Value {
    let mut paths = BTreeMap::<_, Map<_, _>>::new();
    let mut schemas = Schemas::new();

    // Requests come first, so a message that is used in both directions gets the schema for
    // requests.
    for op in ops {
        for field in request_fields(&op.input) {
            define_schemas(&field.kind(), Direction::Request, &mut schemas);
        }
    }

    let mut tags = Vec::new();
    for op in ops {
        let method = op.http_method.as_str().to_lowercase();
        paths
            .entry(op.path.as_str())
            .or_default()
            .insert(method, operation_object(op));
        if op.output.fields().len() > 0 {
            define_schemas(
                &Kind::Message(op.output.clone()),
                Direction::Response,
                &mut schemas,
            );
        }
        tags.push(
            json!({ "name": op.name.split('/').next(), "description": op.service_description }),
        );
    }
    tags.dedup();
    schemas.insert("Problem".to_owned(), problem_schema());

    json!({
        "openapi": "3.1.0",
        "info": { "title": "Warren", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION },
        "security": [{ "bearer": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas,
        },
    })
}

fn operation_object(op: &RestOperation) -> Value {
    let (service, method) = op.name.split_once('/').unwrap_or_default();
    let role = method_table::find_spec(&op.name)
        .map(|spec| format!("\n\nMinimum role: `{}`.", spec.min_role));
    let mut operation = json!({
        "operationId": format!("{}{method}", service.to_lowercase()),
        "tags": [service],
        "summary": op.summary,
        "description": format!("{}{}", op.description, role.unwrap_or_default()),
        "parameters": parameter_objects(op, service),
        "responses": { "default": error_response_object() },
    });

    if op.takes_body {
        operation["requestBody"] = request_body_object(op);
    }
    if op.output.fields().len() == 0 {
        operation["responses"]["204"] =
            json!({ "description": "Success. The response has no body." });
        return operation;
    }

    let content = json!({ "schema": schema_ref(schema_name(&op.output)), "example": examples::for_message(op.output.name()) });
    let success = &mut operation["responses"][op.success_status().as_str()];
    *success = json!({ "description": "Success.", "content": { "application/json": content } });
    if ETAG_FIELDS
        .iter()
        .any(|name| op.output.get_field_by_name(name).is_some())
    {
        let description = "The group's config revision, for use in `If-Match`.";
        success["headers"]["ETag"] =
            json!({ "description": description, "schema": { "type": "string" } });
    }

    operation
}

fn parameter_objects(op: &RestOperation, service: &str) -> Vec<Value> {
    let mut parameters = Vec::new();
    for field in request_fields(&op.input) {
        let is_in_path = op.is_path_param(field.name());
        if op.takes_body && !is_in_path {
            continue;
        }

        let mut parameter = json!({
            "name": field.name(),
            "in": if is_in_path { "path" } else { "query" },
            "required": is_in_path,
            "description": field_description(&field),
            "schema": constrained_schema(op, &field),
        });
        if is_in_path {
            parameter["example"] = examples::for_parameter(service, field.name());
        }
        parameters.push(parameter);
    }

    if method_table::find_spec(&op.name).is_some_and(|spec| spec.has_dry_run) {
        parameters.push(json!({
            "name": dry_run::PARAMETER,
            "in": "query",
            "description": "Check the request without changing anything. If it would succeed, the response has status 412 and the reason `dry_run`.",
            "schema": { "type": "boolean" },
        }));
    }

    if op.input.get_field_by_name(EXPECTED_REVISION).is_some() {
        parameters.push(json!({
            "name": "If-Match",
            "in": "header",
            "description": "The expected config revision, such as `\"7\"`. If the current revision is different, the request fails with status 412.",
            "schema": { "type": "string", "pattern": constraints::REVISION_PATTERN },
        }));
    }

    if !op.http_method.is_safe() {
        parameters.push(json!({
            "name": idempotency::KEY_HEADER,
            "in": "header",
            "description": "A unique value, such as a UUID, that makes the request safe to retry. A retry with the same key returns the original response and does not repeat the change.",
            "schema": { "type": "string" },
        }));
    }

    parameters
}

fn request_body_object(op: &RestOperation) -> Value {
    let fields = request_fields(&op.input).filter(|field| !op.is_path_param(field.name()));
    let properties: Map<_, _> = fields
        .map(|field| property_entry(&field, constrained_schema(op, &field)))
        .collect();
    let mut schema = json!({ "type": "object", "properties": properties, "required": op.required_fields, "additionalProperties": false });
    for name in op.required_fields {
        let property = &mut schema["properties"][name];
        if property.get("type").is_some_and(|kind| kind == "string")
            && property.get("pattern").is_none()
        {
            property["minLength"] = 1.into();
        }
    }
    let content = json!({ "schema": schema, "example": examples::for_request(op) });
    json!({ "required": !op.required_fields.is_empty(), "content": { "application/json": content } })
}

fn error_response_object() -> Value {
    json!({
        "description": "The request failed.",
        "content": { "application/problem+json": { "schema": schema_ref("Problem") } },
    })
}

/// The schema of a request field, with the limits that its protobuf type does not express.
fn constrained_schema(op: &RestOperation, field: &FieldDescriptor) -> Value {
    let mut schema = field_schema(field);
    if let (Value::Object(schema), Value::Object(keywords)) =
        (&mut schema, constraints::for_field(&op.name, field.name()))
    {
        schema.extend(keywords);
    }
    schema
}

/// Adds the schema of an enum or a message, and those of the types that it contains.
fn define_schemas(kind: &Kind, direction: Direction, schemas: &mut Schemas) {
    match kind {
        Kind::Enum(kind) => {
            schemas.insert(kind.name().to_owned(), enum_schema(kind));
        }
        Kind::Message(kind)
            if !kind.is_map_entry() && ![TIMESTAMP, DURATION].contains(&kind.full_name()) =>
        {
            schemas
                .entry(schema_name(kind).to_owned())
                .or_insert_with(|| message_schema(kind, direction));
            for field in kind.fields() {
                define_schemas(&field.kind(), direction, schemas);
            }
        }
        _ => {}
    }
}

fn enum_schema(kind: &EnumDescriptor) -> Value {
    let file = kind.parent_file();
    let names = enum_names(kind);

    let mut description = format!("{}\n", leading_comment(&file, kind.path()));
    for (name, value) in names.iter().zip(kind.values().skip(1)) {
        description += &match leading_comment(&file, value.path()) {
            text if text.is_empty() => format!("\n- `{name}`"),
            text => format!("\n- `{name}`: {text}"),
        };
    }

    json!({ "type": "string", "enum": names, "description": description })
}

fn message_schema(kind: &MessageDescriptor, direction: Direction) -> Value {
    let is_request = direction == Direction::Request;
    let properties: Map<_, _> = kind
        .fields()
        .filter(|field| is_request || !has_behavior(field, FieldBehavior::InputOnly))
        .map(|field| property_entry(&field, field_schema(&field)))
        .collect();
    let mut schema = json!({ "type": "object", "properties": properties });

    if is_request {
        schema["additionalProperties"] = false.into();
    } else {
        // Responses always include the fields that cannot be unset.
        let always_set = ALWAYS_SET
            .iter()
            .find(|(message, _)| *message == kind.name())
            .map(|(_, fields)| *fields);
        let required = kind.fields().filter(|field| {
            !field.supports_presence() || always_set.unwrap_or_default().contains(&field.name())
        });
        schema["required"] = required.map(|field| field.name().to_owned()).collect();
    }

    with_description(schema, leading_comment(&kind.parent_file(), kind.path()))
}

fn property_entry(field: &FieldDescriptor, schema: Value) -> (String, Value) {
    (
        field.name().to_owned(),
        with_description(schema, field_description(field)),
    )
}

fn with_description(mut schema: Value, description: String) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}

/// Returns a field's comment. A oneof is described in prose, because client generators handle
/// `oneOf` poorly.
fn field_description(field: &FieldDescriptor) -> String {
    let text = leading_comment(&field.parent_file(), field.path());
    let Some(oneof) = field.containing_oneof() else {
        return text;
    };

    let siblings: Vec<_> = oneof
        .fields()
        .filter(|sibling| sibling != field)
        .map(|sibling| format!("`{}`", sibling.name()))
        .collect();

    if siblings.is_empty() {
        return text;
    }
    format!("{text} Mutually exclusive with {}.", siblings.join(", "))
        .trim_start()
        .to_owned()
}

fn field_schema(field: &FieldDescriptor) -> Value {
    let item = match field.kind() {
        Kind::String => json!({ "type": "string" }),
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Uint32 => json!({ "type": "integer", "minimum": 0, "maximum": u32::MAX }),
        Kind::Enum(kind) => schema_ref(kind.name()),
        Kind::Message(entry) if field.is_map() => {
            let values = field_schema(&entry.map_entry_value_field());
            json!({ "type": "object", "additionalProperties": values })
        }
        Kind::Message(kind) => match kind.full_name() {
            TIMESTAMP => json!({ "type": "string", "format": "date-time" }),
            // The format `duration` would mean ISO 8601.
            DURATION => json!({ "type": "string", "pattern": "^[0-9]+(\\.[0-9]{1,9})?s$" }),
            _ => schema_ref(schema_name(&kind)),
        },
        _ => json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": MAX_INTEGER }),
    };
    if field.is_list() {
        json!({ "type": "array", "items": item })
    } else {
        item
    }
}

/// Returns a message's name without the suffix `Response`, which client generators use for their
/// own types.
fn schema_name(kind: &MessageDescriptor) -> &str {
    kind.name().trim_end_matches("Response")
}

fn schema_ref(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn problem_schema() -> Value {
    json!({
        "type": "object",
        "description": "An error, in the format of RFC 9457.",
        "properties": {
            "title": { "type": "string", "description": "The HTTP reason phrase, such as `Not Found`." },
            "status": { "type": "integer", "description": "The HTTP status code." },
            "detail": { "type": "string", "description": "Human-readable error message. The wording may change between releases." },
            "reason": { "type": "string", "description": "Stable error code, such as `no_quorum` or `unknown_group`." },
            "field": { "type": "string", "description": "Path of the invalid request field, such as `allow[0]`. Present only if the error is about one field." },
            "maybe_applied": { "type": "boolean", "description": "If true, the change may have been applied despite the error. Check the current state before you retry." },
        },
        "required": ["title", "status", "detail", "reason", "maybe_applied"],
        "examples": [examples::for_message("Problem")],
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::{json, operations},
        *,
    };

    #[test]
    fn document_describes_every_operation() {
        let ops = operations::list_all();
        let document = build_document(&ops);
        let paths = document["paths"].as_object().unwrap();
        let operations: usize = paths
            .values()
            .map(|path| path.as_object().unwrap().len())
            .sum();
        assert_eq!(operations, ops.len(), "one operation per method");
        let update = &paths["/v1/groups/{group}/resources/{name}"]["patch"];
        assert_eq!(
            update["parameters"].as_array().unwrap().len(),
            5,
            "{update}"
        );
        assert!(update["responses"]["200"]["headers"]["ETag"].is_object());
        let properties =
            &update["requestBody"]["content"]["application/json"]["schema"]["properties"];
        assert!(properties["target"].is_object() && properties["name"].is_null());
        assert!(properties["expected_revision"].is_object() && properties["conditions"].is_null());
        let properties = &document["components"]["schemas"]["Resource"]["properties"];
        assert!(properties["expected_revision"].is_null() && properties["conditions"].is_object());
        // Every schema that is named exists.
        let text = document.to_string();
        for reference in text.split("#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(
                document["components"]["schemas"][name].is_object(),
                "{name}"
            );
        }
    }

    fn example_of(operation: &str, body: &Value) -> Map<String, Value> {
        let example = body["content"]["application/json"]["example"].as_object();
        example
            .unwrap_or_else(|| panic!("{operation} needs an entry in examples.json"))
            .clone()
    }

    #[test]
    fn every_operation_has_a_summary_a_description_and_valid_examples() {
        let ops = operations::list_all();
        let document = build_document(&ops);
        for op in &ops {
            let name = &op.name;
            let operation = &document["paths"][&op.path][op.http_method.as_str().to_lowercase()];
            assert!(
                (1..=60).contains(&op.summary.len()) && operation["summary"] == op.summary,
                "{name}"
            );
            assert!(
                op.description.ends_with('.') && !op.service_description.is_empty(),
                "{name}"
            );
            for parameter in operation["parameters"].as_array().unwrap() {
                assert_ne!(parameter["description"], "", "{name}: {parameter}");
                assert!(
                    parameter["in"] != "path" || parameter["example"].is_string(),
                    "{name}: {parameter}"
                );
            }
            if op.takes_body {
                let example = example_of(name, &operation["requestBody"]);
                let is_complete = op
                    .required_fields
                    .iter()
                    .all(|field| example.contains_key(*field));
                assert!(is_complete, "{name}");
                json::decode_request(&op.input, example)
                    .unwrap_or_else(|error| panic!("{name}: {error}"));
            }
            if op.output.fields().len() > 0 {
                let example =
                    example_of(name, &operation["responses"][op.success_status().as_str()]);
                let example = Value::Object(example);
                let message = warren_api::json::from_value(op.output.clone(), example.clone())
                    .unwrap_or_else(|error| panic!("{name}: {error}"));
                let written = serde_json::to_value(warren_api::json::Json(&message)).unwrap();
                assert_eq!(
                    example, written,
                    "{name}: the example must look like a real response"
                );
            }
        }
    }

    #[test]
    fn schemas_have_plain_maps_and_require_the_objects_that_are_always_set() {
        let document = build_document(&operations::list_all());
        let schemas = &document["components"]["schemas"];
        assert_eq!(
            schemas["Group"]["properties"]["labels"]["additionalProperties"],
            json!({ "type": "string" })
        );
        let counts = &schemas["UpdateStatus"]["properties"]["agent_counts"];
        assert_eq!(counts["additionalProperties"]["type"], "integer");
        assert!(schemas["LabelsEntry"].is_null());
        for (message, fields) in ALWAYS_SET {
            let required = schemas[message.trim_end_matches("Response")]["required"]
                .as_array()
                .unwrap();
            assert!(
                fields.iter().all(|field| required.contains(&json!(field))),
                "{message}"
            );
        }
    }

    #[test]
    fn every_property_has_a_description() {
        for (name, schema) in build_document(&operations::list_all())["components"]["schemas"]
            .as_object()
            .unwrap()
        {
            for (property, schema) in schema["properties"].as_object().into_iter().flatten() {
                assert!(schema["description"].is_string(), "{name}.{property}");
            }
        }
    }
}
