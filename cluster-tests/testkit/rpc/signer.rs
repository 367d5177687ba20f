//! Extracts the gateway's signing key from the store, with the operator key.

use std::fs;

use serde_json::Value;
use warren_identity::{KeyRing, OperatorKey};

use crate::Site;

/// Loads the signing key of a gateway that keeps its store and operator key in its data directory.
pub fn gateway_key(site: &Site) -> KeyRing {
    let data = site.path("gateway").join("data");
    let store = site.run(&[
        "gateway",
        "--data-dir",
        data.to_str().expect("a path"),
        "--export",
        "-",
    ]);
    let rows = store
        .stdout
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let key = rows
        .map(|line| line["row"].clone())
        .find(|row| row["key"] == "key_ring");
    let key = key.expect("a gateway has a key for its tokens");
    let operator = fs::read_to_string(data.join("operator.key")).expect("an operator key");
    let operator = OperatorKey::from_text(&operator).expect("an operator key");
    let sealed = key["value"].as_str().expect("a sealed key is text");
    KeyRing::import(sealed, &operator).expect("the key opens")
}
