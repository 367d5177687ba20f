//! Runs a HashiCorp Vault server for one test.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    eventually,
    requirements::{self, Requirement},
};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const ROOT_TOKEN: &str = "root-token-of-a-test";

/// An unsealed in-memory server on loopback, with TLS. It stops on drop, or when the test process
/// dies and its wrapper shell reads EOF.
#[derive(Debug)]
pub struct VaultServer {
    dir: TempDir,
    port: u16,
    child: Child,
}

impl VaultServer {
    /// Starts a server. Panics if `vault` is not installed.
    pub fn start() -> Self {
        requirements::require(&[Requirement::Program("vault")]);
        let dir = tempfile::Builder::new()
            .prefix("warren-vault-")
            .tempdir()
            .expect("a temporary directory");
        let port = crate::ports::reserve().port();
        let mut serve = Command::new("sh");
        serve.args([
            "-c",
            r#""$@" & echo $! >pid; cat >/dev/null; kill -KILL $!; wait"#,
            "sh",
            "vault",
        ]);
        serve.args([
            "server",
            "-dev",
            "-dev-tls",
            "-dev-no-store-token",
            "-dev-root-token-id",
            ROOT_TOKEN,
        ]);
        serve.arg(format!("-dev-listen-address=127.0.0.1:{port}"));
        serve.arg(format!("-dev-tls-cert-dir={}", dir.path().display()));
        let log = File::create(dir.path().join("log")).expect("a log can be written");
        serve.current_dir(dir.path()).env("HOME", dir.path());
        serve
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a file handle"))
            .stderr(log);
        let server = Self {
            child: serve.spawn().expect("vault starts"),
            dir,
            port,
        };
        let is_ready = || server.run_cli(&["status"]).status.success().then_some(());
        eventually("Vault is ready", START_TIMEOUT, is_ready);
        server
    }

    /// Runs `vault` with the root token and returns its output. Panics on failure.
    pub fn run(&self, args: &[&str]) -> String {
        let output = self.run_cli(args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn run_cli(&self, args: &[&str]) -> Output {
        let mut vault = Command::new("vault");
        vault
            .env("VAULT_ADDR", self.url())
            .env("VAULT_CACERT", self.ca())
            .env("VAULT_TOKEN", ROOT_TOKEN);
        vault
            .env("HOME", self.dir.path())
            .args(args)
            .output()
            .expect("vault runs")
    }

    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// Returns the path of the server's CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.path().join("vault-ca.pem")
    }

    /// Suspends the server with SIGSTOP, or resumes it with SIGCONT.
    pub fn set_frozen(&self, is_frozen: bool) {
        let pid = fs::read_to_string(self.dir.path().join("pid")).expect("read pid file");
        let pid = Pid::from_raw(pid.trim().parse().expect("a number")).expect("a process");
        kill_process(
            pid,
            if is_frozen {
                Signal::STOP
            } else {
                Signal::CONT
            },
        )
        .expect("signal the server");
    }

    /// The server's whole log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for VaultServer {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}
