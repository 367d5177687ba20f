//! Checks that the machine has the programs and privileges that a test needs.
//!
//! A test with such a requirement is marked `#[ignore = "needs ..."]`. When it runs without the
//! requirement, it fails. It never returns early.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A requirement that the harness cannot provide itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requirement {
    /// A program on the path.
    Program(&'static str),
    /// A Python module.
    Python(&'static str),
    Root,
    /// New network and mount namespaces. Needs root, util-linux and iproute2.
    Namespaces,
    /// libfaketime.
    FakeTime,
}

/// Checks that the machine meets all requirements.
///
/// # Panics
///
/// Panics with a list of the missing requirements.
#[track_caller]
pub fn require(requirements: &[Requirement]) {
    if let Some(missing) = missing(requirements) {
        panic!("this test cannot run: {missing}");
    }
}

/// Describes the missing requirements, if any.
pub fn missing(requirements: &[Requirement]) -> Option<String> {
    let missing: Vec<_> = requirements
        .iter()
        .filter_map(|requirement| requirement.missing())
        .collect();
    (!missing.is_empty()).then(|| missing.join(", "))
}

impl Requirement {
    /// Describes the requirement if it is not met.
    fn missing(self) -> Option<String> {
        let (is_met, message) = match self {
            Self::Program(name) => (
                find_program(name).is_some(),
                format!("{name} is not installed"),
            ),
            Self::Python(module) => (
                python_can_import(module),
                format!("Python module {module} is not installed"),
            ),
            Self::Root => (
                rustix::process::geteuid().is_root(),
                "root privileges are required".to_owned(),
            ),
            Self::Namespaces => (
                can_create_namespaces(),
                "cannot create network and mount namespaces".to_owned(),
            ),
            Self::FakeTime => (
                libfaketime_path().is_some(),
                "libfaketime is not installed".to_owned(),
            ),
        };
        (!is_met).then_some(message)
    }
}

/// Returns the path of the thread-safe build of libfaketime.
pub(crate) fn libfaketime_path() -> Option<PathBuf> {
    let dirs = [
        "/usr/lib/x86_64-linux-gnu",
        "/usr/lib/aarch64-linux-gnu",
        "/usr/lib64",
        "/usr/lib",
    ];
    let paths = dirs.map(|dir| Path::new(dir).join("faketime/libfaketimeMT.so.1"));
    paths.into_iter().find(|path| path.exists())
}

pub(crate) fn find_program(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // The sbin directories are not on every user's path.
    let dirs = env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(program)).find(|file| file.exists())
}

fn python_can_import(module: &str) -> bool {
    let probe = Command::new("python3")
        .args(["-c", &format!("import {module}")])
        .stderr(Stdio::null())
        .status();
    probe.is_ok_and(|status| status.success())
}

fn can_create_namespaces() -> bool {
    let mut probe = Command::new("unshare");
    probe
        .args(["--net", "--mount", "--", "ip", "link", "set", "lo", "up"])
        .stdin(Stdio::null());
    probe.stdout(Stdio::null()).stderr(Stdio::null());
    probe.status().is_ok_and(|status| status.success())
}
