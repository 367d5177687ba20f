//! Runs the `warren` binary.
//!
//! Cargo builds a package's binary during `cargo test` only if the package has an integration test.
//! This one ensures that the binary exists for the end-to-end tests.

use std::process::Command;

#[test]
fn version_flag_prints_package_version() {
    let output = Command::new(env!("CARGO_BIN_EXE_warren"))
        .arg("--version")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        concat!("warren ", env!("CARGO_PKG_VERSION"), "\n")
    );
}
