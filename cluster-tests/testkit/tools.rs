//! Checks what a scenario needs on the machine, and skips the scenario if something is missing.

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
    /// A module of Python.
    Python(&'static str),
    Root,
    /// New network and mount namespaces. Needs root, util-linux and iproute2.
    Namespaces,
    /// The library that gives a process another time.
    FakeTime,
}

/// Whether the machine has everything. If not, the scenario must be skipped; see [`skip`].
pub fn are_here(needs: &[Need]) -> bool {
    let missing = missing(needs);
    missing.iter().for_each(|missing| skip(missing));
    missing.is_none()
}

/// The missing requirements, in words.
pub fn missing(needs: &[Need]) -> Option<String> {
    let missing: Vec<_> = needs.iter().filter_map(|need| need.missing()).collect();
    (!missing.is_empty()).then(|| missing.join(", "))
}

/// Prints why a scenario is skipped. Panics with `WARREN_TEST_ALL`, as in CI, where no scenario may be
/// skipped.
pub fn skip(why: &str) {
    assert!(!is_all_wanted(), "skipped, though WARREN_TEST_ALL is set: {why}");
    pass_over(why);
}

/// Like [`skip`], but also in CI without a panic.
pub fn pass_over(why: &str) {
    #[expect(clippy::print_stderr, reason = "for whoever reads why a scenario was passed over")]
    {
        eprintln!("skipped: {why}");
    }
}

/// Whether no scenario may be skipped.
pub fn is_all_wanted() -> bool {
    env::var_os("WARREN_TEST_ALL").is_some()
}

impl Need {
    /// What is missing, in words.
    fn missing(self) -> Option<String> {
        let (is_here, what) = match self {
            Self::Program(name) => (find(name).is_some(), format!("{name} is not installed")),
            Self::Python(module) => (imports(module), format!("Python has no {module}")),
            Self::Root => (rustix::process::geteuid().is_root(), "only root may".to_owned()),
            Self::Namespaces => (namespaces(), "no namespaces of our own can be had".to_owned()),
            Self::FakeTime => (fake_time().is_some(), "libfaketime is not installed".to_owned()),
        };
        (!is_here).then_some(what)
    }
}

/// The path of libfaketime for programs with threads.
pub(crate) fn fake_time() -> Option<PathBuf> {
    let folders = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib64", "/usr/lib"];
    let places = folders.map(|folder| Path::new(folder).join("faketime/libfaketimeMT.so.1"));
    places.into_iter().find(|place| place.exists())
}

fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    // Administrators' programs are not on every user's path.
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
