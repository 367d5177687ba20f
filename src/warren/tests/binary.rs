//! Runs the `warren` binary.
//!
//! Cargo builds a package's binary during `cargo test` only if the package has an integration test. This one
//! ensures that the binary exists for the end-to-end tests.

use std::process::Command;

#[test]
fn the_program_tells_the_version_of_its_package() {
    let told = Command::new(env!("CARGO_BIN_EXE_warren")).arg("--version").output().unwrap();
    assert!(told.status.success(), "{told:?}");
    assert_eq!(String::from_utf8_lossy(&told.stdout), concat!("warren ", env!("CARGO_PKG_VERSION"), "\n"));
}
