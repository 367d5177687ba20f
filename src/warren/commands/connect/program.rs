//! `warren connect --exec`: runs a child process that uses the forwarded ports.

use std::net::SocketAddr;

use tokio::process::Command;

use self::terminate::Terminate;
use super::Way;
use crate::exit::{Failure, OfProgram};

mod terminate;

/// Runs `argv` with the local addresses in its environment, and propagates its exit code. Forwards SIGTERM to
/// the child and leaves Ctrl-C to it.
pub(super) async fn run(words: &[String], ways: &[Way], proxy: Option<SocketAddr>) -> anyhow::Result<()> {
    let [program, args @ ..] = words else { return Ok(()) };
    let mut command = Command::new(program);
    command.args(args).envs(ways.iter().flat_map(|way| variables(way, ways.len() == 1)));
    // The child does not need the token.
    command.env_remove("WARREN_TOKEN");
    if let Some(proxy) = proxy {
        command.env("WARREN_ADDR_PROXY", format!("socks5h://{proxy}"));
    }
    let child = command.kill_on_drop(true).spawn();
    let mut child =
        child.map_err(|error| Failure::usage(format!("failed to run `{program}`")).because(error))?;
    let mut terminate = Terminate::listen()?;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            () = terminate.next() => terminate::pass_on(&child),
            // The terminal also sends Ctrl-C to the child.
            _ = tokio::signal::ctrl_c() => {}
        }
    };
    match status.code() {
        Some(0) => Ok(()),
        // Exit with code 128 if a signal killed the child.
        code => Err(OfProgram(code.and_then(|code| code.try_into().ok()).unwrap_or(128)).into()),
    }
}

/// Returns `WARREN_ADDR_<NAME>` and the variables that common database clients read, such as `PGHOST`. The
/// target's port selects the client variables, unless this is the only resource, which gets all of them.
fn variables(way: &Way, alone: bool) -> Vec<(String, String)> {
    let (host, port) = (way.listen.ip().to_string(), way.listen.port().to_string());
    let name = way.resource.rsplit('/').next().unwrap_or_default();
    let name = name.to_uppercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let mut all = vec![(format!("WARREN_ADDR_{name}"), way.listen.to_string())];
    let url = format!("redis://{}", way.listen);
    let usual = [
        (5432, "PGHOST", &host),
        (5432, "PGPORT", &port),
        (3306, "MYSQL_HOST", &host),
        (3306, "MYSQL_TCP_PORT", &port),
        (6379, "REDIS_URL", &url),
    ];
    let fits = usual.into_iter().filter(|(of, ..)| alone || *of == way.port);
    all.extend(fits.map(|(_, key, value)| (key.to_owned(), value.clone())));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_find_their_server_where_they_look_for_it() {
        let way = |resource: &str, port| Way {
            resource: resource.into(),
            listen: ([127, 0, 0, 1], 7000).into(),
            port,
        };
        let told = |way: &Way| {
            variables(way, false).into_iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>()
        };
        assert_eq!(
            told(&way("acme/site-1/my-db", 5432)),
            ["WARREN_ADDR_MY_DB=127.0.0.1:7000", "PGHOST=127.0.0.1", "PGPORT=7000"]
        );
        assert_eq!(
            told(&way("s/cache", 6379)),
            ["WARREN_ADDR_CACHE=127.0.0.1:7000", "REDIS_URL=redis://127.0.0.1:7000"]
        );
        assert_eq!(told(&way("s/web", 443)).len(), 1);
        assert_eq!(variables(&way("s/db", 5433), true).len(), 6);
    }
}
