//! Every malformed request gets a 400 that names the field. The cases are derived from the
//! descriptors, so new operations and fields are covered automatically.

use axum::body::Body;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::{
    gateway::TestGateway,
    rest::{send_rest, send_rest_if_match},
};
use crate::rest::{
    json::{DURATION, TIMESTAMP, enum_names},
    openapi,
    operations::{self, RestOperation},
};

/// An invalid value, the path of the field that the error must name, and text that the error must
/// contain.
struct InvalidInput {
    value: Value,
    field: String,
    text: String,
}

fn case(value: Value, field: &str, text: &str) -> InvalidInput {
    InvalidInput {
        value,
        field: field.to_owned(),
        text: text.to_owned(),
    }
}

fn value_cases(kind: &Kind, path: &str) -> Vec<InvalidInput> {
    let each = |values: &[Value], text: &str| -> Vec<InvalidInput> {
        values
            .iter()
            .map(|value| case(value.clone(), path, text))
            .collect()
    };
    match kind {
        Kind::String => each(&[json!(1), json!({}), json!(["a"])], "expected a string"),
        Kind::Bool => each(&[json!("yes"), json!(1)], "expected true or false"),
        Kind::Uint32 | Kind::Uint64 => {
            let mut cases = each(
                &[json!("many"), json!(-1), json!(1.5), json!(true)],
                "integer",
            );
            cases.push(case(json!(u64::MAX), path, "must be at most"));
            cases
        }
        Kind::Enum(kind) => each(
            &[json!("bogus"), json!("unspecified"), json!(1)],
            &enum_names(kind).join(", "),
        ),
        Kind::Message(kind) if kind.full_name() == TIMESTAMP => {
            let mut cases = each(
                &[json!("yesterday"), json!("2027-13-01T00:00:00Z"), json!(1)],
                "RFC 3339",
            );
            cases.push(case(
                json!("1969-12-31T23:59:59Z"),
                path,
                "between the years",
            ));
            cases
        }
        Kind::Message(kind) if kind.full_name() == DURATION => {
            let mut cases = each(
                &[json!("1h"), json!(900), json!("999999999999999s")],
                "such as \"900s\"",
            );
            cases.extend(each(
                &[json!("-1s"), json!("-0.5s")],
                "must not be negative",
            ));
            cases
        }
        Kind::Message(kind) => {
            let mut cases = each(&[json!("text"), json!([])], "expected an object");
            cases.extend(message_cases(kind, &format!("{path}."), &|_| true));
            cases
        }
        other => panic!("{path}: the request reader does not support {other:?}"),
    }
}

fn field_cases(field: &FieldDescriptor, path: &str) -> Vec<InvalidInput> {
    if let (true, Kind::Message(entry)) = (field.is_map(), field.kind()) {
        assert_eq!(
            entry.map_entry_value_field().kind(),
            Kind::String,
            "{path}: unsupported map"
        );
        let entry = case(json!({ "a": 1 }), &format!("{path}.a"), "expected a string");
        return vec![entry, case(json!(["a=b"]), path, "expected an object")];
    }
    if !field.is_list() {
        return value_cases(&field.kind(), path);
    }
    let items = value_cases(&field.kind(), &format!("{path}[0]")).into_iter();
    let items = items.map(|item| InvalidInput {
        value: json!([item.value]),
        ..item
    });
    items
        .chain([case(json!("a"), path, "expected an array")])
        .collect()
}

fn message_cases(
    kind: &MessageDescriptor,
    prefix: &str,
    is_tested: &dyn Fn(&str) -> bool,
) -> Vec<InvalidInput> {
    let mut cases = vec![case(
        json!({ "zzzzzz": 1 }),
        &format!("{prefix}zzzzzz"),
        "unknown ",
    )];
    for field in operations::request_fields(kind).filter(|field| is_tested(field.name())) {
        let name = field.name();
        let path = format!("{prefix}{}", field.name());
        let values = field_cases(&field, &path).into_iter().chain([case(
            Value::Null,
            &path,
            "must not be null",
        )]);
        cases.extend(values.map(|inner| InvalidInput {
            value: json!({ name: inner.value }),
            ..inner
        }));
        let misspelled = format!("{name}x");
        cases.push(case(
            json!({ misspelled: 1 }),
            &format!("{path}x"),
            &format!("did you mean `{name}`?"),
        ));
    }
    for oneof in kind.oneofs() {
        if let [first, second, ..] = &oneof.fields().collect::<Vec<_>>()[..] {
            let first = first.name();
            let second = second.name();
            let text = format!("cannot be combined with `{prefix}{first}`");
            cases.push(case(
                json!({ first: {}, second: {} }),
                &format!("{prefix}{second}"),
                &text,
            ));
        }
    }
    cases
}

/// The method and path of an operation. The path parameter `invalid` is not UTF-8.
fn request_line(rest_operation: &RestOperation, invalid: &str) -> String {
    let segments = rest_operation
        .path
        .split('/')
        .map(|segment| match segment.strip_prefix('{') {
            Some(name) if name.trim_end_matches('}') == invalid => "%FF",
            Some(_) => "a",
            None => segment,
        });
    format!(
        "{} {}",
        rest_operation.http_method,
        segments.collect::<Vec<_>>().join("/")
    )
}

async fn assert_rejected(
    gateway: &TestGateway,
    request: &str,
    body: Value,
    field: &str,
    text: &str,
) {
    let (status, _, problem) =
        send_rest(gateway, gateway.admin_token(), request, body.clone()).await;
    let detail = problem["detail"].as_str().unwrap_or_default();
    assert_eq!(
        (status, problem["field"].as_str()),
        (400, Some(field)),
        "{request} {body}: {problem}"
    );
    assert!(
        detail.starts_with(&format!("{field}: ")) && detail.contains(text),
        "{request} {body}: {detail}"
    );
}

#[tokio::test]
async fn error_names_each_invalid_body_field() {
    let gateway = TestGateway::new().await;
    let all_operations = operations::list_all();
    let document = openapi::build_document(&all_operations);
    for rest_operation in all_operations
        .iter()
        .filter(|rest_operation| rest_operation.takes_body)
    {
        let request = request_line(rest_operation, "");
        for InvalidInput { value, field, text } in
            message_cases(&rest_operation.input, "", &|name| {
                !rest_operation.is_path_param(name)
            })
        {
            assert_rejected(&gateway, &request, value, &field, &text).await;
        }
        let operation = &document["paths"][&rest_operation.path]
            [rest_operation.http_method.as_str().to_lowercase()];
        for required in rest_operation.required_fields {
            let mut body =
                operation["requestBody"]["content"]["application/json"]["example"].clone();
            body.as_object_mut().unwrap().remove(*required);
            assert_rejected(&gateway, &request, body, required, "required").await;
        }
        assert_rejected(
            &gateway,
            &format!("{request}?force=true"),
            json!({}),
            "force",
            "JSON body",
        )
        .await;
    }
}

#[tokio::test]
async fn error_names_each_invalid_parameter() {
    let gateway = TestGateway::new().await;
    for rest_operation in &operations::list_all() {
        let request = request_line(rest_operation, "");
        for field in rest_operation.input.fields() {
            let name = field.name();
            if rest_operation.is_path_param(name) {
                assert_rejected(
                    &gateway,
                    &request_line(rest_operation, name),
                    Value::Null,
                    name,
                    "UTF-8",
                )
                .await;
            } else if !rest_operation.takes_body {
                let rejects = async |query: String, field: &str, text: &str| {
                    assert_rejected(
                        &gateway,
                        &format!("{request}?{query}"),
                        Value::Null,
                        field,
                        text,
                    )
                    .await;
                };
                rejects(
                    format!("{name}x=1"),
                    &format!("{name}x"),
                    &format!("did you mean `{name}`?"),
                )
                .await;
                if !field.is_list() {
                    rejects(format!("{name}=1&{name}=1"), name, "must not be repeated").await;
                }
                // Every query value is a valid string.
                if field.kind() != Kind::String {
                    for InvalidInput { value, text, .. } in field_cases(&field, name) {
                        let value = value
                            .as_str()
                            .map_or_else(|| value.to_string(), str::to_owned);
                        rejects(format!("{name}={value}"), name, &text).await;
                    }
                }
                assert_rejected(
                    &gateway,
                    &request,
                    json!({ name: 1 }),
                    name,
                    "query parameters",
                )
                .await;
            }
        }
    }
}

#[tokio::test]
async fn error_names_field_that_service_rejects() {
    let gateway = TestGateway::new().await;
    send_rest(
        &gateway,
        gateway.admin_token(),
        "POST /v1/groups",
        json!({ "name": "site" }),
    )
    .await;
    for (request, body, field, text) in [
        (
            "POST /v1/customers",
            json!({ "name": "Acme Inc" }),
            "name",
            "",
        ),
        ("POST /v1/groups", json!({ "name": "" }), "name", ""),
        (
            "POST /v1/customers",
            json!({ "name": "cus-4tb6y0p2gs" }),
            "name",
            "form of an ID",
        ),
        (
            "POST /v1/groups",
            json!({ "name": "grp-n5wqaahkx0" }),
            "name",
            "form of an ID",
        ),
        (
            "POST /v1/customers",
            json!({ "name": "a", "display_name": "a\nb" }),
            "display_name",
            "control",
        ),
        (
            "PATCH /v1/groups/site",
            json!({ "labels": { "a b": "c" } }),
            "labels",
            "a key must be",
        ),
        (
            "PATCH /v1/groups/site",
            json!({ "expected_agents": 1001 }),
            "expected_agents",
            "at most 1000",
        ),
        (
            "POST /v1/tokens",
            json!({ "group": "site", "agent_labels": { "a": "\0" } }),
            "agent_labels.a",
            "control",
        ),
        (
            "GET /v1/agents?labels=a&labels=%3Db",
            Value::Null,
            "labels[1]",
            "a key must be",
        ),
        (
            "POST /v1/tokens",
            json!({ "group": "" }),
            "group",
            "required",
        ),
        (
            "POST /v1/users",
            json!({ "name": "a", "role": "admin", "customer": "" }),
            "customer",
            "empty",
        ),
        (
            "POST /v1/users",
            json!({ "name": "a", "role": "admin", "group": "" }),
            "group",
            "empty",
        ),
        (
            "POST /v1/webhooks",
            json!({ "url": "https://a.example", "customer": "" }),
            "customer",
            "empty",
        ),
        (
            "POST /v1/callers",
            json!({ "name": "a", "allow": ["site/*"], "customer": "" }),
            "customer",
            "empty",
        ),
        (
            "GET /v1/customers?external_id=",
            Value::Null,
            "external_id",
            "empty",
        ),
        ("GET /v1/groups?customer=", Value::Null, "customer", "empty"),
        ("GET /v1/sessions?caller=", Value::Null, "caller", "empty"),
        (
            "POST /v1/tokens",
            json!({ "group": "site", "ttl": "31536001s" }),
            "ttl",
            "365 days",
        ),
        (
            "POST /v1/users",
            json!({ "name": "a", "role": "unspecified" }),
            "role",
            "viewer, operator, admin",
        ),
        (
            "POST /v1/users",
            json!({ "name": "a", "role": "viewer", "ttl": "0.5s" }),
            "ttl",
            "whole number",
        ),
        (
            "POST /v1/callers",
            json!({ "name": "a", "allow": [] }),
            "allow",
            "between 1 and 100",
        ),
        (
            "POST /v1/callers",
            json!({ "name": "a", "allow": ["site/*", "db"] }),
            "allow[1]",
            "GROUP/RESOURCE",
        ),
        (
            "PUT /v1/agents/a/weight",
            json!({ "weight": 0 }),
            "weight",
            "between 1 and 1000",
        ),
        (
            "PUT /v1/agents/a/tier",
            json!({ "tier": 10 }),
            "tier",
            "between 0 and 9",
        ),
        (
            "POST /v1/tokens",
            json!({ "group": "site", "customer": "acme" }),
            "customer",
            "does not belong",
        ),
        (
            "POST /v1/groups/site/resources",
            json!({ "name": "db", "target": "db:1", "listen": "x" }),
            "listen",
            "IP:PORT",
        ),
        (
            "PUT /v1/groups/site/secrets/a",
            json!({ "sealed_value": "" }),
            "sealed_value",
            "required",
        ),
        (
            "PUT /v1/groups/site/secrets/a",
            json!({ "sealed_value": "hunter2" }),
            "sealed_value",
            "encrypted",
        ),
        (
            "POST /v1/groups/site/resources",
            json!({ "name": "D B", "target": "db:1" }),
            "name",
            "",
        ),
        (
            "POST /v1/groups/site/resources",
            json!({ "name": "db", "target": "db:1", "postgres": {} }),
            "postgres.user",
            "required",
        ),
        (
            "GET /v1/audit?page_token=x",
            Value::Null,
            "page_token",
            "next_page_token",
        ),
        (
            "GET /v1/sessions?resource=D%20B",
            Value::Null,
            "resource",
            "",
        ),
        (
            "GET /v1/lifecycle-events?aftr=1",
            Value::Null,
            "aftr",
            "did you mean `after`?",
        ),
    ] {
        assert_rejected(&gateway, request, body, field, text).await;
    }
}

#[tokio::test]
async fn declared_name_must_not_have_the_form_of_an_id() {
    let gateway = TestGateway::new().await;
    let request = json!({ "document": "{customers: [cus-4tb6y0p2gs], groups: {grp-n5wqaahkx0: {}}}", "dry_run": true });
    let (_, _, plan) = send_rest(&gateway, gateway.admin_token(), "POST /v1/apply", request).await;
    assert_eq!(
        plan["errors"].to_string().matches("form of an ID").count(),
        2,
        "{plan}"
    );
}

#[tokio::test]
async fn every_list_rejects_an_invalid_page_token() {
    let gateway = TestGateway::new().await;
    let all_operations = operations::list_all();
    let lists: Vec<_> = all_operations
        .iter()
        .filter(|rest_operation| {
            rest_operation
                .input
                .get_field_by_name("page_token")
                .is_some()
        })
        .collect();
    assert!(lists.len() >= 9);
    for rest_operation in lists {
        let request = format!("{}?page_token=bogus", request_line(rest_operation, ""));
        assert_rejected(
            &gateway,
            &request,
            Value::Null,
            "page_token",
            "next_page_token",
        )
        .await;
    }
}

#[tokio::test]
async fn every_list_rejects_filters_that_the_store_cannot_take() {
    let gateway = TestGateway::new().await;
    let overlong = "a".repeat(256);
    for operation in operations::list_all() {
        // Sessions are searched in memory.
        if operation.takes_body || operation.name.starts_with("Sessions/") {
            continue;
        }
        for field in ["search", "external_id", "version", "group_ids"] {
            if operation.input.get_field_by_name(field).is_none() {
                continue;
            }
            for value in ["a%00", &overlong] {
                let request = format!("{}?{field}={value}", request_line(&operation, ""));
                assert_rejected(&gateway, &request, Value::Null, field, "").await;
            }
        }
    }
}

#[tokio::test]
async fn invalid_json_is_reported_with_its_position() {
    let gateway = TestGateway::new().await;
    for (body, detail) in [
        (
            "{\n  \"name\": site\n}",
            "request body is not valid JSON: syntax error at line 2, column 11",
        ),
        (
            "{\"name\":",
            "request body is not valid JSON: unexpected end of input at line 1, column 8",
        ),
        (
            r#"{"name": "a", "name": "b"}"#,
            "name: must not be specified more than once",
        ),
        ("[]", "request body must be a JSON object, got an array"),
    ] {
        let (status, _, problem) = send_rest_if_match(
            &gateway,
            gateway.admin_token(),
            "POST /v1/groups",
            Body::from(body),
            "",
        )
        .await;
        assert_eq!((status, problem["detail"].as_str()), (400, Some(detail)));
    }
}
