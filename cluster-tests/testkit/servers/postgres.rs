//! Runs a real PostgreSQL server for one test: the newest that Debian has installed, or the one in
//! the directory that `WARREN_POSTGRES_BIN` names.

use std::{
    env,
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use tempfile::TempDir;

use super::data_dir_cache;
use crate::{eventually, thread_group::lock};

/// Major versions to look for in Debian's install paths. The newest installed one is used.
const VERSIONS: std::ops::RangeInclusive<u32> = 12..=19;
/// The superuser, which needs no password on the Unix socket.
const USER: &str = "warren";
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A server on a Unix socket in a temporary directory. It stops on drop, or when the test process
/// dies and its wrapper shell reads EOF.
#[derive(Debug)]
pub struct Postgres {
    dir: TempDir,
    bin: PathBuf,
    port: u16,
    settings: Vec<String>,
    child: Mutex<Option<Child>>,
}

impl Postgres {
    /// Starts a server with `settings` such as `listen_addresses=127.0.0.1`. Panics if PostgreSQL
    /// is not installed.
    pub fn start(settings: &[&str]) -> Self {
        Self::start_at(crate::ports::reserve().port(), settings)
    }

    /// Like [`Self::start`], on the given port.
    pub fn start_at(port: u16, settings: &[&str]) -> Self {
        let mut dirs = VERSIONS
            .rev()
            .map(|version| PathBuf::from(format!("/usr/lib/postgresql/{version}/bin")));
        let bin = env::var_os("WARREN_POSTGRES_BIN").map(PathBuf::from);
        let bin = bin
            .or_else(|| dirs.find(|folder| folder.join("postgres").exists()))
            .expect("PostgreSQL is not installed");
        let dir = tempfile::Builder::new()
            .prefix("warren-pg-")
            .tempdir()
            .expect("a temporary directory");
        // The server runs as another user.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755))
            .expect("set up temporary directory");
        let settings = settings.iter().map(ToString::to_string).collect();
        let server = Self {
            dir,
            bin,
            port,
            settings,
            child: Mutex::default(),
        };
        for folder in [server.data_dir(), server.socket_dir()] {
            fs::create_dir(&folder).expect("set up temporary directory");
            server.chown_to_server_user(&folder);
        }
        server.init_data_dir();
        server.launch();
        server
    }

    fn init_data_dir(&self) {
        data_dir_cache::fill(&self.data_dir(), &self.bin.join("postgres"), || {
            let mut initdb = self.command_as_server_user(&self.bin.join("initdb"));
            initdb.args([
                "--no-sync",
                "--auth=trust",
                "--encoding=UTF8",
                "--locale=C.UTF-8",
                "--username",
                USER,
            ]);
            initdb.arg("-D").arg(self.data_dir());
            let output = initdb.output().expect("initdb runs");
            assert!(output.status.success(), "{output:?}");
        });
    }

    /// Starts or restarts the server process, and waits until it accepts connections.
    pub fn launch(&self) {
        let mut serve = self.command_as_server_user(Path::new("sh"));
        serve.args(["-c", r#""$@" & cat >/dev/null; kill -QUIT $!; wait"#, "sh"]);
        serve
            .arg(self.bin.join("postgres"))
            .arg("-D")
            .arg(self.data_dir());
        let sockets = format!("unix_socket_directories={}", self.socket_dir().display());
        let port = format!("port={}", self.port);
        let fixed = [
            "fsync=off",
            "max_connections=300",
            "listen_addresses=",
            &sockets,
            &port,
        ];
        for setting in fixed
            .into_iter()
            .chain(self.settings.iter().map(String::as_str))
        {
            serve.args(["-c", setting]);
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"));
        let log = log.expect("a log can be written");
        serve
            .stdin(Stdio::piped())
            .stdout(log.try_clone().expect("a file handle"))
            .stderr(log);
        let child = serve.spawn().expect("postgres starts");
        *lock(&self.child) = Some(child);
        eventually("PostgreSQL is ready", START_TIMEOUT, || {
            let mut pg_isready = Command::new(self.bin.join("pg_isready"));
            pg_isready.args([
                "-q",
                "-U",
                USER,
                "-d",
                "postgres",
                "-p",
                &self.port.to_string(),
                "-h",
            ]);
            pg_isready
                .arg(self.socket_dir())
                .status()
                .ok()
                .filter(|status| status.success())
        });
    }

    /// Stops the server immediately, closing all connections.
    pub fn stop(&self) {
        let child = lock(&self.child).take();
        if let Some(mut child) = child {
            drop(child.stdin.take());
            let _ = child.wait();
        }
    }

    /// Restarts the server as a hot standby that has no primary. [`Self::promote`] ends that.
    pub fn restart_as_standby(&self) {
        self.stop();
        let signal = self.data_dir().join("standby.signal");
        fs::write(&signal, "").expect("write temporary file");
        self.chown_to_server_user(&signal);
        self.launch();
    }

    /// Makes a standby that stops replicating at this point. See [`Self::fail_over`].
    pub fn create_lagging_replica(&self) {
        let mut backup = Command::new(self.bin.join("pg_basebackup"));
        backup.args([
            "--checkpoint=fast",
            "--no-sync",
            "-U",
            USER,
            "-p",
            &self.port.to_string(),
            "-h",
        ]);
        let output = backup
            .arg(self.socket_dir())
            .arg("-D")
            .arg(self.replica_dir())
            .output();
        let output = output.expect("pg_basebackup runs");
        assert!(output.status.success(), "{output:?}");
        self.chown_to_server_user(&self.replica_dir());
    }

    /// Replaces the server with its lagging replica, which stays read-only until [`Self::promote`].
    pub fn fail_over(&self) {
        self.stop();
        fs::remove_dir_all(self.data_dir()).expect("remove temporary directory");
        fs::rename(self.replica_dir(), self.data_dir()).expect("rename temporary directory");
        self.restart_as_standby();
    }

    pub fn promote(&self) {
        self.sql("SELECT pg_promote()");
    }

    /// Creates a database and returns its URL.
    pub fn create_database(&self, name: &str) -> String {
        self.sql(&format!("CREATE DATABASE {name}"));
        self.url(name)
    }

    /// Enables TLS and allows network clients according to `hba_rule`, a line of `pg_hba.conf`.
    pub fn enable_tls(&self, hba_rule: &str) {
        let certified = rcgen::generate_simple_self_signed(["db.corp.internal".to_owned()]);
        let certified = certified.expect("a certificate");
        let files = [
            ("server.crt", certified.cert.pem()),
            ("server.key", certified.signing_key.serialize_pem()),
            ("pg_hba.conf", format!("local all all trust\n{hba_rule}\n")),
        ];
        for (name, text) in files {
            let path = self.data_dir().join(name);
            fs::write(&path, text).expect("write temporary file");
            fs::set_permissions(&path, Permissions::from_mode(0o600))
                .expect("write temporary file");
            self.chown_to_server_user(&path);
        }
        self.sql("ALTER SYSTEM SET ssl = on");
        self.sql("SELECT pg_reload_conf()");
    }

    /// Runs one statement as the administrator.
    pub fn sql(&self, statement: &str) {
        let mut psql = Command::new(self.bin.join("psql"));
        psql.args([
            "-q",
            "-X",
            "-U",
            USER,
            "-p",
            &self.port.to_string(),
            "-c",
            statement,
            "-h",
        ]);
        let output = psql
            .arg(self.socket_dir())
            .arg("postgres")
            .output()
            .expect("psql runs");
        assert!(output.status.success(), "{statement}: {output:?}");
    }

    /// Returns a URL that connects to `database` over the Unix socket.
    pub fn url(&self, database: &str) -> String {
        format!(
            "postgres://{USER}@localhost:{}/{database}?host={}",
            self.port,
            self.socket_dir().display()
        )
    }

    /// Returns the path of a bundled tool, such as `psql`.
    pub fn tool_path(&self, name: &str) -> PathBuf {
        self.bin.join(name)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The server's whole log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Returns the server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Makes the server's user the owner of a file or directory.
    pub fn chown_to_server_user(&self, path: &Path) {
        if is_root() {
            let status = Command::new("chown")
                .args(["-R", "postgres:"])
                .arg(path)
                .status();
            assert!(status.expect("chown runs").success());
        }
    }

    fn replica_dir(&self) -> PathBuf {
        self.dir.path().join("replica")
    }

    fn socket_dir(&self) -> PathBuf {
        self.dir.path().join("run")
    }

    /// PostgreSQL refuses to run as root.
    pub(crate) fn command_as_server_user(&self, program: &Path) -> Command {
        if !is_root() {
            return Command::new(program);
        }
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
            .arg(program);
        command.current_dir(self.dir.path());
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}
