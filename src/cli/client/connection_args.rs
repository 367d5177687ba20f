//! Resolves the gateway URL, token and CA certificate that a command uses.
//!
//! In order of precedence, they come from flags, a named context, the environment and the current
//! context.

use std::{
    env,
    path::{Path, PathBuf},
};

use clap::Args;
use warren_core::net::{destination::bracket_ipv6, server_url::ServerUrl};
use warren_terminal::exit::CliError;

use super::AdminClient;
use crate::context_file::{ContextFile, SavedContext};

/// The help heading of the connection options. It is set on each option, because
/// `next_help_heading` would also apply to the options of the enclosing command.
const HEADING: &str = "Connection options";

/// How to reach the gateway. Without `--api` the current context of `~/.config/warren/config.yaml`
/// is used.
#[derive(Debug, Clone, Default, Args)]
pub struct ConnectionArgs {
    /// Gateway URL, such as https://gateway.example.com
    #[arg(long, env = "WARREN_API", value_name = "URL", global = true, help_heading = HEADING)]
    pub api: Option<String>,
    /// API token or caller token, or @FILE to read it from a file
    #[arg(long, env = "WARREN_TOKEN", value_name = "TOKEN|@FILE", global = true, help_heading = HEADING, hide_env_values = true)]
    pub token: Option<String>,
    /// CA certificate (PEM) used to verify the gateway [default: the system trust store]
    #[arg(long, env = "WARREN_CA", value_name = "FILE", global = true, help_heading = HEADING)]
    pub ca: Option<PathBuf>,
    /// Saved context to use; overrides WARREN_API, WARREN_TOKEN and WARREN_CA
    #[arg(long, env = "WARREN_CONTEXT", value_name = "NAME", global = true, help_heading = HEADING)]
    pub context: Option<String>,
}

/// The resolved settings for connecting to a gateway.
#[derive(Debug, Clone)]
pub struct ConnectionConfig {
    /// The URL as the user wrote it, for use in messages.
    pub api: String,
    pub host: String,
    pub port: u16,
    pub token: String,
    token_source: TokenSource,
    pub ca: Option<PathBuf>,
    /// Whether the scheme is `wss`, which carries TLS inside a WebSocket.
    pub(crate) is_websocket: bool,
    /// Whether to ignore the proxy variables in the environment.
    pub is_direct: bool,
}

/// Where the token can be read again.
#[derive(Debug, Clone)]
enum TokenSource {
    /// The token or `@FILE`, as the user wrote it.
    Given(String),
    /// The name of a saved context.
    Context(String),
}

/// The connection settings that one source provides.
#[derive(Debug)]
struct Settings {
    api: Option<String>,
    token: Option<String>,
    ca: Option<PathBuf>,
}

impl ConnectionArgs {
    pub async fn connect(&self) -> anyhow::Result<AdminClient> {
        Ok(AdminClient::connect(&self.connection_config()?).await?)
    }

    /// Returns the gateway's URL, if one is configured.
    pub fn url(&self) -> anyhow::Result<Option<String>> {
        let settings = self.resolve(|name| env::var(name).ok(), ContextFile::load_default)?;
        Ok(settings.api)
    }

    pub fn connection_config(&self) -> anyhow::Result<ConnectionConfig> {
        let Settings { api, token, ca } =
            self.resolve(|name| env::var(name).ok(), ContextFile::load_default)?;
        let Some(api) = api else {
            let message =
                "no gateway configured; run `warren login`, pass --api URL, or set WARREN_API";
            return Err(CliError::usage(message).into());
        };
        let token = token.ok_or_else(|| {
            CliError::usage(format!(
                "no token configured for {api}; run `warren login`, pass --token, or set WARREN_TOKEN (the initial admin token is in admin.token in the gateway's data directory)"
            ))
        })?;

        let mut config = ConnectionConfig::new(&api, &token, ca)?;
        if self.token.as_ref() != Some(&token)
            && let Some(name) = self.context_name()
        {
            config.token_source = TokenSource::Context(name);
        }
        Ok(config)
    }

    /// Returns the name of the context that was asked for, or else of the current one.
    fn context_name(&self) -> Option<String> {
        self.context
            .clone()
            .or_else(|| ContextFile::load_default().ok()?.current)
    }

    /// Merges the settings from all sources in order of precedence.
    fn resolve(
        &self,
        environment: impl Fn(&str) -> Option<String>,
        load: impl FnOnce() -> anyhow::Result<ContextFile>,
    ) -> anyhow::Result<Settings> {
        let explicit = Settings::new(self.api.clone(), self.token.clone(), self.ca.clone());

        // Read the context file only if necessary, so that a corrupt file does not break other
        // commands.
        if self.context.is_none() && self.api.is_some() && self.token.is_some() {
            return Ok(explicit);
        }
        let Some(stored) = load()?.select(self.context.as_deref())?.cloned() else {
            return Ok(explicit);
        };

        if self.context.is_none() {
            // Never send a saved token to a gateway other than the one it was saved for.
            let is_other_gateway = self.api.as_ref().is_some_and(|api| *api != stored.api);
            return Ok(if is_other_gateway {
                explicit
            } else {
                explicit.or(stored.into())
            });
        }

        // clap fills in missing flags from the environment, so treat a value that equals its
        // variable as not passed.
        let ca = self.ca.as_ref().map(|path| path.display().to_string());
        let [api, token, ca] = [
            ("WARREN_API", self.api.clone()),
            ("WARREN_TOKEN", self.token.clone()),
            ("WARREN_CA", ca),
        ]
        .map(|(name, value)| value.filter(|value| environment(name).as_ref() != Some(value)));

        let from_flags = Settings::new(api, token, ca.map(PathBuf::from));
        Ok(from_flags.or(stored.into()).or(explicit))
    }
}

impl Settings {
    /// An empty `api` counts as missing.
    fn new(api: Option<String>, token: Option<String>, ca: Option<PathBuf>) -> Self {
        Self {
            api: api.filter(|api| !api.is_empty()),
            token,
            ca,
        }
    }

    /// Fills in missing values from `other`.
    fn or(self, other: Self) -> Self {
        Self {
            api: self.api.or(other.api),
            token: self.token.or(other.token),
            ca: self.ca.or(other.ca),
        }
    }
}

impl From<SavedContext> for Settings {
    fn from(saved: SavedContext) -> Self {
        Self::new(Some(saved.api), saved.token, saved.ca)
    }
}

impl ConnectionConfig {
    /// Parses the URL and reads the token, which may be `@FILE`. The port defaults to 443.
    pub fn new(api: &str, token: &str, ca: Option<PathBuf>) -> Result<Self, CliError> {
        let Some(url) = ServerUrl::parse_origin(api, &[("https", 443), ("wss", 443)]) else {
            return Err(CliError::usage(format!(
                "invalid gateway URL `{api}`; expected https://HOST or https://HOST:PORT (wss:// for the WebSocket transport)"
            )));
        };

        Ok(Self {
            api: api.to_owned(),
            host: url.target.host().to_owned(),
            port: url.target.port(),
            token: resolve_token(token)?,
            token_source: TokenSource::Given(token.to_owned()),
            is_websocket: url.scheme == "wss",
            is_direct: false,
            ca,
        })
    }

    /// Returns whether the token comes from a file or a saved context, where it can be replaced.
    pub fn is_token_replaceable(&self) -> bool {
        match &self.token_source {
            TokenSource::Given(source) => is_regular_token_file(source),
            TokenSource::Context(_) => true,
        }
    }

    /// Reads the token again. Returns `None` if it cannot be replaced, or if its file is empty or
    /// unreadable, as it is while a shell redirects to it.
    pub fn reread_token(&self) -> Option<String> {
        let name = match &self.token_source {
            TokenSource::Given(source) => return reread_token_file(source),
            TokenSource::Context(name) => name,
        };

        let saved = ContextFile::load_default().ok()?.contexts.remove(name)?;
        // Never send a saved token to a gateway other than the one it was saved for.
        if saved.api != self.api {
            return None;
        }

        let source = saved.token?;
        if source.starts_with('@') {
            reread_token_file(&source)
        } else {
            Some(source.trim().to_owned())
        }
    }

    /// Returns `host:port`, with an IPv6 address in brackets.
    pub(crate) fn authority(&self) -> String {
        format!("{}:{}", bracket_ipv6(&self.host), self.port)
    }
}

/// Returns whether `source` is `@FILE` for a file that can be read more than once, unlike a pipe.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn is_regular_token_file(source: &str) -> bool {
    source
        .strip_prefix('@')
        .is_some_and(|path| Path::new(path).is_file())
}

fn reread_token_file(source: &str) -> Option<String> {
    if !is_regular_token_file(source) {
        return None;
    }

    resolve_token(source).ok()
}

/// Returns the token in `text`, or reads it from the file if `text` is `@FILE`.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn resolve_token(text: &str) -> Result<String, CliError> {
    let Some(path) = text.strip_prefix('@') else {
        if Path::new(text).is_file() {
            let message =
                format!("`{text}` is a file, not a token; use @{text} to read the token from it");
            return Err(CliError::usage(message));
        }
        return Ok(text.trim().to_owned());
    };

    let content = warren_fs::text_file::read(path).map_err(|error| {
        // With a shared store, only the gateway that started first has this file.
        let hint = if path.ends_with("admin.token") && error.kind() == std::io::ErrorKind::NotFound
        {
            " (on a gateway, `warren gateway --new-admin-token` creates a new one)"
        } else {
            ""
        };
        CliError::usage(format!("failed to read token file `{path}`{hint}")).with_source(error)
    })?;

    match content.trim() {
        "" => Err(CliError::usage(format!("token file `{path}` is empty"))),
        token => Ok(token.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_url_is_parsed() {
        let access = |api| ConnectionConfig::new(api, "t", None);
        assert_eq!(access("https://gw").unwrap().authority(), "gw:443");
        assert_eq!(
            access("https://[::1]:8443/").unwrap().authority(),
            "[::1]:8443"
        );
        assert!(access("wss://gw").unwrap().is_websocket);
        for invalid in [
            "ws://gw",
            "gw:443",
            "http://gw",
            "https://",
            "https://gw/path",
            "",
        ] {
            let message = access(invalid).unwrap_err().to_string();
            assert!(
                message.contains("invalid gateway URL"),
                "{invalid}: {message}"
            );
        }
    }

    /// Returns the resolved URL and token, with `WARREN_API=https://env` and `WARREN_TOKEN=env`
    /// set.
    fn resolved(explicit: ConnectionArgs) -> (String, Option<String>) {
        let context = |api: &str, token: &str| SavedContext {
            api: api.into(),
            token: Some(token.into()),
            ca: None,
        };
        let contexts = [
            ("a".to_owned(), context("https://a", "ta")),
            ("b".to_owned(), context("https://b", "tb")),
        ];
        let contexts = ContextFile {
            current: Some("a".into()),
            contexts: contexts.into(),
        };
        let environment = |name: &str| match name {
            "WARREN_API" => Some("https://env".to_owned()),
            "WARREN_TOKEN" => Some("env".to_owned()),
            _ => None,
        };
        let context = explicit.resolve(environment, || Ok(contexts)).unwrap();
        (context.api.unwrap(), context.token)
    }

    fn args(api: Option<&str>, token: Option<&str>, context: Option<&str>) -> ConnectionArgs {
        let text = |text: Option<&str>| text.map(str::to_owned);
        ConnectionArgs {
            api: text(api),
            token: text(token),
            ca: None,
            context: text(context),
        }
    }

    #[test]
    fn named_context_overrides_environment_but_not_flags() {
        let environment = |context| resolved(args(Some("https://env"), Some("env"), context));
        assert_eq!(
            environment(None),
            ("https://env".into(), Some("env".into()))
        );
        assert_eq!(
            environment(Some("b")),
            ("https://b".into(), Some("tb".into()))
        );
        let from_flags = resolved(args(Some("https://env"), Some("mine"), Some("b")));
        assert_eq!(from_flags, ("https://b".into(), Some("mine".into())));
    }

    #[test]
    fn saved_token_is_sent_only_to_its_gateway() {
        assert_eq!(
            resolved(args(None, None, None)),
            ("https://a".into(), Some("ta".into()))
        );
        assert_eq!(
            resolved(args(Some("https://a"), None, None)),
            ("https://a".into(), Some("ta".into()))
        );
        assert_eq!(
            resolved(args(Some("https://other"), None, None)),
            ("https://other".into(), None)
        );
    }

    #[test]
    fn token_is_read_from_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.token");
        std::fs::write(&path, "wrn_abc\n").unwrap();
        assert_eq!(
            resolve_token(&format!("@{}", path.display())).unwrap(),
            "wrn_abc"
        );
        assert_eq!(resolve_token("wrn_x").unwrap(), "wrn_x");
        std::fs::write(&path, "\n").unwrap();
        assert!(
            resolve_token(&format!("@{}", path.display()))
                .unwrap_err()
                .to_string()
                .contains("is empty")
        );
    }
}
