//! `warren login` and `warren logout`: save and remove a context's API token.

use std::{
    io::{IsTerminal, stdin},
    path::PathBuf,
};

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use warren_api::enum_names::ApiEnum;
use warren_client::{
    AdminClient, ConnectionConfig, RpcError,
    context_file::{self, ContextFile, SavedContext},
    resolve_token,
};
use warren_fs::text_file;
use warren_terminal::{
    exit::CliError,
    files::absolute,
    output::{OutputFormat, print_stderr},
    value_parsers::nonempty_env_var,
};

use super::whoami::CurrentUser;

/// Maximum size of a token read from stdin.
const MAX_TOKEN_BYTES: u64 = 4096;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren login https://gateway.example.com
  warren login https://gateway.example.com --ca ca.pem --token @admin.token
  warren login https://gateway.example.com --context prod < admin.token")]
pub(crate) struct LoginArgs {
    /// Gateway URL, such as https://gateway.example.com [default: the context's URL]
    #[arg(env = "WARREN_API")]
    url: Option<String>,
    /// API token, or @FILE to read it from a file [default: prompt if run in a terminal, otherwise
    /// read from stdin]
    #[arg(long, value_name = "TOKEN|@FILE")]
    token: Option<String>,
    /// CA certificate (PEM) used to verify the gateway [default: the context's CA, or the system
    /// trust store]
    #[arg(long, env = "WARREN_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Name of the context to create or update; defaults to the existing context for this URL, if
    /// any, or else the gateway's host name
    #[arg(long, env = "WARREN_CONTEXT", value_name = "NAME")]
    context: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LogoutArgs {
    /// Context to log out of [default: the current context]
    #[arg(long, env = "WARREN_CONTEXT", value_name = "NAME")]
    context: Option<String>,
}

#[derive(Debug, Serialize)]
struct LoggedIn<'a> {
    context: &'a str,
    #[serde(flatten)]
    identity: &'a CurrentUser,
}

#[derive(Debug, Serialize)]
struct LoggedOut<'a> {
    context: Option<&'a str>,
    token_removed: bool,
}

pub(crate) async fn login(args: LoginArgs, format: OutputFormat) -> anyhow::Result<()> {
    let file = context_file::path()?;
    let (name, mut context) = select_context(&args, &ContextFile::load(&file)?)?;

    // Detect a wrong URL or CA certificate before prompting for a token.
    let mut connection = ConnectionConfig::new(&context.api, "", context.ca.clone())?;
    AdminClient::connect(&connection).await?;

    connection.token = read_token(args.token.as_deref(), &connection.api)?;
    let api = AdminClient::connect(&connection).await?;
    let identity = CurrentUser::fetch(&api, &connection)
        .await
        .map_err(|error| {
            // Drop the usual hint for an invalid token, which is to log in.
            let Some(rpc) = error.downcast_ref::<RpcError>() else {
                return error;
            };
            let message = format!("failed to log in to {}: {}", connection.api, rpc.message());
            anyhow::Error::new(CliError::new(rpc.exit_code(), message))
        })?;
    context.token = Some(connection.token);

    // The file may have changed while the prompt was open.
    let mut contexts = ContextFile::load(&file)?;
    contexts.contexts.insert(name.clone(), context);
    contexts.current = Some(name.clone());
    contexts.save(&file)?;

    let message = format!(
        "Logged in to {} as {} (role: {}, scope: {}).\nSaved as the current context, {name}, in {}",
        connection.api,
        identity.user().name,
        identity.user().role().json_name(),
        identity.scope(),
        file.display()
    );
    format.show_result(
        &LoggedIn {
            context: &name,
            identity: &identity,
        },
        message,
    )?;

    for (variable, saved) in [
        ("WARREN_API", Some(&connection.api)),
        ("WARREN_TOKEN", None),
    ] {
        if nonempty_env_var(variable).is_some_and(|value| Some(&value) != saved) {
            print_stderr(format_args!(
                "warning: {variable} is set and overrides the current context; unset it or pass --context {name}"
            ));
        }
    }
    Ok(())
}

pub(crate) fn logout(args: &LogoutArgs, format: OutputFormat) -> anyhow::Result<()> {
    let file = context_file::path()?;
    let mut contexts = ContextFile::load(&file)?;
    contexts.select(args.context.as_deref())?;

    let name = args.context.clone().or_else(|| contexts.current.clone());
    let mut url = None;
    if let Some(name) = &name
        && let Some(context) = contexts.contexts.get_mut(name)
        && context.token.take().is_some()
    {
        url = Some(context.api.clone());
        contexts.save(&file)?;
    }

    let message = match &url {
        Some(url) => {
            format!("Logged out of {url}. The token remains valid until it expires or is revoked.")
        }
        None => "Not logged in.".to_owned(),
    };

    format.show_result(
        &LoggedOut {
            context: name.as_deref(),
            token_removed: url.is_some(),
        },
        message,
    )?;

    if nonempty_env_var("WARREN_TOKEN").is_some() {
        print_stderr(
            "warning: WARREN_TOKEN is set, so commands in this shell will continue to use that token",
        );
    }
    Ok(())
}

/// Returns the name of the context to save, and its URL and CA certificate.
fn select_context(
    args: &LoginArgs,
    contexts: &ContextFile,
) -> Result<(String, SavedContext), CliError> {
    let url = args.url.as_deref().map(|url| {
        let url = url.trim_end_matches('/');
        if url.contains("://") {
            url.to_owned()
        } else {
            format!("https://{url}")
        }
    });
    let name = match (&args.context, &url) {
        (Some(name), _) => Some(name.clone()),
        (None, None) => contexts.current.clone(),
        (None, Some(url)) => Some(context_name_for(contexts, url).to_owned()),
    };

    let saved = name.as_ref().and_then(|name| contexts.contexts.get(name));
    // A CA certificate is trusted only for the gateway that it was saved for.
    let saved = saved.filter(|saved| url.as_deref().is_none_or(|url| has_url(saved, url)));
    let api = url.or_else(|| saved.map(|saved| saved.api.clone()));
    let (Some(name), Some(api)) = (name, api) else {
        return Err(CliError::usage(
            "missing gateway URL; for example, run `warren login https://gateway.example.com`",
        ));
    };

    let ca = match &args.ca {
        // Later commands may run in another directory.
        Some(path) => Some(absolute(path)),
        None => saved.and_then(|saved| saved.ca.clone()),
    };
    Ok((
        name,
        SavedContext {
            api,
            token: None,
            ca,
        },
    ))
}

/// Returns the name of a context that has `url`, preferring the current one, or else a new name.
fn context_name_for<'a>(contexts: &'a ContextFile, url: &'a str) -> &'a str {
    for name in contexts.current.iter().chain(contexts.contexts.keys()) {
        if let Some(saved) = contexts.contexts.get(name)
            && has_url(saved, url)
        {
            return name;
        }
    }

    url.trim_start_matches("https://")
        .trim_start_matches("wss://")
}

fn has_url(context: &SavedContext, url: &str) -> bool {
    context.api.trim_end_matches('/') == url
}

fn read_token(flag: Option<&str>, url: &str) -> anyhow::Result<String> {
    let token = match flag {
        Some(flag) => resolve_token(flag)?,
        None if stdin().is_terminal() => {
            rpassword::prompt_password(format!("API token for {url} (input is hidden): "))
                .context("failed to read the token from the terminal")?
        }
        None => text_file::read_limited(stdin(), MAX_TOKEN_BYTES)
            .context("failed to read the token from stdin")?,
    };
    match token.trim() {
        "" => Err(CliError::usage(
            "no token provided; enter it at the prompt, pipe it to stdin, or pass --token @FILE",
        )
        .into()),
        token => Ok(token.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name, URL and CA certificate that a login would save, given one existing context.
    fn selected(url: Option<&str>, name: Option<&str>) -> Option<(String, String, bool)> {
        let prod = SavedContext {
            api: "https://a".into(),
            token: Some("old".into()),
            ca: Some("/ca.pem".into()),
        };
        let contexts = ContextFile {
            current: Some("prod".into()),
            contexts: [("prod".to_owned(), prod)].into(),
        };
        let args = LoginArgs {
            url: url.map(Into::into),
            token: None,
            ca: None,
            context: name.map(Into::into),
        };
        let (name, context) = select_context(&args, &contexts).ok()?;
        assert_eq!(context.token, None);
        Some((name, context.api, context.ca.is_some()))
    }

    #[test]
    fn login_reuses_the_context_of_the_same_gateway() {
        for url in [None, Some("https://a/"), Some("a")] {
            assert_eq!(
                selected(url, None),
                Some(("prod".into(), "https://a".into(), true))
            );
        }
    }

    #[test]
    fn saved_ca_is_not_trusted_for_another_gateway() {
        assert_eq!(
            selected(Some("b:8443"), None),
            Some(("b:8443".into(), "https://b:8443".into(), false))
        );
        assert_eq!(
            selected(Some("b"), Some("prod")),
            Some(("prod".into(), "https://b".into(), false))
        );
    }

    #[test]
    fn new_context_needs_a_url() {
        assert_eq!(selected(None, Some("new")), None);
    }
}
