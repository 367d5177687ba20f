//! Helpers to run third-party servers and clients as child processes.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{ChildGuard, eventually};

/// Starts a server, and waits until `address` accepts connections.
pub(crate) fn start_server(command: &mut Command, address: SocketAddr) -> ChildGuard {
    let server = ChildGuard::spawn(command.stdin(Stdio::null()))
        .unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    eventually(
        &format!("{command:?} listens"),
        Duration::from_secs(30),
        || TcpStream::connect(address).ok(),
    );
    server
}

/// Writes a file and returns its path.
pub(crate) fn write_file(dir: &Path, name: &str, text: &str) -> String {
    let file = dir.join(name);
    fs::write(&file, text).expect("the temporary file is writable");
    path_str(&file).to_owned()
}

/// Runs a command to completion, and returns its stdout followed by its stderr. Panics if it fails.
pub(crate) fn run_checked(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?} failed: {text}");
    text
}

pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().expect("a temporary path is text")
}
