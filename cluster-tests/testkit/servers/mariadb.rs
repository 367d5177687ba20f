//! Runs a MariaDB server for one test, or the MySQL server binary that `WARREN_MYSQLD` names. Tests
//! then also use the `mysql` client in the same directory.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
    time::Duration,
};

use tempfile::TempDir;

use super::data_dir_cache;
use crate::{eventually, thread_group::lock};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const MARIADBD_PATH: &str = "/usr/sbin/mariadbd";
/// MariaDB's default is 96 MB for each server. `loose` lets versions without the option start.
const SMALL_LOG: &str = "--loose-innodb-log-file-size=4M";
const MYSQLD_ENV_VAR: &str = "WARREN_MYSQLD";

/// A server on loopback, with TLS. It stops on drop, or when the test process dies and its wrapper
/// shell reads EOF.
#[derive(Debug)]
pub struct MariaDb {
    dir: TempDir,
    port: u16,
    options: Vec<String>,
    child: Mutex<Option<Child>>,
}

impl MariaDb {
    /// Starts a server. Panics if MariaDB is not installed.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with extra options such as `--bind-address=0.0.0.0`.
    pub fn start_with(options: &[&str]) -> Self {
        assert!(server_binary().exists(), "MariaDB is not installed");
        let dir = tempfile::Builder::new()
            .prefix("warren-my-")
            .tempdir()
            .expect("a temporary directory");
        let port = crate::ports::reserve().port();
        let options = options.iter().map(ToString::to_string).collect();
        let server = Self {
            dir,
            port,
            options,
            child: Mutex::default(),
        };
        let mut init = if is_mysql() {
            let mut init = Command::new(server_binary());
            init.args(["--no-defaults", "--initialize-insecure"]);
            init
        } else {
            let mut init = Command::new("mariadb-install-db");
            init.args([
                "--no-defaults",
                "--skip-test-db",
                "--auth-root-authentication-method=normal",
            ]);
            init
        };
        init.args([
            "--user=root",
            SMALL_LOG,
            &format!("--datadir={}", server.path("data").display()),
        ]);
        init.env("TMPDIR", server.dir.path());
        fs::create_dir(server.path("data")).expect("set up temporary directory");
        data_dir_cache::fill(&server.path("data"), &server_binary(), || {
            let output = init.output().expect("initialize data directory");
            assert!(output.status.success(), "{output:?}");
        });
        let certified = rcgen::generate_simple_self_signed(["db.corp.internal".to_owned()]);
        let certified = certified.expect("a certificate");
        fs::write(server.path("cert"), certified.cert.pem()).expect("write temporary file");
        fs::write(server.path("key"), certified.signing_key.serialize_pem())
            .expect("write temporary file");
        server.launch();
        server
    }

    /// Starts or restarts the server process, and waits until it accepts connections.
    pub fn launch(&self) {
        let path_of = |name: &str| self.path(name).display().to_string();
        let mut serve = Command::new("sh");
        serve
            .args(["-c", r#""$@" & cat >/dev/null; kill -KILL $!; wait"#, "sh"])
            .arg(server_binary());
        serve.args([
            "--no-defaults",
            "--user=root",
            "--bind-address=127.0.0.1",
            "--innodb-buffer-pool-size=16M",
            SMALL_LOG,
        ]);
        serve.args([
            "--innodb-flush-log-at-trx-commit=0",
            &format!("--port={}", self.port),
        ]);
        serve.args([
            format!("--datadir={}", path_of("data")),
            format!("--socket={}", path_of("socket")),
        ]);
        serve.arg(format!("--pid-file={}", path_of("pid")));
        serve.args([
            format!("--ssl-cert={}", path_of("cert")),
            format!("--ssl-key={}", path_of("key")),
        ]);
        if is_mysql() {
            serve.arg("--mysqlx=OFF");
        }
        serve.args(&self.options);
        let log = File::create(self.path("log")).expect("a log can be written");
        // At startup, the server deletes all temporary tables in this directory, including other
        // servers'.
        serve.env("TMPDIR", self.dir.path());
        serve
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a file handle"))
            .stderr(log);
        let child = serve.spawn().expect("mariadbd starts");
        *lock(&self.child) = Some(child);
        eventually("MariaDB is ready", START_TIMEOUT, || {
            self.run_client("SELECT 1").status.success().then_some(())
        });
    }

    /// Stops the server cleanly, so that [`Self::launch`] finds every change.
    pub fn shut_down(&self) {
        self.sql("SHUTDOWN");
        eventually("MariaDB has stopped", START_TIMEOUT, || {
            (!self.path("pid").exists()).then_some(())
        });
        self.kill();
    }

    fn kill(&self) {
        let child = lock(&self.child).take();
        if let Some(mut child) = child {
            drop(child.stdin.take());
            let _ = child.wait();
        }
    }

    /// Runs statements as the administrator and returns their output. Panics on failure.
    pub fn sql(&self, statements: &str) -> String {
        let output = self.run_client(statements);
        assert!(output.status.success(), "{statements}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn run_client(&self, statements: &str) -> Output {
        let mut client = mysql_client(&["-u", "root", "-e", statements, "-S"]);
        client
            .arg(self.path("socket"))
            .output()
            .expect("the client runs")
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
    env::var_os(MYSQLD_ENV_VAR).is_some()
}

/// Returns the server's own client, in batch mode and without column names. `options` are those of
/// `mariadb`, and are translated for `mysql`.
pub fn mysql_client(options: &[&str]) -> Command {
    let program = if is_mysql() {
        server_binary().with_file_name("mysql")
    } else {
        "mariadb".into()
    };
    let mut client = Command::new(program);
    client
        .args(["--no-defaults", "-N", "-B"])
        .args(is_mysql().then_some("--commands"));
    client.args(options.iter().map(|&option| match option {
        "--ssl-verify-server-cert" if is_mysql() => "--ssl-mode=VERIFY_IDENTITY",
        "--skip-ssl-verify-server-cert" if is_mysql() => "--ssl-mode=VERIFY_CA",
        "--skip-ssl" if is_mysql() => "--ssl-mode=DISABLED",
        option => option,
    }));
    client
}

/// Like [`mysql_client`], as a shell command. No option may contain a single quote.
pub fn mysql_shell_command(options: &[&str]) -> String {
    let client = mysql_client(options);
    let words = [client.get_program()].into_iter().chain(client.get_args());
    words
        .map(|word| format!("'{}'", word.display()))
        .collect::<Vec<_>>()
        .join(" ")
}

fn server_binary() -> PathBuf {
    env::var_os(MYSQLD_ENV_VAR).map_or_else(|| MARIADBD_PATH.into(), PathBuf::from)
}

impl Drop for MariaDb {
    fn drop(&mut self) {
        self.kill();
    }
}
