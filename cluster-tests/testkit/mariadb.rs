//! Runs a MariaDB server for one test, or the MySQL server binary that `WARREN_MYSQLD` names.

use std::{
    env,
    fs::{self, File},
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use tempfile::TempDir;

use crate::eventually;

const STARTS_WITHIN: Duration = Duration::from_secs(30);
const SERVER: &str = "/usr/sbin/mariadbd";
const MYSQL: &str = "WARREN_MYSQLD";

/// A server on loopback, with TLS. It stops on drop, or when the test process dies and its wrapper shell
/// reads EOF.
#[derive(Debug)]
pub struct MariaDb {
    dir: TempDir,
    port: u16,
    child: Option<Child>,
}

impl MariaDb {
    /// Starts a server. Panics if MariaDB is not installed.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with extra options such as `--bind-address=0.0.0.0`.
    pub fn start_with(options: &[&str]) -> Self {
        assert!(program().exists(), "MariaDB is not installed");
        let dir = tempfile::Builder::new().prefix("warren-my-").tempdir().expect("a temporary directory");
        let port = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr());
        let mut server = Self { dir, port: port.expect("a free port").port(), child: None };
        let mut make = if is_mysql() {
            let mut make = Command::new(program());
            make.args(["--no-defaults", "--initialize-insecure"]);
            make
        } else {
            let mut make = Command::new("mariadb-install-db");
            make.args(["--no-defaults", "--skip-test-db", "--auth-root-authentication-method=normal"]);
            make
        };
        make.args(["--user=root", &format!("--datadir={}", server.path("data").display())]);
        make.env("TMPDIR", server.dir.path());
        let made = make.output().expect("initialize data directory");
        assert!(made.status.success(), "{made:?}");
        let certified = rcgen::generate_simple_self_signed(["db.corp.internal".to_owned()]);
        let certified = certified.expect("a certificate");
        fs::write(server.path("cert"), certified.cert.pem()).expect("write temporary file");
        fs::write(server.path("key"), certified.signing_key.serialize_pem()).expect("write temporary file");
        server.begin(options);
        server
    }

    fn begin(&mut self, options: &[&str]) {
        let at = |name: &str| self.path(name).display().to_string();
        let mut serve = Command::new("sh");
        serve.args(["-c", r#""$@" & cat >/dev/null; kill -KILL $!; wait"#, "sh"]).arg(program());
        serve.args([
            "--no-defaults",
            "--user=root",
            "--bind-address=127.0.0.1",
            "--innodb-buffer-pool-size=16M",
        ]);
        serve.args(["--innodb-flush-log-at-trx-commit=0", &format!("--port={}", self.port)]);
        serve.args([format!("--datadir={}", at("data")), format!("--socket={}", at("socket"))]);
        serve.args([format!("--ssl-cert={}", at("cert")), format!("--ssl-key={}", at("key"))]);
        if is_mysql() {
            serve.arg("--mysqlx=OFF");
        }
        serve.args(options);
        let log = File::create(self.path("log")).expect("a log can be written");
        // At startup, the server deletes all temporary tables in this directory, including other servers'.
        serve.env("TMPDIR", self.dir.path());
        serve.stdin(Stdio::piped()).stdout(log.try_clone().expect("a file handle")).stderr(log);
        self.child = Some(serve.spawn().expect("mariadbd starts"));
        eventually("MariaDB is ready", STARTS_WITHIN, || self.run("SELECT 1").status.success().then_some(()));
    }

    /// Runs statements as the administrator and returns their output. Panics on failure.
    pub fn sql(&self, statements: &str) -> String {
        let done = self.run(statements);
        assert!(done.status.success(), "{statements}: {done:?}");
        String::from_utf8_lossy(&done.stdout).trim().to_owned()
    }

    fn run(&self, statements: &str) -> Output {
        let mut mariadb = Command::new("mariadb");
        mariadb.args(["--no-defaults", "-N", "-B", "-u", "root", "-e", statements, "-S"]);
        mariadb.arg(self.path("socket")).output().expect("mariadb runs")
    }

    /// Returns the path of the server's self-signed certificate.
    pub fn certificate(&self) -> PathBuf {
        self.path("cert")
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

/// Returns whether the tests use MySQL instead of MariaDB.
pub fn is_mysql() -> bool {
    env::var_os(MYSQL).is_some()
}

fn program() -> PathBuf {
    env::var_os(MYSQL).map_or_else(|| SERVER.into(), PathBuf::from)
}

impl Drop for MariaDb {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(child.stdin.take());
            let _ = child.wait();
        }
    }
}
