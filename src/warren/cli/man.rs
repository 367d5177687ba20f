//! `warren man`: generates man pages.

use std::{fs, path::PathBuf};

use anyhow::Context;
use clap::{Args, Command};

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  warren man /usr/local/share/man/man1")]
pub(crate) struct ManArgs {
    /// Output directory; created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

/// Writes a man page for `root` and for each of its subcommands.
#[allow(clippy::disallowed_methods, reason = "one-shot command")]
pub(crate) fn run(args: &ManArgs, root: Command) -> anyhow::Result<()> {
    let dir = &args.dir;
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(root, dir))
        .with_context(|| format!("failed to write man pages to `{}`", dir.display()))
}
