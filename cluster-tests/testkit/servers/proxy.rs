//! Runs Squid, Tinyproxy or Dante as a forward proxy on loopback. Each requires a user name and
//! password.

use std::{
    fs::{self, File, Permissions},
    net::{SocketAddr, TcpStream},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use crate::{
    eventually,
    requirements::{self, Requirement},
};

/// The user that the proxies accept.
pub const USER: &str = "warren";
/// tinyproxy accepts only letters, dots and dashes.
pub const PASSWORD: &str = "open.sesame";
/// [`PASSWORD`] in a URL, partly percent-encoded.
pub const PASSWORD_IN_URL: &str = "open%2Esesame";

/// A host name that only Squid can resolve, to 127.0.0.1.
pub const HOST_BEHIND_SQUID: &str = "service.warren.test";

/// Hashes of [`PASSWORD`], for squid's helper and for a system account.
const PASSWORD_APR1: &str = "$apr1$warren00$j8qJdRYVNFkJrfeyANRYO/";
const PASSWORD_SHA512: &str = "$6$warren00$XKt7nvRrQCI6UMpgvizc04kDXvjcO.7hlXKXwiq9x93AZw/utMc7uKOMsZxhRz3kIER7VD1QTVC8SHPoJ35eA/";
const REJECTING_MARKER: &str = "rejecting";
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyKind {
    /// HTTP CONNECT.
    Squid,
    /// HTTP CONNECT.
    Tinyproxy,
    /// SOCKS5.
    Dante,
}

impl ProxyKind {
    fn requirements(self) -> &'static [Requirement] {
        match self {
            Self::Squid => &[Requirement::Program("squid")],
            Self::Tinyproxy => &[Requirement::Program("tinyproxy")],
            // Dante's accounts need a mount namespace.
            Self::Dante => &[Requirement::Program("danted"), Requirement::Root],
        }
    }
}

/// A proxy in the foreground, with its own directory. Killed when dropped.
#[derive(Debug)]
pub struct Proxy {
    kind: ProxyKind,
    address: SocketAddr,
    child: Child,
    dir: TempDir,
}

impl Proxy {
    /// Starts a proxy and waits until it listens. Panics if it is not installed.
    pub fn start(kind: ProxyKind) -> Self {
        requirements::require(kind.requirements());
        let dir = tempfile::Builder::new()
            .prefix("warren-proxy-")
            .tempdir()
            .expect("a temporary directory");
        // Squid and dante switch to users of their own.
        fs::set_permissions(dir.path(), Permissions::from_mode(0o777))
            .expect("set up temporary directory");
        let address = crate::ports::reserve();
        let child = launch(kind, address, dir.path())
            .unwrap_or_else(|| panic!("{kind:?} does not start:\n{}", read_logs(dir.path())));
        Self {
            kind,
            address,
            child,
            dir,
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL without user and password.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.address)
    }

    /// The URL with a login, such as `user:password`.
    pub fn url_with_login(&self, login: &str) -> String {
        format!("{}://{login}@{}", self.scheme(), self.address)
    }

    /// The URL with the valid login, percent-encoded.
    pub fn authenticated_url(&self) -> String {
        self.url_with_login(&format!("{USER}:{PASSWORD_IN_URL}"))
    }

    /// Sends SIGKILL to all processes of the proxy, which ends every connection through it.
    pub fn kill(&mut self) {
        if let Some(group) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.child.wait();
    }

    /// Starts the proxy again at the same address.
    pub fn restart(&mut self) {
        self.kill();
        let started = eventually(
            &format!("{:?} has its port again", self.kind),
            START_TIMEOUT,
            || launch(self.kind, self.address, self.dir.path()),
        );
        self.child = started.0;
    }

    /// Restarts Squid so that it rejects the right password, as when its directory is away, or
    /// accepts it again.
    pub fn restart_squid_rejecting(&mut self, is_rejecting: bool) {
        let marker = self.dir.path().join(REJECTING_MARKER);
        let changed = if is_rejecting {
            fs::write(marker, "")
        } else {
            fs::remove_file(marker)
        };
        changed.expect("the proxy's directory can be written");
        self.restart();
    }

    /// The whole log. Dante and tinyproxy log each connection when it begins.
    pub fn log(&self) -> String {
        read_logs(self.dir.path())
    }

    const fn scheme(&self) -> &'static str {
        match self.kind {
            ProxyKind::Squid | ProxyKind::Tinyproxy => "http",
            ProxyKind::Dante => "socks5",
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts the proxy. Returns `None` if it exits without listening.
fn launch(kind: ProxyKind, address: SocketAddr, dir: &Path) -> Option<Child> {
    let mut command = match kind {
        ProxyKind::Squid => squid_command(address, dir),
        ProxyKind::Tinyproxy => tinyproxy_command(address, dir),
        ProxyKind::Dante => dante_command(address, dir),
    };
    let output = File::options()
        .create(true)
        .append(true)
        .open(dir.join("said"))
        .expect("a log");
    command
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(output.try_clone().expect("a file handle"))
        .stderr(output);
    let mut child = command.spawn().unwrap_or_else(|error| {
        panic!("{kind:?} does not start, install squid, tinyproxy and dante-server: {error}")
    });
    let (listens, _) = eventually(&format!("{kind:?} listens or ends"), START_TIMEOUT, || {
        if child
            .try_wait()
            .expect("a child can be waited for")
            .is_some()
        {
            return Some(false);
        }
        TcpStream::connect(address).is_ok().then_some(true)
    });
    listens.then_some(child)
}

fn squid_command(address: SocketAddr, dir: &Path) -> Command {
    let path_of = |name: &str| dir.join(name).display().to_string();
    let user = if dir.join(REJECTING_MARKER).exists() {
        "nobody"
    } else {
        USER
    };
    write_file(dir, "users", &format!("{user}:{PASSWORD_APR1}\n"));
    let config = format!(
        "http_port {address}\n\
         auth_param basic program {} {}\n\
         auth_param basic children 2 startup=1 idle=1\n\
         acl known proxy_auth REQUIRED\n\
         acl CONNECT method CONNECT\n\
         http_access deny !CONNECT\n\
         http_access allow known\n\
         http_access deny all\n\
         cache deny all\n\
         cache_mem 8 MB\n\
         max_filedescriptors 1024\n\
         access_log stdio:{}\n\
         cache_log {}\n\
         pid_filename {}\n\
         coredump_dir {}\n\
         hosts_file {}\n\
         pinger_enable off\n\
         shutdown_lifetime 0 seconds\n",
        squid_auth_helper().display(),
        path_of("users"),
        path_of("access.log"),
        path_of("log"),
        // A killed squid leaves its pid file behind, which would stop the next one from starting.
        path_of(&format!("pid-{}", unique_suffix())),
        dir.display(),
        write_file(dir, "hosts", &format!("127.0.0.1 {HOST_BEHIND_SQUID}\n")).display(),
    );
    let mut command = Command::new("squid");
    command
        .arg("-N")
        .arg("-f")
        .arg(write_file(dir, "squid.conf", &config));
    command
}

/// The helper's path on Debian or Fedora.
fn squid_auth_helper() -> PathBuf {
    let paths =
        ["/usr/lib/squid", "/usr/lib64/squid"].map(|path| Path::new(path).join("basic_ncsa_auth"));
    let found = paths.iter().find(|path| path.exists());
    found
        .unwrap_or_else(|| panic!("squid's basic_ncsa_auth is not installed, looked for {paths:?}"))
        .clone()
}

fn tinyproxy_command(address: SocketAddr, dir: &Path) -> Command {
    let config = format!(
        "Listen {}\nPort {}\nTimeout 600\nMaxClients 100\nBasicAuth {USER} {PASSWORD}\nLogLevel Connect\nLogFile \"{}\"\n",
        address.ip(),
        address.port(),
        dir.join("log").display(),
    );
    let mut command = Command::new("tinyproxy");
    command
        .arg("-d")
        .arg("-c")
        .arg(write_file(dir, "tinyproxy.conf", &config));
    command
}

/// Dante's users are system accounts. It gets its own accounts in a mount namespace, which needs
/// root.
fn dante_command(address: SocketAddr, dir: &Path) -> Command {
    let passwd = format!(
        "root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n{USER}:x:64999:65534::/:/bin/false\n"
    );
    write_file(dir, "passwd", &passwd);
    write_file(
        dir,
        "shadow",
        &format!("{USER}:{PASSWORD_SHA512}:19000:0:99999:7:::\n"),
    );
    let config = format!(
        "logoutput: {}\n\
         internal: {} port = {}\n\
         external: 127.0.0.1\n\
         clientmethod: none\n\
         socksmethod: username\n\
         user.privileged: root\n\
         user.unprivileged: nobody\n\
         client pass {{\n from: 127.0.0.0/8 to: 0.0.0.0/0\n}}\n\
         socks pass {{\n from: 127.0.0.0/8 to: 0.0.0.0/0\n command: connect\n log: connect error\n}}\n",
        dir.join("log").display(),
        address.ip(),
        address.port(),
    );
    write_file(dir, "danted.conf", &config);
    let script = "mount --bind passwd /etc/passwd && mount --bind shadow /etc/shadow && exec danted -f danted.conf";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", script])
        .current_dir(dir);
    command
}

fn write_file(dir: &Path, name: &str, text: &str) -> PathBuf {
    let path = dir.join(name);
    fs::write(&path, text).expect("write temporary file");
    path
}

fn read_logs(dir: &Path) -> String {
    ["log", "access.log", "said"]
        .map(|name| fs::read(dir.join(name)).unwrap_or_default())
        .map(|text| String::from_utf8_lossy(&text).into_owned())
        .concat()
}

fn unique_suffix() -> u128 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.expect("it is after 1970").as_nanos()
}
