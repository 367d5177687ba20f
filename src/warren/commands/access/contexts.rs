//! `warren context`: manages saved gateway connections.

use clap::Subcommand;
use serde::Serialize;

use crate::{
    client::{
        ConnectionArgs,
        context_file::{self, ContextFile, SavedContext},
    },
    commands::ApiCommand,
    exit::CliError,
    files::absolute,
    output::{OutputFormat, TableRow, print_stderr},
};

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List saved contexts
    List,
    /// Set the context that commands use by default
    Use {
        /// Context name
        name: String,
    },
    /// Create or update a context from --api, --token and --ca (or their environment variables)
    ///
    /// If the token is passed as @FILE, only the path is saved. Settings that you omit keep their
    /// current values.
    #[command(
        after_help = "Example:\n  warren context set prod --api https://gateway.example.com --token @admin.token --ca ca.pem"
    )]
    Set {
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

pub(crate) fn run(
    command: &ApiCommand<ContextCommand>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let file = context_file::path()?;
    let mut contexts = ContextFile::load(&file)?;
    match &command.subcommand {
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
        ContextCommand::Set { name } => {
            upsert_context(&mut contexts, name, &command.api)?;
            contexts.save(&file)?;
            let message = format!("Saved context {name} to {}", file.display());
            format.show_result(&context_rows(&contexts), message)
        }
    }
}

fn is_env_var_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Creates or updates a context, keeping the values that `flags` omits. The first context becomes
/// the current one.
fn upsert_context(
    contexts: &mut ContextFile,
    name: &str,
    flags: &ConnectionArgs,
) -> Result<(), CliError> {
    let old = contexts.contexts.get(name).cloned().unwrap_or_default();
    let api = flags.api.clone().unwrap_or(old.api);
    if api.is_empty() {
        return Err(CliError::usage(format!(
            "context {name} needs a gateway URL; pass --api URL"
        )));
    }
    // Later commands may run in another directory.
    let token = flags
        .token
        .as_ref()
        .map(|token| match token.strip_prefix('@') {
            Some(file) => format!("@{}", absolute(file).display()),
            None => token.clone(),
        });
    let token = token.or(old.token);
    let ca = flags.ca.as_deref().map(absolute).or(old.ca);
    contexts
        .contexts
        .insert(name.to_owned(), SavedContext { api, token, ca });
    contexts.current.get_or_insert_with(|| name.to_owned());
    Ok(())
}

fn context_rows(contexts: &ContextFile) -> Vec<ContextRow> {
    let to_row = |(name, context): (&String, &SavedContext)| ContextRow {
        name: name.clone(),
        current: contexts.current.as_ref() == Some(name),
        api: context.api.clone(),
        ca: context.ca.as_ref().map(|path| path.display().to_string()),
    };
    contexts.contexts.iter().map(to_row).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_settings_are_preserved() {
        let mut contexts = ContextFile::default();
        let flags = ConnectionArgs {
            api: Some("https://a".into()),
            token: Some("t".into()),
            ..ConnectionArgs::default()
        };
        upsert_context(&mut contexts, "prod", &flags).unwrap();
        let later = ConnectionArgs {
            ca: Some("/ca.pem".into()),
            ..ConnectionArgs::default()
        };
        upsert_context(&mut contexts, "prod", &later).unwrap();
        let saved = &contexts.contexts["prod"];
        assert_eq!(
            (saved.api.as_str(), saved.token.as_deref()),
            ("https://a", Some("t"))
        );
        assert_eq!(contexts.current.as_deref(), Some("prod"));
        assert!(upsert_context(&mut contexts, "new", &ConnectionArgs::default()).is_err());
    }

    #[test]
    fn file_paths_are_saved_as_absolute() {
        let mut contexts = ContextFile::default();
        let flags = ConnectionArgs {
            api: Some("https://a".into()),
            token: Some("@admin.token".into()),
            ca: Some("ca.pem".into()),
            ..ConnectionArgs::default()
        };
        upsert_context(&mut contexts, "prod", &flags).unwrap();
        let cwd = std::env::current_dir().unwrap();
        let saved = &contexts.contexts["prod"];
        assert_eq!(saved.ca.as_deref(), Some(cwd.join("ca.pem").as_path()));
        assert_eq!(
            saved.token,
            Some(format!("@{}", cwd.join("admin.token").display()))
        );
    }
}
