//! Helpers to run third-party servers and clients as child processes.

use std::{
    ffi::OsStr,
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use warren_testkit::eventually;

#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
}

impl ServerProcess {
    /// Starts `command` and waits until `address` accepts connections.
    pub(crate) fn start(command: &mut Command, address: SocketAddr) -> Self {
        let program = command.get_program().to_owned();
        let child = command.stdin(Stdio::null()).spawn();
        let child =
            child.unwrap_or_else(|error| panic!("{} does not start: {error}", program.display()));
        eventually(
            &format!("{} answers", program.display()),
            Duration::from_secs(30),
            || TcpStream::connect(address).ok(),
        );
        Self { child }
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a loopback address whose port is currently free.
pub(crate) fn free_address() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    listener
        .local_addr()
        .expect("a bound listener has an address")
}

/// Runs a command to completion and panics if it fails.
pub(crate) fn run_checked(program: impl AsRef<OsStr>, args: &[&str]) -> Output {
    let program = program.as_ref();
    let output = Command::new(program).args(args).output();
    let output =
        output.unwrap_or_else(|error| panic!("{} does not start: {error}", program.display()));
    assert!(
        output.status.success(),
        "{} {args:?} failed: {}",
        program.display(),
        combined_output(&output)
    );
    output
}

/// Returns stdout followed by stderr.
pub(crate) fn combined_output(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

pub(crate) fn path_str(path: &Path) -> &str {
    path.to_str().expect("a temporary path is text")
}
