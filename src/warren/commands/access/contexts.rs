//! `warren context`: lists and selects the gateway connections that `warren login` has saved.

use clap::Subcommand;
use serde::Serialize;
use warren_client::context_file::{self, ContextFile};
use warren_terminal::output::{OutputFormat, TableRow, print_stderr};

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List saved contexts
    List,
    /// Set the context that commands use by default
    Use {
        /// Context name
        name: String,
    },
}

#[derive(Debug, Serialize)]
struct ContextRow {
    name: String,
    current: bool,
    api: String,
    ca: Option<String>,
}

pub(crate) fn run(command: &ContextCommand, format: OutputFormat) -> anyhow::Result<()> {
    let file = context_file::path()?;
    let mut contexts = ContextFile::load(&file)?;

    match command {
        ContextCommand::List => format.show(&context_rows(&contexts)),
        ContextCommand::Use { name } => {
            contexts.select(Some(name))?;
            contexts.current = Some(name.clone());
            contexts.save(&file)?;

            format.show_result(
                &context_rows(&contexts),
                format_args!("Switched to context {name}."),
            )?;

            if let Some(variable) = ["WARREN_API", "WARREN_TOKEN"]
                .into_iter()
                .find(|name| is_env_var_set(name))
            {
                print_stderr(format_args!(
                    "warning: {variable} is set and overrides the current context; unset it or pass --context {name}"
                ));
            }
            Ok(())
        }
    }
}

fn is_env_var_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}

fn context_rows(contexts: &ContextFile) -> Vec<ContextRow> {
    contexts
        .contexts
        .iter()
        .map(|(name, context)| ContextRow {
            name: name.clone(),
            current: contexts.current.as_ref() == Some(name),
            api: context.api.clone(),
            ca: context.ca.as_ref().map(|path| path.display().to_string()),
        })
        .collect()
}

impl TableRow for ContextRow {
    const COLUMNS: &'static [&'static str] = &["CURRENT", "NAME", "API", "CA"];

    fn cells(&self) -> Vec<String> {
        let current = if self.current { "*" } else { "" };
        vec![
            current.into(),
            self.name.clone(),
            self.api.clone(),
            self.ca.clone().unwrap_or_default(),
        ]
    }
}
