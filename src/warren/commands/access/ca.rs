//! `warren ca`: prints the CA certificate from a gateway's data directory.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use warren_identity::CaFingerprint;
use warren_terminal::output;

/// Run this on the gateway's machine. It also works in container images that have no shell.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  warren ca > ca.pem")]
pub(crate) struct CaArgs {
    /// The gateway's data directory
    #[arg(
        long,
        value_name = "DIR",
        env = "WARREN_DATA_DIR",
        default_value = "/var/lib/warren/gateway"
    )]
    data_dir: PathBuf,
    /// Print only the certificate's fingerprint, for an agent's --ca-fingerprint
    #[arg(long)]
    fingerprint: bool,
}

#[allow(clippy::disallowed_methods, reason = "one-shot command")]
pub(crate) fn run(args: &CaArgs) -> anyhow::Result<()> {
    let path = args.data_dir.join("ca.pem");
    let pem = warren_fs::text_file::read(&path).with_context(|| {
        format!(
            "failed to read CA certificate `{}` (the gateway writes it at startup)",
            path.display()
        )
    })?;
    if !args.fingerprint {
        return output::print(&pem);
    }

    let fingerprint = CaFingerprint::of_first(&pem)
        .with_context(|| format!("no certificate found in `{}`", path.display()))?;
    output::print(&fingerprint.to_string())
}
