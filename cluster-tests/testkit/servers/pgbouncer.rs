//! Runs PgBouncer in front of a test's PostgreSQL server.

use std::{
    env,
    fs::{self, File},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Stdio},
    time::Duration,
};

use crate::{
    Postgres, eventually,
    requirements::{Requirement, require},
};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A pooler on loopback. It stops on drop, or when the test process dies and its wrapper shell
/// reads EOF.
#[derive(Debug)]
pub struct PgBouncer {
    address: SocketAddr,
    log: PathBuf,
    child: Child,
}

impl PgBouncer {
    /// Starts a pooler for the database `postgres` of `server`, which must listen on loopback and
    /// trust its clients. `user` logs in to the pooler with SCRAM.
    pub fn start(server: &Postgres, user: &str, password: &str) -> Self {
        Self::start_with(server, user, password, "")
    }

    /// Like [`Self::start`], with `extra` lines in the `[pgbouncer]` section.
    pub fn start_with(server: &Postgres, user: &str, password: &str, extra: &str) -> Self {
        require(&[Requirement::Program("pgbouncer")]);
        let address = crate::ports::reserve();
        let [config, users, log] = ["ini", "users", "log"].map(|suffix| {
            server
                .data_dir()
                .with_file_name(format!("pgbouncer.{suffix}"))
        });
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = scram-sha-256\nauth_file = {}\n{extra}\n",
            server.port(),
            address.port(),
            users.display()
        );
        fs::write(&config, settings).expect("write temporary file");
        fs::write(&users, format!("\"{user}\" \"{password}\"\n")).expect("write temporary file");
        let mut serve = server.command_as_server_user("sh".as_ref());
        serve
            .args([
                "-c",
                r#"pgbouncer "$1" & cat >/dev/null; kill -KILL $!; wait"#,
                "sh",
            ])
            .arg(config);
        serve.env(
            "PATH",
            format!("{}:/usr/sbin", env::var("PATH").unwrap_or_default()),
        );
        serve
            .stdin(Stdio::piped())
            .stderr(File::create(&log).expect("a log can be written"));
        let pooler = Self {
            address,
            log,
            child: serve.spawn().expect("pgbouncer starts"),
        };
        eventually("PgBouncer is ready", START_TIMEOUT, || {
            pooler.log().contains("process up").then_some(())
        });
        pooler
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The pooler's whole log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        // This closes the shell's input first.
        let _ = self.child.wait();
    }
}
