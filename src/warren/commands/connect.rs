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
use tokio::time::timeout;

use crate::{
    client::ApiArgs,
    exit::Failure,
    output::{Format, talk},
    ready,
    signals::Signals,
    value_parsers::{InvalidValue, parse_timeout},
};

pub(super) mod link;
mod local;
mod program;
mod proxy;
mod s3_keys;

use link::{Link, Offer, Offered};
pub(crate) use s3_keys::{S3KeysArgs, run as s3_keys};

/// How long to wait for sessions to deliver their remaining data before exiting.
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
const STOP_WITHIN: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  warren connect site-1/orders\n  warren connect site-1/orders --exec psql -U app orders\n  warren connect --proxy 127.0.0.1:1080\n  ssh -o ProxyCommand='warren connect site-1/host --stdio' me@host"
)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// Resources to forward [default: all resources that the token allows]
    #[arg(value_name = "GROUP/RESOURCE")]
    resources: Vec<String>,
    /// Local address or port to listen on; repeat for each resource, in order [default: a stable port on 127.0.0.1]
    #[arg(long, value_name = "ADDR", value_parser = address)]
    listen: Vec<SocketAddr>,
    /// Run a SOCKS5 and HTTP proxy on this address, so that clients can use the targets' private host names
    #[arg(long, value_name = "ADDR", value_parser = address)]
    proxy: Option<SocketAddr>,
    /// Forward a single session over stdin and stdout, for use as an SSH ProxyCommand
    #[arg(long, conflicts_with_all = ["listen", "proxy", "exec", "ready_file"])]
    stdio: bool,
    /// Write the local addresses to this file once the ports are listening
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// How long to keep accepting connections after SIGTERM; useful when running as a sidecar [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    linger: Option<Duration>,
    /// Run a command with the local addresses set as environment variables, and exit when the command finishes
    #[arg(long, num_args = 1.., allow_hyphen_values = true, value_name = "COMMAND")]
    exec: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Ready<'a> {
    endpoints: &'a [Way],
    proxy: Option<SocketAddr>,
}

/// A resource and the local address that forwards to it.
#[derive(Debug, Serialize)]
struct Way {
    resource: String,
    listen: SocketAddr,
    #[serde(skip)]
    port: u16,
}

pub(crate) async fn run(args: ConnectArgs, format: Format) -> anyhow::Result<()> {
    if let Some(file) = &args.ready_file {
        ready::clear(file)?;
    }
    let mut link = Link::begin(&args.api.access()?).await?;
    let done = serve(&args, format, &mut link).await;
    // After `--exec` or `--stdio`, data may still be in flight. After a signal, exit without waiting for it.
    let within = if args.exec.is_empty() && !args.stdio { STOP_WITHIN } else { SETTLE_WITHIN };
    link.finish(within).await;
    done
}

async fn serve(args: &ConnectArgs, format: Format, link: &mut Link) -> anyhow::Result<()> {
    if args.stdio {
        let [resource] = &*args.resources else {
            return Err(Failure::usage("--stdio requires exactly one resource").into());
        };
        return local::stdio(link, resource).await;
    }
    let signals = if args.exec.is_empty() { Some(Signals::listen()?) } else { None };
    let offer = link.offer().await?;
    let wanted = wanted(args, &offer)?;
    if args.listen.len() > wanted.len() {
        return Err(Failure::usage("too many --listen addresses; specify at most one per resource").into());
    }
    let mut ways = Vec::new();
    for (number, way) in wanted.into_iter().enumerate() {
        // Do not reuse the port of a loopback target: if the agent runs on this machine, the target needs it.
        let usual = Some(way.port).filter(|_| !way.target_is_loopback);
        let listen = local::serve(link, &way.resource, usual, args.listen.get(number).copied()).await?;
        ways.push(Way { resource: way.resource.clone(), listen, port: way.port });
    }
    let proxy = match args.proxy {
        Some(address) => Some(proxy::serve(link, address).await?),
        None => None,
    };
    ways.iter().map(|way| way.listen).chain(proxy).filter_map(exposure_warning).for_each(talk);
    let ready = Ready { endpoints: &ways, proxy };
    if let Some(file) = &args.ready_file {
        ready::write(file, &ready)?;
    }
    if format.is_for_people() {
        ways.iter().for_each(|way| talk(format_args!("Forwarding {} -> {}", way.listen, way.resource)));
        if let Some(proxy) = proxy {
            talk(format_args!("Proxy listening on socks5h://{proxy} and http://{proxy}"));
        }
    } else {
        format.done(&ready, "")?;
    }
    let Some(signals) = signals else { return program::run(&args.exec, &ways, proxy).await };
    tokio::select! {
        failure = link.failed() => Err(failure.into()),
        () = signals.drain.cancelled() => {
            let linger = args.linger.unwrap_or_default();
            // A second signal cuts the linger period short.
            let _ = timeout(linger, signals.stop.cancelled()).await;
            Ok(())
        }
    }
}

fn wanted<'a>(args: &ConnectArgs, offer: &'a Offer) -> Result<Vec<&'a Offered>, Failure> {
    if args.resources.is_empty() {
        if offer.endpoints.is_empty() && args.proxy.is_none() {
            let message = format!("no resources are currently available to `{}`", offer.caller);
            return Err(Failure::usage(message));
        }
        // With `--proxy` and no named resources, open no local ports.
        return Ok(offer.endpoints.iter().filter(|_| args.proxy.is_none()).collect());
    }
    args.resources.iter().map(|name| of(name, offer)).collect()
}

/// Finds a resource by name. The customer prefix may be omitted if the rest is unambiguous.
fn of<'a>(name: &str, offer: &'a Offer) -> Result<&'a Offered, Failure> {
    if let Some(exact) = offer.endpoints.iter().find(|way| way.resource == name) {
        return Ok(exact);
    }
    let ending = format!("/{name}");
    let found: Vec<_> = offer.endpoints.iter().filter(|way| way.resource.ends_with(&ending)).collect();
    let names = |ways: &[&Offered]| ways.iter().map(|way| &*way.resource).collect::<Vec<_>>().join(", ");
    match *found {
        [only] => Ok(only),
        [] => {
            let all: Vec<_> = offer.endpoints.iter().collect();
            let all = if all.is_empty() { "none".to_owned() } else { names(&all) };
            let message = format!(
                "resource `{name}` does not exist or `{}` is not allowed to use it; available resources: {all}",
                offer.caller
            );
            Err(Failure::not_found(message))
        }
        _ => Err(Failure::usage(format!(
            "resource name `{name}` is ambiguous; specify one of: {}",
            names(&found)
        ))),
    }
}

/// Returns a warning if other machines can reach `address`, because local ports are unauthenticated.
fn exposure_warning(address: SocketAddr) -> Option<String> {
    (!address.ip().to_canonical().is_loopback()).then(|| {
        format!(
            "warning: {address} has no authentication, so anyone who can reach it has your token's access; \
             listen on 127.0.0.1 to prevent this"
        )
    })
}

/// Parses `IP:PORT`, or a bare port on 127.0.0.1.
fn address(text: &str) -> Result<SocketAddr, InvalidValue> {
    let port = text.parse().map(|port: u16| (Ipv4Addr::LOCALHOST, port).into());
    port.or_else(|_| text.parse()).map_err(|_| InvalidValue("IP:PORT or PORT, such as 127.0.0.1:5432"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_beyond_loopback_get_a_warning() {
        let warns = |text: &str| exposure_warning(address(text).unwrap()).is_some();
        assert_eq!(["1080", "[::1]:1080", "[::ffff:127.0.0.1]:1080"].map(warns), [false; 3]);
        assert_eq!(["0.0.0.0:1080", "[::]:1080", "192.0.2.1:1080"].map(warns), [true; 3]);
    }

    #[test]
    fn a_whole_name_goes_before_one_that_ends_like_it() {
        let way = |resource: &str| Offered { resource: resource.into(), port: 1, target_is_loopback: false };
        let ways = ["acme/site/db", "site/db", "acme/site/web", "acme/lab/x", "zulu/lab/x"].map(way).into();
        let offer = Offer { caller: "etl".into(), endpoints: ways };
        let found =
            |name: &str| of(name, &offer).map(|way| way.resource.as_str()).map_err(|error| error.to_string());
        assert_eq!((found("site/db"), found("site/web")), (Ok("site/db"), Ok("acme/site/web")));
        assert!(found("lab/x").unwrap_err().contains("acme/lab/x, zulu/lab/x"));
        assert!(
            found("site/wbe")
                .unwrap_err()
                .starts_with("resource `site/wbe` does not exist or `etl` is not allowed to use it")
        );
        assert_eq!(address("15432").unwrap(), "127.0.0.1:15432".parse().unwrap());
    }
}
