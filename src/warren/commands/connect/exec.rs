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

/// For each environment variable, the value that each resource needs it to have.
type EnvCandidates<'a> = BTreeMap<String, BTreeMap<&'a str, String>>;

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
    let code = code.or_else(|| Some(128 + std::os::unix::process::ExitStatusExt::signal(&status)?));
    code.and_then(|code| code.try_into().ok()).unwrap_or(128)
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
/// `WARREN_ADDR_<GROUP>_<NAME>`, and standard ones such as `PGHOST`. These are chosen by protocol
/// or, for a TCP resource, by the target's port. With `is_only_resource`, all of them are set.
fn env_vars(endpoint: &LocalEndpoint, is_only_resource: bool) -> Vec<(String, String)> {
    const POSTGRES_PORT: u16 = 5432;
    const MYSQL_PORT: u16 = 3306;
    const REDIS_PORT: u16 = 6379;

    let host = endpoint.listen.ip().to_string();
    let port = endpoint.listen.port().to_string();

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

    let standard_port = match endpoint.protocol {
        None => Some(endpoint.target_port),
        Some(Protocol::Login(LoginProtocol::Postgres)) => Some(POSTGRES_PORT),
        Some(Protocol::Login(LoginProtocol::Mysql)) => Some(MYSQL_PORT),
        Some(_) => None,
    };
    let url = format!("redis://{}", endpoint.listen);
    let well_known = [
        (POSTGRES_PORT, "PGHOST", &host),
        (POSTGRES_PORT, "PGPORT", &port),
        (MYSQL_PORT, "MYSQL_HOST", &host),
        (MYSQL_PORT, "MYSQL_TCP_PORT", &port),
        (REDIS_PORT, "REDIS_URL", &url),
    ];

    let applicable = well_known
        .into_iter()
        .filter(|(server_port, ..)| is_only_resource || Some(*server_port) == standard_port);
    addresses
        .into_iter()
        .chain(applicable.map(|(_, key, value)| (key.to_owned(), value.clone())))
        .collect()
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
