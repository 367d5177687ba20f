//! Checks that the REST API still serves a client that was written for any earlier release.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::{Value, json};

use super::{ADVICE, ReleaseFixtures};

/// Whether a client sends or receives the values of a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Request,
    Response,
}

/// Collects the breaking changes between two OpenAPI documents.
struct DocumentComparison<'a> {
    old: &'a Value,
    new: &'a Value,
    /// The pairs of references that have been compared. Schemas may be recursive.
    visited: BTreeSet<(&'a str, &'a str, Direction)>,
    changes: Vec<String>,
}

#[test]
fn openapi_document_has_no_breaking_changes() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/openapi.json");
    let text = fs::read_to_string(path).unwrap();
    let current = serde_json::from_str(&text).unwrap();
    for (release, pinned) in ReleaseFixtures::read_all("openapi.json", &text) {
        let changes = breaking_changes(&serde_json::from_str(&pinned).unwrap(), &current);
        assert!(
            changes.is_empty(),
            "since {}: {changes:#?}\n{ADVICE}",
            release.version
        );
    }
}

#[test]
fn only_changes_that_break_a_client_are_reported() {
    let body = |name: &str| {
        let schema = json!({"$ref": format!("#/components/schemas/{name}")});
        json!({"content": {"json": {"schema": schema}}})
    };
    let old = json!({
        "paths": {"/a": {"put": {
            "operationId": "putA",
            "parameters": [{"in": "query", "name": "q", "schema": {"type": "string"}}],
            "requestBody": body("In"),
            "responses": {"200": body("Out")},
        }}},
        "components": {"schemas": {
            "In": {"properties": {"size": {"type": "integer", "minimum": 1, "maximum": 9}}},
            "Out": {"required": ["tags"], "properties": {
                "tags": {"items": {"enum": ["a", "b"]}},
                "next": {"$ref": "#/components/schemas/Out"},
            }},
        }},
    });
    let put = "/paths/~1a/put";
    let query = "/paths/~1a/put/parameters/0";
    let input = "/components/schemas/In";
    let size = "/components/schemas/In/properties/size";
    let output = "/components/schemas/Out";
    let fields = "/components/schemas/Out/properties";
    let tag = "/components/schemas/Out/properties/tags/items";
    let with_parameter = |required: bool| {
        let added = json!({"in": "header", "name": "q", "required": required});
        json!([old.pointer(query), added])
    };
    for (pointer, key, value, is_breaking) in [
        ("/paths", "/a", Value::Null, true),
        ("/paths", "/b", json!({"get": {}}), false),
        ("/paths/~1a", "put", Value::Null, true),
        (put, "operationId", json!("setA"), true),
        (put, "description", json!("Sets A."), false),
        (put, "parameters", json!([]), true),
        (put, "parameters", with_parameter(true), true),
        (put, "parameters", with_parameter(false), false),
        (put, "requestBody", Value::Null, true),
        (put, "responses", json!({"201": body("Out")}), true),
        ("/paths/~1a/put/requestBody", "required", json!(true), true),
        (query, "required", json!(true), true),
        (query, "schema", json!({"type": "integer"}), true),
        (input, "required", json!(["size"]), true),
        (input, "additionalProperties", json!(false), true),
        (size, "format", json!("int32"), true),
        (size, "maximum", json!(8), true),
        (size, "maximum", json!(10), false),
        (size, "minimum", json!(2), true),
        (size, "minimum", Value::Null, false),
        (size, "enum", json!([1]), true),
        (output, "required", json!([]), true),
        (output, "required", json!(["tags", "next"]), false),
        (fields, "next", Value::Null, true),
        (fields, "added", json!({}), false),
        (tag, "enum", json!(["a"]), true),
        (tag, "enum", json!(["a", "b", "c"]), false),
    ] {
        let case = format!("{pointer}: {key} = {value}");
        let mut new = old.clone();
        new.pointer_mut(pointer).unwrap()[key] = value;
        let changes = breaking_changes(&old, &new);
        assert_eq!(!changes.is_empty(), is_breaking, "{case}: {changes:?}");
    }
}

fn breaking_changes(old: &Value, new: &Value) -> Vec<String> {
    let mut comparison = DocumentComparison {
        old,
        new,
        visited: BTreeSet::new(),
        changes: Vec::new(),
    };
    for (at, old, new) in comparison.pair_entries("path", &old["paths"], &new["paths"]) {
        for (at, old, new) in comparison.pair_entries(&at, old, new) {
            comparison.compare_operation(&at, old, new);
        }
    }
    comparison.changes
}

impl<'a> DocumentComparison<'a> {
    fn report_if(&mut self, is_breaking: bool, at: &str, change: &str) {
        if is_breaking {
            self.changes.push(format!("{at}: {change}"));
        }
    }

    /// Returns the location and both values of each key that two objects share, and reports the
    /// keys that only `old` has.
    fn pair_entries(
        &mut self,
        at: &str,
        old: &'a Value,
        new: &'a Value,
    ) -> Vec<(String, &'a Value, &'a Value)> {
        let mut pairs = Vec::new();
        for (key, old) in old.as_object().into_iter().flatten() {
            let at = format!("{at} {key}");
            match &new[key] {
                Value::Null => self.report_if(true, &at, "removed"),
                new => pairs.push((at, old, new)),
            }
        }
        pairs
    }

    fn compare_operation(&mut self, at: &str, old: &'a Value, new: &'a Value) {
        // Generated clients name their methods after it.
        self.report_if(old["operationId"] != new["operationId"], at, "ID changed");
        for parameter in items(&old["parameters"]) {
            let at = format!("{at} {}", parameter["name"]);
            match find_parameter(new, parameter) {
                Value::Null => self.report_if(true, &at, "removed"),
                new => self.compare_schema(
                    &at,
                    &parameter["schema"],
                    &new["schema"],
                    Direction::Request,
                ),
            }
        }
        for parameter in items(&new["parameters"]) {
            let at = format!("{at} {}", parameter["name"]);
            self.compare_required(&at, find_parameter(old, parameter), parameter);
        }
        let body = format!("{at} request");
        let old_body = &old["requestBody"];
        let new_body = &new["requestBody"];
        self.compare_required(&body, old_body, new_body);
        self.compare_content(&body, old_body, new_body, Direction::Request);
        for (at, old, new) in self.pair_entries(at, &old["responses"], &new["responses"]) {
            self.compare_content(&at, old, new, Direction::Response);
        }
    }

    fn compare_required(&mut self, at: &str, old: &Value, new: &Value) {
        let is_new = new["required"] == true && old["required"] != true;
        self.report_if(is_new, at, "became required");
    }

    fn compare_content(&mut self, at: &str, old: &'a Value, new: &'a Value, direction: Direction) {
        for key in ["content", "headers"] {
            for (at, old, new) in self.pair_entries(at, &old[key], &new[key]) {
                self.compare_schema(&at, &old["schema"], &new["schema"], direction);
            }
        }
    }

    fn compare_schema(&mut self, at: &str, old: &'a Value, new: &'a Value, direction: Direction) {
        if let Some(old) = old["$ref"].as_str()
            && let Some(new) = new["$ref"].as_str()
            && !self.visited.insert((old, new, direction))
        {
            return;
        }
        let old = resolve(self.old, old);
        let new = resolve(self.new, new);
        // The document has no combined schemas, so any change to one counts as breaking.
        for key in ["type", "format", "oneOf", "anyOf", "allOf"] {
            self.report_if(old[key] != new[key], at, &format!("{key} changed"));
        }
        if new["enum"].is_array() {
            self.report_missing(at, &old["enum"], &new["enum"], "was removed");
        }
        match direction {
            Direction::Request => self.compare_constraints(at, old, new),
            Direction::Response => {
                self.report_missing(at, &old["required"], &new["required"], "became optional");
            }
        }
        for (at, old, new) in self.pair_entries(at, &old["properties"], &new["properties"]) {
            self.compare_schema(&at, old, new, direction);
        }
        for key in ["items", "additionalProperties", "propertyNames"] {
            if old[key].is_object() {
                self.compare_schema(&format!("{at} {key}"), &old[key], &new[key], direction);
            }
        }
    }

    /// Reports the constraints that could reject a request that used to be valid.
    fn compare_constraints(&mut self, at: &str, old: &Value, new: &Value) {
        self.report_missing(at, &new["required"], &old["required"], "became required");
        for (key, limit) in new.as_object().into_iter().flatten() {
            let before = &old[key];
            let is_stricter = match key.as_str() {
                "maximum" | "maxLength" | "maxItems" => {
                    before.is_null() || limit.as_f64() < before.as_f64()
                }
                "minimum" | "minLength" | "minItems" => limit.as_f64() > before.as_f64(),
                "enum" | "propertyNames" => before.is_null(),
                "pattern" => limit != before,
                "additionalProperties" => *limit == false && limit != before,
                _ => false,
            };
            self.report_if(is_stricter, at, &format!("{key} became stricter"));
        }
    }

    /// Reports each item of the list `all` that the list `other` lacks.
    fn report_missing(&mut self, at: &str, all: &Value, other: &Value, change: &str) {
        for item in items(all) {
            self.report_if(
                !items(other).contains(item),
                at,
                &format!("{item} {change}"),
            );
        }
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the operation's parameter with the name and location of `wanted`, or null.
fn find_parameter<'a>(operation: &'a Value, wanted: &Value) -> &'a Value {
    let mut parameters = items(&operation["parameters"]).iter();
    let found = parameters.find(|it| it["name"] == wanted["name"] && it["in"] == wanted["in"]);
    found.unwrap_or(&Value::Null)
}

fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    match schema["$ref"].as_str() {
        Some(reference) => document.pointer(&reference[1..]).unwrap(),
        None => schema,
    }
}
