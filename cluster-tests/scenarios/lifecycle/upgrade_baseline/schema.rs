//! Checks that every field, enum value and method of each release's `.proto` files still exists,
//! with the same name, number and type. Additions are allowed.

use std::{collections::BTreeSet, fs, path::Path};

use super::{ADVICE, ReleaseFixtures};

#[test]
fn protobuf_schema_has_only_additions() {
    let mut current = BTreeSet::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto")).unwrap() {
        let path = entry.unwrap().path();
        if path
            .extension()
            .is_some_and(|extension| extension == "proto")
        {
            current.extend(declarations(&fs::read_to_string(path).unwrap()));
        }
    }
    let lines: Vec<_> = current.iter().map(|line| format!("{line}\n")).collect();
    for (release, pinned) in ReleaseFixtures::read_all("protobuf-schema.txt", &lines.concat()) {
        let version = release.version;
        assert!(
            pinned.contains("warren.v1.Peer: rpc Append("),
            "{version} lacks the peer service"
        );
        let missing: Vec<_> = pinned
            .lines()
            .filter(|line| !current.contains(*line))
            .collect();
        assert!(
            missing.is_empty(),
            "changed or removed since {version}: {missing:#?}\n{ADVICE}"
        );
    }
}

#[test]
fn declarations_have_their_scope_and_no_comments_or_options() {
    let source = r#"
        package p.v1;
        message A {
          // A comment; with { punctuation.
          oneof kind { string b = 1 [deprecated = true]; }
          reserved 2;
        }
        service S {
          rpc Get(A) returns (stream A) { option (google.api.http) = { get: "/v1/{b}" }; }
        }"#;
    assert_eq!(
        declarations(source),
        [
            "p.v1.A.kind: string b = 1",
            "p.v1.S: rpc Get(A) returns (stream A)"
        ]
    );
}

/// Lists a file's fields, enum values and methods as `SCOPE: DECLARATION`.
fn declarations(source: &str) -> Vec<String> {
    let code: Vec<_> = source
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect();
    let mut scopes = Vec::new();
    let mut found = Vec::new();
    for part in code.join(" ").split_inclusive(['{', '}', ';']) {
        let text = part.split(['[', '{', '}', ';']).next().unwrap_or_default();
        let words: Vec<_> = text.split_whitespace().collect();
        if let ["rpc", ..] | [_, "=", _] | [_, _, .., "=", _] = words[..]
            && !matches!(words[0], "syntax" | "option")
        {
            found.push(format!("{}: {}", scopes.join("."), words.join(" ")));
        }
        if part.ends_with('{') || words.first() == Some(&"package") {
            scopes.push(words.get(1).copied().unwrap_or_default().to_owned());
        } else if part.ends_with('}') {
            scopes.pop();
        }
    }
    found
}
