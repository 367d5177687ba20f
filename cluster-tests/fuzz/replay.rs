//! Runs every target on its seeds and its saved corpus.

use std::{fs, panic::catch_unwind, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};

use crate::TARGETS;

/// The largest corpus file, in bytes.
const MAX_CORPUS_BYTES: usize = 100 * 1024;

/// A rejected seed means that the target no longer gets past the parser's first checks.
#[test]
fn every_seed_is_accepted() {
    let mut failed = Vec::new();
    for target in TARGETS {
        for (index, seed) in (target.seeds)().iter().enumerate() {
            if !catch_unwind(|| (target.check)(seed)).unwrap_or(false) {
                failed.push(format!("{} seed {index}", target.name));
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn saved_inputs_violate_no_property() {
    let mut failed = Vec::new();
    for target in TARGETS {
        let file = format!("corpus/{}.base64", target.name);
        let corpus =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&file)).expect(&file);
        assert!(
            (1..=MAX_CORPUS_BYTES).contains(&corpus.len()),
            "{file} has {} bytes",
            corpus.len()
        );
        for (index, line) in corpus.lines().enumerate() {
            let input = BASE64_STANDARD.decode(line).expect(&file);
            if catch_unwind(|| (target.check)(&input)).is_err() {
                failed.push(format!("{file}:{}", index + 1));
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
