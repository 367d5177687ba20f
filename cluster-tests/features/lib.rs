//! Enables the Cargo features that the tests need, so that `cargo test` reuses the libraries of
//! `cargo run`.
//!
//! Cargo builds a crate again, with all of its dependents, if a command selects other features for
//! it. This crate is a default member of the workspace and has no code. `--package warren` builds
//! without it.

// Otherwise, cargo reports it as unused.
use warren_process as _;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    /// Returns a line for each crate that the cargo arguments select, with its version and
    /// features.
    fn list_crates(selection: &[&str]) -> BTreeSet<String> {
        let mut cargo = warren_testkit::cargo();
        cargo
            .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
            .args(selection);
        let output = cargo.output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let text = String::from_utf8(output.stdout).unwrap();
        text.lines()
            .map(|line| line.trim_end_matches("(*)").trim().to_owned())
            .collect()
    }

    #[test]
    fn tests_use_the_same_features_as_the_demo() {
        let demo = list_crates(&["--edges=normal,build"]);
        let tests = list_crates(&["--workspace"]);
        let rebuilt: Vec<_> = demo.difference(&tests).collect();
        assert!(
            rebuilt.is_empty(),
            "add the tests' features of these crates to this package: {rebuilt:#?}"
        );
    }

    #[test]
    fn release_has_no_features_for_tests() {
        let release = list_crates(&["--edges=normal,build", "--package=warren"]);
        let is_for_tests = |line: &&String| {
            line.split([' ', ','])
                .any(|word| word == "test-util" || word == "testing")
        };
        assert_eq!(release.iter().find(is_for_tests), None);
    }
}
