//! The SDKs are generated from a copy of the OpenAPI document, so that installing them needs no
//! gateway.

use std::{env, fs, path::Path};

use serde_json::Value;

use crate::rest::{openapi, operations};

#[test]
fn sdk_document_matches_the_api() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../sdk/openapi.json");
    let mut document = openapi::build_document(&operations::list_all());
    remove_examples(&mut document["paths"]);
    if env::var_os("UPDATE").is_some() {
        fs::write(&path, format!("{document:#}\n")).unwrap();
    }
    let copy: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    assert!(
        copy == document,
        "sdk/openapi.json is out of date; run `UPDATE=1 cargo test -p warren-admin sdk_document`"
    );
}

/// The generators do not use the examples.
fn remove_examples(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("example");
            fields.values_mut().for_each(remove_examples);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_examples),
        _ => {}
    }
}
