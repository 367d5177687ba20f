//! `warren probe`: queries the readiness or liveness endpoint of a gateway or agent.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, lookup_host},
    time::{Instant, sleep, timeout},
};
use warren_terminal::{exit::CliError, output, value_parsers::parse_timeout};

mod setup_file;
mod unserved;

use setup_file::SetupFileError;

/// Timeout for one request. It is shorter than the default health check timeout of container
/// runtimes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a silent session is watched for a reset. This exceeds the gateway's default wait for an
/// agent.
const SESSION_OBSERVATION: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a gateway may take to see a new setup file. The kubelet updates a mounted ConfigMap
/// only when it syncs the pod, every 60 to 90 seconds by default.
const SETUP_FILE_TIMEOUT: Duration = Duration::from_secs(180);
/// Large enough for the metrics of a gateway with thousands of resources.
const MAX_RESPONSE_BYTES: u64 = 32 << 20;

/// Checks whether a gateway or agent is ready. Intended for container health checks and
/// `helm test`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren probe --metrics 127.0.0.1:9100
  warren probe --metrics gateway:9100 --resources --connect db:5432 --wait 30s

Exit codes: 0 ready, 1 not ready (the reason is printed), 4 unreachable.")]
pub(crate) struct ProbeArgs {
    /// Metrics address of the gateway or agent (HOST:PORT); repeat to check several
    #[arg(long, env = "WARREN_METRICS", value_name = "ADDR", required = true)]
    metrics: Vec<String>,
    /// Check liveness instead of readiness
    #[arg(long)]
    live: bool,
    /// Also fail if none of these processes can serve a group or resource, or if a setup file is
    /// not applied
    #[arg(long)]
    resources: bool,
    /// First wait up to 3 minutes for the gateways to read the setup file with this hash, and fail
    /// unless they apply it
    #[arg(long, value_name = "HEX")]
    setup_sha256: Option<String>,
    /// Also open a session to this resource port (HOST:PORT), and fail if it is refused or reset;
    /// repeatable
    #[arg(long, value_name = "ADDR")]
    connect: Vec<String>,
    /// Retry for this long before failing
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_timeout)]
    wait: Duration,
}

pub(crate) async fn run(args: ProbeArgs) -> anyhow::Result<()> {
    let setup_deadline = Instant::now() + SETUP_FILE_TIMEOUT;
    let mut retrying_since = Instant::now();
    loop {
        let error = match check(&args).await {
            Ok(report) => return output::print(&report),
            Err(error) => error,
        };

        // The wait for a setup file to reach the gateways does not count toward `--wait`. The
        // resources in that file need all of it to come up.
        let is_unread = error.downcast_ref::<SetupFileError>() == Some(&SetupFileError::NotRead);
        if is_unread && Instant::now() < setup_deadline {
            retrying_since = Instant::now();
        } else if retrying_since.elapsed() >= args.wait {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Runs every check once, and returns the text to print.
async fn check(args: &ProbeArgs) -> anyhow::Result<String> {
    let mut report = String::new();
    for address in &args.metrics {
        let body = fetch(address, if args.live { "/livez" } else { "/readyz" }).await;
        // A gateway that is still starting has not read its setup file either.
        let body = match args.setup_sha256 {
            Some(_) => body.context(SetupFileError::NotRead),
            None => body,
        };
        report += &match args.metrics.len() {
            1 => body?,
            _ => format!("{address}: {}", body.with_context(|| address.clone())?),
        };
    }

    if args.resources || args.setup_sha256.is_some() {
        let Scrape { pages, failures } = scrape(&args.metrics).await?;
        if let Some(sha256) = &args.setup_sha256 {
            match setup_file::check_applied(&pages, sha256) {
                // The readiness report has the gateway's reasons, with the keys at fault.
                Err(error @ SetupFileError::NotApplied) => bail!("{error}\n{}", report.trim_end()),
                result => result?,
            }
        }

        if args.resources {
            let unserved = unserved::find(&pages);
            ensure!(unserved.is_empty(), unserved.join("\n"));
        }
        report.extend(
            failures
                .iter()
                .map(|error| format!("not checked: {error}\n")),
        );
    }

    report.extend(try_join_all(args.connect.iter().map(String::as_str).map(open_session)).await?);
    Ok(report)
}

/// The metrics of the processes that have responded, and the errors of the others.
#[derive(Default)]
struct Scrape {
    pages: Vec<String>,
    failures: Vec<anyhow::Error>,
}

/// Scrapes every process behind `names`, each of which may be a headless Service. Fails only if
/// none responds, because such a Service also lists the pods that are starting or have just exited.
async fn scrape(names: &[String]) -> anyhow::Result<Scrape> {
    let mut scrape = Scrape::default();
    for name in names {
        let addresses = lookup_host(name.as_str()).await;
        for address in addresses.with_context(|| format!("failed to resolve {name}"))? {
            match fetch(&address.to_string(), "/metrics").await {
                Ok(page) => scrape.pages.push(page),
                Err(error) => scrape.failures.push(error),
            }
        }
    }

    if scrape.pages.is_empty()
        && let Some(error) = scrape.failures.pop()
    {
        return Err(error);
    }
    Ok(scrape)
}

/// Connects to a resource's port. The gateway refuses or resets a session that does not reach its
/// target.
async fn open_session(address: &str) -> anyhow::Result<String> {
    let connected = timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
    let connected = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let mut stream = connected.with_context(|| describe_failed_session(address))?;

    match timeout(SESSION_OBSERVATION, stream.read(&mut [0; 1])).await {
        Ok(Err(error)) => Err(error).context(describe_failed_session(address)),
        Ok(Ok(_)) | Err(_) => Ok(format!("{address}: session opened\n")),
    }
}

fn describe_failed_session(address: &str) -> String {
    format!("failed to open a session to {address}")
}

/// Returns the body of a successful response.
async fn fetch(address: &str, path: &str) -> anyhow::Result<String> {
    let response = match timeout(PROBE_TIMEOUT, http_get(address, path)).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(no_response_error(address).with_source(error).into()),
        Err(_) => return Err(no_response_error(address).into()),
    };

    let (status, body) = parse_response(&response).with_context(|| {
        format!("invalid HTTP response from {address}; check that this is a Warren metrics address")
    })?;
    match status {
        200 => Ok(body.to_owned()),
        503 => bail!("{}", body.trim_end()),
        other => bail!("http://{address}{path} returned status {other}"),
    }
}

fn no_response_error(address: &str) -> CliError {
    CliError::unreachable(format!(
        "no response from {address} (check that the process is running with --metrics)"
    ))
}

/// Sends a GET request and returns the raw response. An unspecified address, such as 0.0.0.0,
/// reaches this machine.
async fn http_get(address: &str, path: &str) -> std::io::Result<String> {
    let mut stream = match address.parse() {
        Ok(listen) => TcpStream::connect(warren_net::listen::local_client_address(listen)).await?,
        Err(_) => TcpStream::connect(address).await?,
    };
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_end(&mut response)
        .await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Returns the status code and body of a raw HTTP response.
fn parse_response(response: &str) -> Option<(u16, &str)> {
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head
        .strip_prefix("HTTP/1.1 ")?
        .split(' ')
        .next()?
        .parse()
        .ok()?;
    Some((status, body))
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, sync::watch};
    use warren_core::condition::{Condition, ConditionKind, ConditionSet};
    use warren_process::serve::metrics_server::MetricsServer;
    use warren_terminal::exit::Exit;

    use super::*;
    use crate::exit_mapping::exit_code_of;

    async fn probe(metrics: String, live: bool) -> Result<(), (Exit, String)> {
        let probed = run(ProbeArgs {
            metrics: vec![metrics],
            live,
            resources: false,
            setup_sha256: None,
            connect: Vec::new(),
            wait: Duration::ZERO,
        })
        .await;
        probed.map_err(|error| (exit_code_of(&error), format!("{error:#}")))
    }

    #[tokio::test]
    async fn not_ready_reason_is_printed() {
        let (sender, readiness) = watch::channel(ConditionSet::from_iter([Condition::new(
            ConditionKind::ShuttingDown,
            "",
        )]));
        let server = MetricsServer::for_test("0.0.0.0:0", readiness);
        let address = server.address.to_string();
        let not_ready = probe(address.clone(), false).await.unwrap_err();
        assert!(
            not_ready.0 == Exit::Failed && not_ready.1.starts_with("not ready: shutting down"),
            "{not_ready:?}"
        );
        probe(address.clone(), true).await.unwrap();
        sender.send_replace(ConditionSet::default());
        probe(address, false).await.unwrap();
    }

    #[tokio::test]
    async fn wrong_server_and_closed_port_have_distinct_errors() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ssh_server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Closing a socket with unread data would reset the connection.
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(b"SSH-2.0-x\r\n").await.unwrap();
        };
        let (message, ()) = tokio::join!(probe(address, false), ssh_server);
        let (exit, message) = message.unwrap_err();
        assert!(
            exit == Exit::Failed && message.contains("invalid HTTP response"),
            "{message}"
        );
        // A socket that is bound but not listening refuses connections, and keeps the port from
        // other tests.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (exit, message) = probe(closed.local_addr().unwrap().to_string(), false)
            .await
            .unwrap_err();
        assert!(
            exit == Exit::Unreachable && message.contains("no response from 127.0.0.1"),
            "{message}"
        );
    }
}
