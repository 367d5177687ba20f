//! Selects the outbound proxy for gateway connections from flags, the config file and the environment.

use std::{fmt, fs, path::PathBuf, sync::Arc};

use serde_json::{Value, json};
use warren_core::{destination::Pattern, fields::Fields, serialize_as};
use warren_net::dial::{Connector, Direct, Proxy, ProxyUrlError, ViaProxy, proxy_env};

use super::{GatewayUrl, Overrides};

/// The value that disables the proxy, whatever the environment says.
const NONE: &str = "none";

/// A proxy URL from a flag or an environment variable. Redacted in `Debug` output, as it may contain a
/// password.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    /// The name of the flag or variable.
    pub from: &'static str,
    pub url: String,
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProxyUrl({})", self.from)
    }
}

/// The outbound proxy settings for connections to gateways and Vault. Targets, peers and health checks never
/// use a proxy.
#[derive(Debug, Clone, Default)]
pub struct Way {
    /// `None` connects directly.
    pub proxy: Option<Proxy>,
    /// Gateways that bypass the proxy.
    pub no_proxy: Vec<Pattern>,
    /// The flag, variable or file that the setting came from, or `None` if nothing was set.
    pub from: Option<String>,
    /// Unsupported `NO_PROXY` entries. They may be meant for other programs, so they are not errors.
    ignored: Vec<String>,
}

/// Compares the effective settings, ignoring where they came from.
impl PartialEq for Way {
    fn eq(&self, other: &Self) -> bool {
        (&self.proxy, &self.no_proxy) == (&other.proxy, &other.no_proxy)
    }
}

serialize_as!(Way, |way| way.dump());

impl Way {
    pub(crate) fn connector(&self) -> Arc<dyn Connector> {
        match self.via_proxy() {
            Some(via_proxy) => Arc::new(via_proxy),
            None => Arc::new(Direct),
        }
    }

    /// Returns the proxy with its bypass list, if there is a proxy.
    pub(super) fn via_proxy(&self) -> Option<ViaProxy> {
        self.proxy.clone().map(|proxy| ViaProxy::new(proxy, self.no_proxy.clone()))
    }

    /// Returns the host and port to dial for `gateway`: the proxy's, or the gateway's own.
    pub(crate) fn first_stop<'a>(&'a self, gateway: &'a GatewayUrl) -> (&'a str, u16) {
        match self.proxy_to(gateway) {
            Some(proxy) => (proxy.place().host(), proxy.place().port()),
            None => (gateway.host(), gateway.port()),
        }
    }

    /// Returns the proxy to use for `gateway`, if any.
    pub(crate) fn proxy_to(&self, gateway: &GatewayUrl) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|_| !self.passes_by(gateway))
    }

    /// Returns the unsupported `NO_PROXY` entries.
    pub(crate) fn ignored(&self) -> &[String] {
        &self.ignored
    }

    /// Logs how each gateway is reached.
    pub(crate) fn tell(&self, gateways: &[GatewayUrl]) {
        let source = self.from.as_deref().unwrap_or("default");
        for entry in &self.ignored {
            tracing::warn!(entry, "ignoring unsupported NO_PROXY entry");
        }
        for gateway in gateways {
            match &self.proxy {
                Some(proxy) if !self.passes_by(gateway) => {
                    tracing::info!(%gateway, %proxy, source, "connecting to gateway through proxy");
                }
                Some(_) => tracing::info!(%gateway, source, "bypassing proxy for gateway"),
                None => tracing::info!(%gateway, source, "using direct connection to gateway"),
            }
        }
    }

    /// Returns the setting in the config file's format, without the password.
    fn dump(&self) -> Option<Value> {
        let Some(proxy) = &self.proxy else { return self.from.is_some().then(|| json!(NONE)) };
        let mut dump = json!({"url": proxy.url_without_password()});
        if let Some(path) = proxy.password_file() {
            dump["password_file"] = json!(path);
        }
        if !self.no_proxy.is_empty() {
            dump["no_proxy"] = json!(self.no_proxy);
        }
        Some(dump)
    }

    fn passes_by(&self, gateway: &GatewayUrl) -> bool {
        self.no_proxy.iter().any(|pattern| pattern.matches(gateway.host(), None, gateway.port()))
    }
}

/// Selects the proxy. In order of precedence: `--proxy`, `WARREN_PROXY`, the config file, then standard
/// variables such as `HTTPS_PROXY`.
pub(super) fn read(root: &mut Fields<'_>, overrides: &Overrides) -> Way {
    let mut file = File::read(root);
    if let Some(ProxyUrl { from, url }) = &overrides.proxy {
        root.mark_overridden("proxy");
        return file.way("proxy", from, url, false);
    }
    if let Some(url) = file.url.take() {
        return file.way(file.key, "config file", &url, true);
    }
    match &overrides.environment_proxy {
        Some(ProxyUrl { from, url }) => {
            let mut way = file.way(from, from, url, false);
            if let (None, Some(text)) = (&file.no_proxy, &overrides.environment_no_proxy) {
                (way.no_proxy, way.ignored) = proxy_env::parse_no_proxy(text);
            }
            way
        }
        None => {
            if file.password_file.is_some() {
                file.note("proxy.password_file", "requires proxy.url");
            }
            Way::default()
        }
    }
}

/// The `proxy` section of the config file.
struct File<'p> {
    /// The config key under which errors in the URL are reported.
    key: &'static str,
    url: Option<String>,
    password_file: Option<PathBuf>,
    no_proxy: Option<Vec<Pattern>>,
    problems: &'p warren_core::fields::Problems,
}

impl<'p> File<'p> {
    fn read(root: &mut Fields<'p>) -> Self {
        const KEY: &str = "proxy";
        let problems = root.problems();
        let section = match root.take(KEY) {
            Some(Value::String(url)) => {
                let (password_file, no_proxy) = (None, None);
                return Self { key: KEY, url: Some(url), password_file, no_proxy, problems };
            }
            section => section.unwrap_or_default(),
        };
        let mut section = Fields::at(KEY.to_owned(), section, problems);
        let url = section.text("url");
        let password_file = section.text("password_file").map(PathBuf::from);
        let no_proxy = section.list::<String>("no_proxy").map(|texts| {
            let read = texts.iter().enumerate().filter_map(|(index, text)| {
                let note = |error| problems.note(format!("proxy.no_proxy[{index}]"), error);
                proxy_env::parse_no_proxy_entry(text).map_err(note).ok()
            });
            read.collect()
        });
        section.finish();
        Self { key: "proxy.url", url, password_file, no_proxy, problems }
    }

    /// Builds the settings for `url`, reporting errors under `key`. `proxy.password_file` always applies to
    /// the file's own URL. It applies to a URL from elsewhere only if that URL has a username but no
    /// password.
    fn way(&self, key: &str, from: &str, url: &str, is_ours: bool) -> Way {
        let no_proxy = self.no_proxy.clone().unwrap_or_default();
        let mut way = Way { no_proxy, from: Some(from.to_owned()), ..Way::default() };
        if url.trim() == NONE {
            return way;
        }
        let parsed = match (Proxy::parse(url, None), self.password_file.clone()) {
            (_, file @ Some(_)) if is_ours => Proxy::parse(url, file),
            (Ok(proxy), file @ Some(_)) if proxy.lacks_password() => Proxy::parse(url, file),
            // A SOCKS5 URL with a username but no password fails to parse without the file.
            (Err(ProxyUrlError::Socks), file @ Some(_)) => Proxy::parse(url, file),
            (parsed, _) => parsed,
        };
        way.proxy = parsed.map_err(|error| self.note(key, error)).ok();
        if let Some(path) = way.proxy.as_ref().and_then(Proxy::password_file)
            && let Err(error) = fs::read_to_string(path)
        {
            self.note("proxy.password_file", format!("failed to read `{}`: {error}", path.display()));
        }
        way
    }

    fn note(&self, key: &str, problem: impl fmt::Display) {
        self.problems.note(key, problem);
    }
}

#[cfg(test)]
mod tests;
