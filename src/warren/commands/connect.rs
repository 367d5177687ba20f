//! `warren connect`: forwards local connections to resources over one tunnel to the gateway.
//!
//! ```text
//! client ──▶ local port ─┐
//! browser ─▶ proxy ──────┼─ one session each ─▶ tunnel to the gateway's HTTPS port
//! ssh ─────▶ stdio ──────┘
//! ```

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use serde::Serialize;
use tokio::time::sleep;
use warren_client::ConnectionArgs;
use warren_core::config::Protocol;
use warren_terminal::{
    exit::CliError,
    output::{OutputFormat, print_stderr},
    ready_file,
    signals::ShutdownSignals,
    value_parsers::{InvalidValue, parse_timeout},
};

mod exec;
mod forward;
mod proxy;
mod s3_keys;
pub(super) mod tunnel;

pub(crate) use s3_keys::{S3KeysArgs, run as s3_keys};
use tunnel::{AllowedResource, AllowedResources, ClientTunnel};
use warren_net::block_in_place;

/// How long targets have to close their sessions before the command exits.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  warren connect site-1/orders\n  warren connect site-1/orders --exec psql -U app orders\n  warren connect --proxy 127.0.0.1:1080\n  ssh -o ProxyCommand='warren connect site-1/host --stdio' me@host"
)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    api: ConnectionArgs,
    /// Resources to forward [default: all resources that the token allows]
    #[arg(value_name = "GROUP/RESOURCE")]
    resources: Vec<String>,
    /// Local address or port to listen on; repeat for each resource, in order [default: a stable
    /// port on 127.0.0.1]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    listen: Vec<SocketAddr>,
    /// Run a SOCKS5 and HTTP proxy on this address, so that clients can use the targets' private
    /// host names
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    proxy: Option<SocketAddr>,
    /// Forward a single session over stdin and stdout, for use as an SSH ProxyCommand
    #[arg(long, conflicts_with_all = ["listen", "proxy", "exec", "ready_file"])]
    stdio: bool,
    /// Write the local addresses to this file once the ports are listening
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// How long to keep accepting connections after SIGTERM; useful when running as a sidecar
    /// [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    linger: Option<Duration>,
    /// Keep the system's TCP congestion control instead of selecting BBR
    #[arg(long)]
    no_bbr: bool,
    /// Run a command with the local addresses set as environment variables, and exit when the
    /// command finishes
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "COMMAND")]
    exec: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ConnectReadyFile<'a> {
    endpoints: &'a [LocalEndpoint],
    proxy: Option<SocketAddr>,
}

/// A resource and the local address that forwards to it.
#[derive(Debug, Serialize)]
struct LocalEndpoint {
    resource: String,
    listen: SocketAddr,
    #[serde(skip)]
    target_port: u16,
    #[serde(skip)]
    protocol: Option<Protocol>,
}

pub(crate) async fn run(args: ConnectArgs, format: OutputFormat) -> anyhow::Result<()> {
    if let Some(file) = &args.ready_file {
        block_in_place!(ready_file::remove(file))?;
    }

    let tunnel =
        ClientTunnel::connect_with_bbr(&args.api.connection_config()?, !args.no_bbr).await?;
    let result = serve(&args, format, &tunnel).await;

    // After `--exec` or `--stdio`, data may still be in flight. After a signal, the drain has
    // waited for it.
    if !args.exec.is_empty() || args.stdio {
        let interrupted = ShutdownSignals::listen()?.drain.clone();
        interrupted
            .run_until_cancelled(tunnel.flush(LINGER_TIMEOUT))
            .await;
    }

    tunnel.close(STOP_TIMEOUT).await;
    result
}

async fn serve(
    args: &ConnectArgs,
    format: OutputFormat,
    tunnel: &ClientTunnel,
) -> anyhow::Result<()> {
    if args.stdio {
        let [resource] = &*args.resources else {
            return Err(CliError::usage("--stdio requires exactly one resource").into());
        };
        return forward::forward_stdio(tunnel, resource).await;
    }

    let signals = if args.exec.is_empty() {
        Some(ShutdownSignals::listen()?)
    } else {
        None
    };

    let allowed = tunnel.allowed_resources().await?;
    let selected = select_resources(args, &allowed)?;
    if args.listen.len() > selected.len() {
        return Err(CliError::usage(
            "too many --listen addresses; specify at most one per resource",
        )
        .into());
    }

    let endpoints = forward_resources(tunnel, selected, &args.listen).await?;
    let proxy = match args.proxy {
        Some(address) => Some(proxy::serve(tunnel, address)?),
        None => None,
    };

    let addresses = endpoints
        .iter()
        .map(|endpoint| endpoint.listen)
        .chain(proxy);
    for warning in addresses.filter_map(non_loopback_warning) {
        print_stderr(warning);
    }

    let ready = ConnectReadyFile {
        endpoints: &endpoints,
        proxy,
    };
    if let Some(file) = &args.ready_file {
        block_in_place!(ready_file::write(file, &ready))?;
    }

    if format.is_table() {
        print_addresses(&endpoints, proxy);
    } else {
        format.show_result(&ready, "")?;
    }

    let Some(signals) = signals else {
        return exec::run(&args.exec, &endpoints, proxy).await;
    };

    signals.drain.cancelled().await;
    let shut_down = async {
        sleep(args.linger.unwrap_or_default()).await;
        tunnel.drain().await;
    };
    signals.stop.run_until_cancelled(shut_down).await;
    Ok(())
}

/// Opens a local port for each resource, at the address that has the same position in `addresses`.
async fn forward_resources(
    tunnel: &ClientTunnel,
    resources: Vec<&AllowedResource>,
    addresses: &[SocketAddr],
) -> Result<Vec<LocalEndpoint>, CliError> {
    let mut endpoints = Vec::new();
    for (index, resource) in resources.into_iter().enumerate() {
        let address = addresses.get(index).copied();
        let listen = forward::listen_and_forward(tunnel, resource, address).await?;
        endpoints.push(LocalEndpoint {
            resource: resource.resource.clone(),
            listen,
            target_port: resource.port,
            protocol: resource.parsed_protocol(),
        });
    }
    Ok(endpoints)
}

fn print_addresses(endpoints: &[LocalEndpoint], proxy: Option<SocketAddr>) {
    for LocalEndpoint {
        listen, resource, ..
    } in endpoints
    {
        print_stderr(format_args!("Forwarding {listen} -> {resource}"));
    }
    if let Some(proxy) = proxy {
        print_stderr(format_args!(
            "Proxy listening on socks5h://{proxy} and http://{proxy}"
        ));
    }
}

fn select_resources<'a>(
    args: &ConnectArgs,
    allowed: &'a AllowedResources,
) -> Result<Vec<&'a AllowedResource>, CliError> {
    if !args.resources.is_empty() {
        return args
            .resources
            .iter()
            .map(|name| find_resource(name, allowed))
            .collect();
    }

    // With `--proxy` and no named resources, open no local ports.
    if args.proxy.is_some() {
        return Ok(Vec::new());
    }

    if allowed.endpoints.is_empty() {
        let message = format!(
            "no resources are currently available to `{}`",
            allowed.caller
        );
        return Err(CliError::usage(message));
    }
    Ok(allowed.endpoints.iter().collect())
}

/// Finds a resource by name. The customer prefix may be omitted if the rest is unambiguous.
fn find_resource<'a>(
    name: &str,
    allowed: &'a AllowedResources,
) -> Result<&'a AllowedResource, CliError> {
    if let Some(exact) = allowed
        .endpoints
        .iter()
        .find(|endpoint| endpoint.resource == name)
    {
        return Ok(exact);
    }

    let suffix = format!("/{name}");
    let matching: Vec<_> = allowed
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.resource.ends_with(&suffix))
        .collect();

    match *matching {
        [only] => Ok(only),
        [] => {
            let all: Vec<_> = allowed.endpoints.iter().collect();
            let all = if all.is_empty() {
                "none".to_owned()
            } else {
                join_names(&all)
            };
            let message = format!(
                "resource `{name}` does not exist or `{}` is not allowed to use it; available resources: {all}",
                allowed.caller
            );
            Err(CliError::not_found(message))
        }
        _ => Err(CliError::usage(format!(
            "resource name `{name}` is ambiguous; specify one of: {}",
            join_names(&matching)
        ))),
    }
}

fn join_names(resources: &[&AllowedResource]) -> String {
    let names: Vec<_> = resources.iter().map(|allowed| &*allowed.resource).collect();
    names.join(", ")
}

/// Returns a warning if other machines can reach `address`, because local ports are
/// unauthenticated.
fn non_loopback_warning(address: SocketAddr) -> Option<String> {
    (!address.ip().to_canonical().is_loopback()).then(|| {
        format!(
            "warning: {address} has no authentication, so anyone who can reach it has your token's access; \
             listen on 127.0.0.1 to prevent this"
        )
    })
}

/// Parses `IP:PORT`, or a bare port on 127.0.0.1.
fn parse_listen_address(text: &str) -> Result<SocketAddr, InvalidValue> {
    if let Ok(port) = text.parse::<u16>() {
        return Ok((Ipv4Addr::LOCALHOST, port).into());
    }
    text.parse()
        .map_err(|_| InvalidValue("IP:PORT or PORT, such as 127.0.0.1:5432"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_beyond_loopback_get_a_warning() {
        let warns =
            |text: &str| non_loopback_warning(parse_listen_address(text).unwrap()).is_some();
        assert_eq!(
            ["1080", "[::1]:1080", "[::ffff:127.0.0.1]:1080"].map(warns),
            [false; 3]
        );
        assert_eq!(
            ["0.0.0.0:1080", "[::]:1080", "192.0.2.1:1080"].map(warns),
            [true; 3]
        );
    }

    #[test]
    fn exact_resource_name_wins_over_suffix_match() {
        let endpoint = |resource: &str| AllowedResource {
            resource: resource.into(),
            port: 1,
            target_is_loopback: false,
            protocol: None,
        };
        let endpoints = [
            "acme/site/db",
            "site/db",
            "acme/site/web",
            "acme/lab/x",
            "zulu/lab/x",
        ]
        .map(endpoint)
        .into();
        let allowed = AllowedResources {
            caller: "etl".into(),
            endpoints,
        };
        let found = |name: &str| {
            find_resource(name, &allowed)
                .map(|endpoint| endpoint.resource.as_str())
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            (found("site/db"), found("site/web")),
            (Ok("site/db"), Ok("acme/site/web"))
        );
        assert!(
            found("lab/x")
                .unwrap_err()
                .contains("acme/lab/x, zulu/lab/x")
        );
        assert!(
            found("site/wbe").unwrap_err().starts_with(
                "resource `site/wbe` does not exist or `etl` is not allowed to use it"
            )
        );
        assert_eq!(
            parse_listen_address("15432").unwrap(),
            "127.0.0.1:15432".parse().unwrap()
        );
    }
}
