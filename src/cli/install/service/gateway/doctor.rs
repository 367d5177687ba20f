//! `warren gateway doctor`: checks the gateway's names against the certificate that it presents to
//! callers.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail};
use clap::Args;
use serde::Serialize;
use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};
use warren_gateway::{
    GatewayConfig,
    setup::{CallerCertificate, check_certificate},
};
use warren_net::tls::{self, CertVerification, TargetTlsError};
use warren_terminal::output::{OutputFormat, TextPage, View, print_stderr};

/// Timeout for the checks of one name.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `warren gateway doctor`.
#[derive(Debug, Args)]
pub struct GatewayDoctorArgs {
    /// The gateway's config file
    #[arg(long, value_name = "FILE", default_value = "/etc/warren/gateway.yaml")]
    config: PathBuf,
    /// CA certificate (PEM) that callers trust [default: the system trust store if the gateway has
    /// a public certificate, or else the gateway's own CA]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct GatewayDoctorReport {
    checks: Vec<NameCheck>,
}

#[derive(Debug, Serialize)]
struct NameCheck {
    name: String,
    error: Option<String>,
}

impl View for GatewayDoctorReport {
    fn render(&self, page: &mut TextPage) {
        page.lines(
            self.checks
                .iter()
                .map(|NameCheck { name, error }| match error {
                    None => {
                        format!("ok      {name}: the name resolves, and the certificate is valid")
                    }
                    Some(error) => format!("failed  {name}: {error}"),
                }),
        );
    }
}

pub(super) async fn run(args: &GatewayDoctorArgs, format: OutputFormat) -> anyhow::Result<()> {
    // The config file's owner can make it name any file. This thread reads those files.
    warren_fs::path_owner::become_owner(&args.config)?;
    let config = GatewayConfig::load(Some(&args.config), &Default::default())?;
    print_warnings(&config);

    let ca_file = match &args.ca {
        Some(path) => Some(path.clone()),
        None if config.has_public_certificate() => None,
        None => Some(config.data_dir.join("ca.pem")),
    };
    let trust = match ca_file {
        Some(path) => {
            let pem = warren_fs::text_file::read(&path)
                .with_context(|| format!("failed to read CA certificate `{}`", path.display()))?;
            CertVerification::Roots(pem)
        }
        None => CertVerification::SystemRoots,
    };

    let mut checks = Vec::new();
    for name in config.caller_facing_names() {
        let checking = Box::pin(check_name(&name, config.listen, &trust));
        let error = match timeout(CHECK_TIMEOUT, checking).await {
            Ok(checked) => checked.err().map(|error| format!("{error:#}")),
            Err(_) => Some("the check timed out".to_owned()),
        };
        checks.push(NameCheck { name, error });
    }

    let has_failed = checks.iter().any(|check| check.error.is_some());
    format.show(&GatewayDoctorReport { checks })?;
    if has_failed {
        bail!(
            "callers cannot use every name of the gateway; check public_url, \
             advertised_host, their DNS records and the public certificate"
        );
    }
    Ok(())
}

/// Warns about the settings that are unlikely to work. Needs no running gateway.
pub(super) fn print_warnings(config: &GatewayConfig) {
    for warning in config.warnings() {
        print_stderr(format_args!("warning: {warning}"));
    }
    let names = config.caller_facing_names();
    // The gateway itself refuses to start with files that it cannot load.
    if let Some(files) = config.caller_certificate()
        && let Ok(certificate) = CallerCertificate::open(files)
        && let Err(problem) = check_certificate(&certificate.key, &names, SystemTime::now())
    {
        print_stderr(format_args!(
            "warning: {problem}, so callers will reject it"
        ));
    }
}

/// Connects to the local port, because the name may lead to another gateway.
async fn check_name(
    name: &str,
    mut listen: SocketAddr,
    trust: &CertVerification,
) -> anyhow::Result<()> {
    if listen.ip().is_unspecified() {
        listen.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let socket = TcpStream::connect(listen).await;
    let socket = socket.with_context(|| format!("the gateway is not listening on {listen}"))?;
    match tls::connect(socket, name, trust, None).await {
        Ok(_) => {}
        Err(TargetTlsError::Handshake(failure)) => bail!("{failure}"),
        Err(error) => return Err(error.into()),
    }
    let resolved = lookup_host((name, 0)).await;
    resolved.map(drop).context("the name does not resolve")
}
