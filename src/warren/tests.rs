//! Tests that keep the documentation and the Grafana files consistent with the code.

use std::path::{Path, PathBuf};

mod config_reference;
mod doc_examples;
mod grafana;
mod layout;
mod reference_tables;

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
