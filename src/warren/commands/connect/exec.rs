//! `warren connect --exec`: runs a child process that uses the forwarded ports.

use std::net::SocketAddr;

use tokio::process::Command;

use self::sigterm::SigtermListener;
use super::LocalEndpoint;
use crate::{
    exit::{ChildExitCode, CliError},
    signals::survive_interrupts,
};

mod sigterm;

/// Runs `argv` with the local addresses in its environment, and propagates its exit code. Forwards SIGTERM to
/// the child and leaves Ctrl-C to it.
pub(super) async fn run(
    argv: &[String],
    endpoints: &[LocalEndpoint],
    proxy: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let [program, args @ ..] = argv else { return Ok(()) };
    let mut command = Command::new(program);
    command.args(args).envs(endpoints.iter().flat_map(|endpoint| env_vars(endpoint, endpoints.len() == 1)));
    // The child does not need the token.
    command.env_remove("WARREN_TOKEN");
    if let Some(proxy) = proxy {
        command.env("WARREN_ADDR_PROXY", format!("socks5h://{proxy}"));
    }
    // The terminal also sends Ctrl-C to the child.
    survive_interrupts()?;
    let child = command.kill_on_drop(true).spawn();
    let mut child =
        child.map_err(|error| CliError::usage(format!("failed to run `{program}`")).with_source(error))?;
    let mut terminate = SigtermListener::listen()?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = terminate.next() => sigterm::forward_to(&child),
        }
    };
    match status.code() {
        Some(0) => Ok(()),
        // Exit with code 128 if a signal killed the child.
        code => Err(ChildExitCode(code.and_then(|code| code.try_into().ok()).unwrap_or(128)).into()),
    }
}

/// Returns the environment variables that point clients at `endpoint`: `WARREN_ADDR_<NAME>`, and standard
/// ones such as `PGHOST` if the target uses that database's default port. With `is_only_resource`, all the
/// standard variables are set, whatever the port.
fn env_vars(endpoint: &LocalEndpoint, is_only_resource: bool) -> Vec<(String, String)> {
    let (host, port) = (endpoint.listen.ip().to_string(), endpoint.listen.port().to_string());
    let name = endpoint.resource.rsplit('/').next().unwrap_or_default();
    let name = name.to_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let mut vars = vec![(format!("WARREN_ADDR_{name}"), endpoint.listen.to_string())];
    let url = format!("redis://{}", endpoint.listen);
    let well_known = [
        (5432, "PGHOST", &host),
        (5432, "PGPORT", &port),
        (3306, "MYSQL_HOST", &host),
        (3306, "MYSQL_TCP_PORT", &port),
        (6379, "REDIS_URL", &url),
    ];
    let applicable = well_known
        .into_iter()
        .filter(|(server_port, ..)| is_only_resource || *server_port == endpoint.target_port);
    vars.extend(applicable.map(|(_, key, value)| (key.to_owned(), value.clone())));
    vars
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_known_variables_match_target_port() {
        let endpoint = |resource: &str, target_port| LocalEndpoint {
            resource: resource.into(),
            listen: ([127, 0, 0, 1], 7000).into(),
            target_port,
        };
        let rendered = |endpoint: &LocalEndpoint| {
            env_vars(endpoint, false)
                .into_iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            rendered(&endpoint("acme/site-1/my-db", 5432)),
            ["WARREN_ADDR_MY_DB=127.0.0.1:7000", "PGHOST=127.0.0.1", "PGPORT=7000"]
        );
        assert_eq!(
            rendered(&endpoint("s/cache", 6379)),
            ["WARREN_ADDR_CACHE=127.0.0.1:7000", "REDIS_URL=redis://127.0.0.1:7000"]
        );
        assert_eq!(rendered(&endpoint("s/web", 443)).len(), 1);
        assert_eq!(env_vars(&endpoint("s/db", 5433), true).len(), 6);
    }
}
