//! `warren completion`: prints a shell completion script.

use anyhow::Context;
use clap::Args;
use clap_complete::{Shell, env::Shells};

use crate::{cli::shell_completion, output};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(warren completion bash)                                  # current shell
  warren completion bash > /etc/bash_completion.d/warren            # all users; rerun after upgrading")]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Prints a script that calls back into this binary, so that it can complete group and agent names.
pub(crate) fn run(args: &CompletionArgs) -> anyhow::Result<()> {
    let mut script = Vec::new();
    let shell = args.shell.to_string();
    let shells = Shells::builtins();
    shells
        .completer(&shell)
        .with_context(|| format!("completion is not supported for {shell}"))?
        .write_registration(
            shell_completion::COMPLETE_ENV_VAR,
            "warren",
            "warren",
            "warren",
            &mut script,
        )
        .context("failed to write the completion script")?;
    output::print(&String::from_utf8(script).context("the completion script is not valid UTF-8")?)
}
