//! `warren connect --exec`: runs a child process that uses the forwarded ports.

use std::{collections::BTreeMap, net::SocketAddr, process::ExitStatus};

use tokio::process::Command;
use warren_core::config::{LoginProtocol, Protocol};
use warren_terminal::{
    exit::{ChildExitCode, OrUsage},
    output::print_stderr,
    signals::survive_interrupts,
};

use super::LocalEndpoint;

#[cfg(unix)]
mod sigterm;

/// What shells add to the number of the signal that killed a process, to get its exit code.
const SIGNAL_EXIT_BASE: u8 = 128;

/// For each environment variable, the value that each resource needs it to have.
type EnvCandidates<'a> = BTreeMap<String, BTreeMap<&'a str, String>>;

/// A kind of client that has standard environment variables for its server's address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    Postgres,
    Mysql,
    Redis,
}

impl ClientKind {
    const ALL: [Self; 3] = [Self::Postgres, Self::Mysql, Self::Redis];

    /// Decides by protocol or, for a TCP resource, by the target's port.
    fn of(endpoint: &LocalEndpoint) -> Option<Self> {
        match endpoint.protocol {
            Some(Protocol::Login(LoginProtocol::Postgres)) => Some(Self::Postgres),
            Some(Protocol::Login(LoginProtocol::Mysql)) => Some(Self::Mysql),
            Some(_) => None,
            None => Self::ALL
                .into_iter()
                .find(|kind| kind.standard_port() == endpoint.target_port),
        }
    }

    const fn standard_port(self) -> u16 {
        match self {
            Self::Postgres => 5432,
            Self::Mysql => 3306,
            Self::Redis => 6379,
        }
    }

    fn env_vars(self, listen: SocketAddr) -> Vec<(&'static str, String)> {
        let host = listen.ip().to_string();
        let port = listen.port().to_string();
        match self {
            Self::Postgres => vec![("PGHOST", host), ("PGPORT", port)],
            Self::Mysql => vec![("MYSQL_HOST", host), ("MYSQL_TCP_PORT", port)],
            Self::Redis => vec![("REDIS_URL", format!("redis://{listen}"))],
        }
    }
}

/// Runs `argv` with the local addresses in its environment, and propagates its exit code. Forwards
/// SIGTERM to the child and leaves Ctrl-C to it.
pub(super) async fn run(
    argv: &[String],
    endpoints: &[LocalEndpoint],
    proxy: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let [program, args @ ..] = argv else {
        return Ok(());
    };

    let mut command = Command::new(program);
    // The child does not need the token.
    command.args(args).env_remove("WARREN_TOKEN");
    for (name, values) in collect_env_vars(endpoints, proxy) {
        if values.len() == 1 {
            command.envs(values.values().map(|value| (&name, value)));
            continue;
        }

        let resources = values.into_keys().collect::<Vec<_>>().join(" and ");
        print_stderr(format_args!(
            "warning: {name} is not set, because it could refer to {resources}; forward only one of them, or \
             choose their ports with --listen"
        ));
        // An inherited value would point to yet another server.
        command.env_remove(name);
    }

    // The terminal also sends Ctrl-C to the child.
    survive_interrupts()?;
    let child = command.kill_on_drop(true).spawn();
    let mut child = child.or_usage(format!("failed to run `{program}`"))?;
    #[cfg(unix)]
    let status = sigterm::forward_until_exit(&mut child).await?;
    #[cfg(not(unix))]
    let status = child.wait().await?;

    if status.success() {
        Ok(())
    } else {
        Err(ChildExitCode(shell_exit_code(status)).into())
    }
}

/// Returns the child's exit code or, as shells do, 128 plus the number of the signal that killed
/// it.
fn shell_exit_code(status: ExitStatus) -> u8 {
    let code = status.code();
    #[cfg(unix)]
    let code = code.or_else(|| {
        Some(i32::from(SIGNAL_EXIT_BASE) + std::os::unix::process::ExitStatusExt::signal(&status)?)
    });
    code.and_then(|code| code.try_into().ok())
        .unwrap_or(SIGNAL_EXIT_BASE)
}

fn collect_env_vars(endpoints: &[LocalEndpoint], proxy: Option<SocketAddr>) -> EnvCandidates<'_> {
    let mut candidates = EnvCandidates::new();
    for endpoint in endpoints {
        for (name, value) in env_vars(endpoint, endpoints.len() == 1) {
            candidates
                .entry(name)
                .or_default()
                .insert(&endpoint.resource, value);
        }
    }

    if let Some(proxy) = proxy {
        let values = candidates
            .entry("WARREN_ADDR_PROXY".to_owned())
            .or_default();
        values.insert("the proxy", format!("socks5h://{proxy}"));
    }
    candidates
}

/// Returns the environment variables that point clients at `endpoint`: `WARREN_ADDR_<NAME>`,
/// `WARREN_ADDR_<GROUP>_<NAME>`, and the standard ones of its [`ClientKind`]. With
/// `is_only_resource`, those of every kind are set.
fn env_vars(endpoint: &LocalEndpoint, is_only_resource: bool) -> Vec<(String, String)> {
    let names = [
        endpoint.resource.rsplit('/').next().unwrap_or_default(),
        &endpoint.resource,
    ];
    let addresses = names.map(|name| {
        let name = name
            .to_uppercase()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        (format!("WARREN_ADDR_{name}"), endpoint.listen.to_string())
    });

    let mut vars = Vec::from(addresses);
    for kind in ClientKind::ALL {
        if is_only_resource || ClientKind::of(endpoint) == Some(kind) {
            let standard = kind.env_vars(endpoint.listen).into_iter();
            vars.extend(standard.map(|(name, value)| (name.to_owned(), value)));
        }
    }
    vars
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(resource: &str, target_port: u16, protocol: Option<Protocol>) -> LocalEndpoint {
        LocalEndpoint {
            resource: resource.into(),
            listen: ([127, 0, 0, 1], 7000).into(),
            target_port,
            protocol,
        }
    }

    #[test]
    fn well_known_variables_match_protocol_or_target_port() {
        let rendered = |endpoint: LocalEndpoint| {
            let vars = env_vars(&endpoint, false).into_iter();
            vars.map(|(key, value)| format!("{key}={value}"))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            rendered(endpoint("acme/site-1/my-db", 5432, None)),
            [
                "WARREN_ADDR_MY_DB=127.0.0.1:7000",
                "WARREN_ADDR_ACME_SITE_1_MY_DB=127.0.0.1:7000",
                "PGHOST=127.0.0.1",
                "PGPORT=7000"
            ]
        );
        assert_eq!(
            rendered(endpoint("s/cache", 6379, None))[2..],
            ["REDIS_URL=redis://127.0.0.1:7000"]
        );
        assert_eq!(
            rendered(endpoint(
                "s/db",
                5432,
                Some(Protocol::Login(LoginProtocol::Mysql))
            ))[2..],
            ["MYSQL_HOST=127.0.0.1", "MYSQL_TCP_PORT=7000"]
        );
        assert_eq!(rendered(endpoint("s/web", 443, None)).len(), 2);
        assert_eq!(
            rendered(endpoint("s/web", 6379, Some(Protocol::Http))).len(),
            2
        );
        assert_eq!(env_vars(&endpoint("s/db", 5433, None), true).len(), 7);
    }

    #[test]
    fn variables_that_several_resources_need_are_detected() {
        let endpoints =
            ["s/db", "t/db", "s/proxy", "s/twice", "s/twice"].map(|name| endpoint(name, 1, None));
        let mut candidates = collect_env_vars(&endpoints, Some(([127, 0, 0, 1], 1080).into()));
        candidates.retain(|_, values| values.len() > 1);
        assert_eq!(
            candidates.into_keys().collect::<Vec<_>>(),
            ["WARREN_ADDR_DB", "WARREN_ADDR_PROXY"]
        );
    }
}
