//! Checks that the machine has the programs and privileges that a test needs.
//!
//! A test with such a requirement is marked `#[ignore = "needs ..."]`. When it runs without the requirement,
//! it fails. It never returns early.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A requirement that the harness cannot provide itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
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
pub fn require(needs: &[Need]) {
    if let Some(missing) = missing(needs) {
        panic!("this test cannot run: {missing}");
    }
}

/// Describes the missing requirements, if any.
pub fn missing(needs: &[Need]) -> Option<String> {
    let missing: Vec<_> = needs.iter().filter_map(|need| need.missing()).collect();
    (!missing.is_empty()).then(|| missing.join(", "))
}

impl Need {
    /// Describes the requirement if it is not met.
    fn missing(self) -> Option<String> {
        let (is_here, what) = match self {
            Self::Program(name) => (find(name).is_some(), format!("{name} is not installed")),
            Self::Python(module) => (imports(module), format!("Python module {module} is not installed")),
            Self::Root => (rustix::process::geteuid().is_root(), "root privileges are required".to_owned()),
            Self::Namespaces => (namespaces(), "cannot create network and mount namespaces".to_owned()),
            Self::FakeTime => (fake_time().is_some(), "libfaketime is not installed".to_owned()),
        };
        (!is_here).then_some(what)
    }
}

/// Returns the path of the thread-safe build of libfaketime.
pub(crate) fn fake_time() -> Option<PathBuf> {
    let folders = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    let places = folders.map(|folder| Path::new(folder).join("faketime/libfaketimeMT.so.1"));
    places.into_iter().find(|place| place.exists())
}

fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // The sbin directories are not on every user's path.
    let folders = env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    folders.map(|folder| folder.join(program)).find(|file| file.exists())
}

fn imports(module: &str) -> bool {
    let tried =
        Command::new("python3").args(["-c", &format!("import {module}")]).stderr(Stdio::null()).status();
    tried.is_ok_and(|status| status.success())
}

fn namespaces() -> bool {
    let mut tried = Command::new("unshare");
    tried.args(["--net", "--mount", "--", "ip", "link", "set", "lo", "up"]).stdin(Stdio::null());
    tried.stdout(Stdio::null()).stderr(Stdio::null());
    tried.status().is_ok_and(|status| status.success())
}
