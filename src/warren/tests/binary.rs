//! Runs the built program.
//!
//! Cargo builds a package's program only for a test in this folder. So `cargo test --workspace` builds it beside the other crates,
//! and the scenarios find it done.

use std::process::Command;

#[test]
fn the_program_tells_the_version_of_its_package() {
    let told = Command::new(env!("CARGO_BIN_EXE_warren")).arg("--version").output().unwrap();
    assert!(told.status.success(), "{told:?}");
    assert_eq!(String::from_utf8_lossy(&told.stdout), concat!("warren ", env!("CARGO_PKG_VERSION"), "\n"));
}
