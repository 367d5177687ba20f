//! `warren s3-keys`: prints the S3 credentials derived from a caller's token.

use anyhow::Context;
use clap::Args;
use serde::{Deserialize, Serialize};
use warren_client::ConnectionArgs;
use warren_protocols::s3::KEYS_SESSION;
use warren_terminal::output::{OutputFormat, print, print_stderr};

use super::{ClientTunnel, STOP_TIMEOUT};

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  warren s3-keys --token @etl.token > etl.s3\n  . ./etl.s3; aws s3 ls --endpoint-url https://gateway.example.com:16445"
)]
pub(crate) struct S3KeysArgs {
    #[command(flatten)]
    api: ConnectionArgs,
}

#[derive(Debug, Deserialize)]
struct S3KeysResponse {
    access_key: String,
    secret_key: String,
}

/// The output format that AWS tools expect from a `credential_process`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct AwsProcessCredentials {
    version: u8,
    access_key_id: String,
    secret_access_key: String,
}

pub(crate) async fn run(args: S3KeysArgs, format: OutputFormat) -> anyhow::Result<()> {
    let tunnel = ClientTunnel::connect(&args.api.connection_config()?).await?;
    let keys = tunnel.control_request::<S3KeysResponse>(KEYS_SESSION).await;
    tunnel.close(STOP_TIMEOUT).await;

    let S3KeysResponse {
        access_key,
        secret_key,
    } = keys.context("failed to get S3 credentials from the gateway")?;

    if !format.is_table() {
        let keys = AwsProcessCredentials {
            version: 1,
            access_key_id: access_key,
            secret_access_key: secret_key,
        };
        return format.show_result(&keys, "");
    }

    print_stderr("These S3 credentials are valid until the caller's token expires or is revoked.");
    print(&format!(
        "export AWS_ACCESS_KEY_ID={access_key}\nexport AWS_SECRET_ACCESS_KEY={secret_key}\nexport AWS_REGION=us-east-1\n"
    ))
}
