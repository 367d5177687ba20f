//! `warren completion`: prints a shell completion script.

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;
use warren_terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(warren completion bash)                                  # current shell
  warren completion bash > /etc/bash_completion.d/warren            # all users; rerun after upgrading")]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Prints a script that completes the subcommands and flags of `root`.
pub(crate) fn run(args: &CompletionArgs, mut root: Command) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, "warren", &mut script);
    output::print(&String::from_utf8(script).context("the completion script is not valid UTF-8")?)
}
