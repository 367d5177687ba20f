//! `warren version`: prints the versions of the client and the gateway.

use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde::Serialize;
use tokio::time::timeout;
use warren_client::{AdminClient, ConnectionArgs};
use warren_terminal::output::{OutputFormat, TextPage, View, print_stderr};

use super::access::whoami::CurrentUser;

/// How long to wait for the gateway's version. It is short, so that the command stays usable
/// offline.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct VersionArgs {
    /// Print only the client version, without contacting the gateway
    #[arg(long)]
    client: bool,
    #[command(flatten)]
    api: ConnectionArgs,
}

#[derive(Debug, Serialize)]
struct VersionReport {
    client: ClientVersion,
    /// `None` if no gateway is configured.
    gateway: Option<GatewayVersion>,
}

#[derive(Debug, Serialize)]
struct ClientVersion {
    version: &'static str,
}

/// The gateway's version, or the error that prevented fetching it.
#[derive(Debug, Serialize)]
struct GatewayVersion {
    url: String,
    version: Option<String>,
    error: Option<String>,
}

pub(crate) async fn run(args: VersionArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut gateway = None;
    if !args.client {
        match args.api.url() {
            Ok(None) => {}
            Ok(Some(url)) => {
                let result = gateway_version(&args.api).await;
                let error = result.as_ref().err().map(|error| format!("{error:#}"));
                gateway = Some(GatewayVersion {
                    url,
                    version: result.ok(),
                    error,
                });
            }
            Err(error) => print_stderr(format_args!("warning: {error:#}")),
        }
    }

    let versions = VersionReport {
        client: ClientVersion {
            version: warren_core::release::version(),
        },
        gateway,
    };
    format.show(&versions)?;

    if format.is_table()
        && let Some(gateway) = versions.gateway
        && let Some(error) = gateway.error
    {
        print_stderr(format_args!("warning: {error}"));
    }
    Ok(())
}

async fn gateway_version(args: &ConnectionArgs) -> anyhow::Result<String> {
    let connection = args.connection_config()?;
    let fetch =
        async { CurrentUser::fetch(&AdminClient::connect(&connection).await?, &connection).await };
    let Ok(user) = timeout(GATEWAY_TIMEOUT, fetch).await else {
        bail!(
            "the gateway did not respond within {}s",
            GATEWAY_TIMEOUT.as_secs()
        );
    };

    Ok(user?.gateway().version)
}

impl View for VersionReport {
    fn render(&self, page: &mut TextPage) {
        page.field("client", self.client.version);
        if let Some(GatewayVersion { url, version, .. }) = &self.gateway {
            page.field(
                "gateway",
                format_args!("{} ({url})", version.as_deref().unwrap_or("unknown")),
            );
        }
    }
}
