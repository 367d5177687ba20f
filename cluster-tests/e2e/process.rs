//! Helpers to run third-party servers and clients as child processes.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{ChildGuard, eventually, ports};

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

/// Starts nginx with `http` as the body of its `http` block. It runs as a single process, which
/// matches the one thread that a gateway or agent uses on two CPUs.
pub(crate) fn start_nginx(dir: &Path, name: &str, address: SocketAddr, http: &str) -> ChildGuard {
    let config = format!(
        "daemon off; master_process off; pid {0}/{name}.pid; error_log {0}/{name}.log;\n\
         events {{ worker_connections 4096; }}\nhttp {{ access_log off; {http} }}\n",
        dir.display()
    );
    let file = write_file(dir, &format!("{name}.conf"), &config);
    start_server(Command::new("nginx").args(["-c", &file]), address)
}

/// Starts nginx on the files in `dir`, and adds an `index.html` of 612 bytes.
pub(crate) fn start_web_server(dir: &Path) -> (SocketAddr, ChildGuard) {
    let address = ports::reserve();
    write_file(dir, "index.html", &"x".repeat(612));
    let server = format!(
        "server {{ listen {address}; root {}; keepalive_requests 1000000; }}",
        dir.display()
    );
    (address, start_nginx(dir, "application", address, &server))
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
