//! Selects the outbound proxy for gateway connections from flags, the config file and the
//! environment.

use std::{fmt, path::PathBuf, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_core::{
    net::destination::{DestinationPattern, Target},
    settings::config_reader::SectionReader,
};
use warren_fs::text_file;
use warren_identity::TrustStore;
use warren_net::dial::{Connector, Direct, Proxy, ProxyUrlError, ViaProxy, proxy_env};

use super::{ConfigOverrides, GatewayUrl};

/// The value that disables the proxy, whatever the environment says.
const DISABLED: &str = "none";

/// Where the proxy's URL comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxySource {
    /// The named flag or variable, which takes precedence over the config file.
    Override(&'static str),
    ConfigFile,
    /// The named standard variable, such as `HTTPS_PROXY`.
    Environment(&'static str),
}

impl ProxySource {
    fn name(self) -> &'static str {
        match self {
            Self::Override(name) | Self::Environment(name) => name,
            Self::ConfigFile => "config file",
        }
    }

    /// Returns the key under which an invalid URL is reported.
    fn key(self) -> &'static str {
        match self {
            Self::Override(_) => "proxy",
            Self::ConfigFile => "proxy.url",
            Self::Environment(name) => name,
        }
    }
}

/// A proxy URL from a flag or an environment variable. Redacted in `Debug` output, as it may
/// contain a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    /// The name of the flag or variable.
    pub source: &'static str,
    pub url: String,
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProxyUrl({})", self.source)
    }
}

/// The outbound proxy settings for connections to gateways and Vault. Targets, peers and health
/// checks never use a proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProxySettings {
    /// URL of the [proxy](../guides/proxies.md) used to reach the gateway and Vault (`http://`,
    /// `https://` or `socks5://`). `none` forces a direct connection. Default: `HTTPS_PROXY` or
    /// `ALL_PROXY`.
    url: Option<String>,
    /// File containing the proxy password. The file is reread for each connection.
    #[schemars(extend("format" = "path"))]
    password_file: Option<PathBuf>,
    /// Gateway and Vault hosts that the agent connects to directly, without the proxy. Default:
    /// `NO_PROXY`, if the proxy comes from the environment.
    #[serde(rename = "no_proxy")]
    no_proxy_entries: Vec<String>,
    /// The proxy to connect through, or `None` to connect directly.
    #[serde(skip)]
    pub proxy: Option<Proxy>,
    /// Gateways that bypass the proxy.
    #[serde(skip)]
    pub no_proxy: Vec<DestinationPattern>,
    /// The flag, variable or file that the setting came from, or `None` if nothing was set.
    #[serde(skip)]
    pub source: Option<String>,
    /// Unsupported `NO_PROXY` entries. They may be meant for other programs, so they are not
    /// errors.
    #[serde(skip)]
    pub ignored: Vec<String>,
}

/// Compares the effective settings, ignoring where they came from.
impl PartialEq for ProxySettings {
    fn eq(&self, other: &Self) -> bool {
        (&self.proxy, &self.no_proxy) == (&other.proxy, &other.no_proxy)
    }
}

impl ProxySettings {
    /// Returns the connector for gateways. An `https://` proxy is verified with the system trust
    /// store and with the CAs in `trusted` other than Warren's.
    pub fn connector<'a>(
        &self,
        trusted: impl IntoIterator<Item = &'a Arc<TrustStore>>,
    ) -> Arc<dyn Connector> {
        match self.via_proxy() {
            Some(via_proxy) => Arc::new(
                via_proxy.with_cas(
                    trusted
                        .into_iter()
                        .flat_map(|it| it.third_party_roots())
                        .collect(),
                ),
            ),
            None => Arc::new(Direct),
        }
    }

    /// Returns the proxy with its bypass list, if there is a proxy.
    pub(super) fn via_proxy(&self) -> Option<ViaProxy> {
        self.proxy
            .clone()
            .map(|proxy| ViaProxy::new(proxy, self.no_proxy.clone()))
    }

    /// Returns the host and port to dial for `gateway`: the proxy's, or the gateway's own.
    pub fn first_hop<'a>(&'a self, gateway: &'a GatewayUrl) -> (&'a str, u16) {
        match self.proxy_for(gateway.target()) {
            Some(proxy) => (proxy.address().host(), proxy.address().port()),
            None => (gateway.host(), gateway.port()),
        }
    }

    /// Returns the proxy to use for `gateway`, if any.
    pub fn proxy_for(&self, gateway: &Target) -> Option<&Proxy> {
        let proxy = self.proxy.as_ref()?;

        for pattern in &self.no_proxy {
            if pattern.matches(gateway.host(), None, gateway.port()) {
                return None;
            }
        }

        Some(proxy)
    }

    /// Returns the proxy, unless all of `gateways` bypass it.
    pub fn in_use(&self, gateways: &[GatewayUrl]) -> Option<&Proxy> {
        gateways.iter().find_map(|url| self.proxy_for(url.target()))
    }

    /// Logs how each gateway is reached.
    pub fn log_routes(&self, gateways: &[GatewayUrl]) {
        let source = self.source.as_deref().unwrap_or("default");
        for entry in &self.ignored {
            tracing::warn!(entry, "ignoring unsupported NO_PROXY entry");
        }
        for gateway in gateways {
            match &self.proxy {
                Some(proxy) if self.proxy_for(gateway.target()).is_some() => {
                    tracing::info!(%gateway, %proxy, source, "connecting to gateway through proxy");
                }
                Some(_) => tracing::info!(%gateway, source, "bypassing proxy for gateway"),
                None => tracing::info!(%gateway, source, "using direct connection to gateway"),
            }
        }
    }

    /// Selects the proxy. In order of precedence: `--proxy`, `WARREN_PROXY`, the config file, then
    /// standard variables such as `HTTPS_PROXY`.
    ///
    /// Replaces the keys with the effective settings, so that `url` no longer has a password.
    pub(super) fn resolve(&mut self, root: &SectionReader<'_>, overrides: &ConfigOverrides) {
        for (index, entry) in self.no_proxy_entries.iter().enumerate() {
            if let Err(error) = proxy_env::add_no_proxy_entry(&mut self.no_proxy, entry) {
                root.report(&format!("proxy.no_proxy[{index}]"), error);
            }
        }

        match (
            &overrides.proxy,
            self.url.take(),
            &overrides.environment_proxy,
        ) {
            (Some(ProxyUrl { source, url }), ..) => {
                root.problems().mark_overridden("proxy");
                self.select(root, ProxySource::Override(source), url);
            }
            (None, Some(url), _) => self.select(root, ProxySource::ConfigFile, &url),
            (None, None, Some(ProxyUrl { source, url })) => {
                self.select(root, ProxySource::Environment(source), url);
                if !root.has("proxy.no_proxy")
                    && let Some(text) = &overrides.environment_no_proxy
                {
                    (self.no_proxy, self.ignored) = proxy_env::parse_no_proxy(text);
                }
            }
            (None, None, None) => {
                self.no_proxy.clear();
                if self.password_file.is_some() {
                    root.report("proxy.password_file", "requires proxy.url");
                }
            }
        }

        self.no_proxy_entries = self.no_proxy.iter().map(ToString::to_string).collect();
    }

    /// Selects the proxy at `url`.
    ///
    /// `proxy.password_file` applies if `url` comes from the config file, or if `url` has a
    /// username but no password.
    fn select(&mut self, root: &SectionReader<'_>, source: ProxySource, url: &str) {
        self.source = Some(source.name().to_owned());
        if url.trim() == DISABLED {
            self.url = Some(DISABLED.to_owned());
            return;
        }

        if source != ProxySource::ConfigFile && !lacks_password(url) {
            self.password_file = None;
        }

        let parsed = Proxy::parse(url, self.password_file.take());
        self.proxy = parsed
            .map_err(|error| root.report(source.key(), error))
            .ok();
        self.url = self.proxy.as_ref().map(Proxy::url_without_password);
        self.password_file = self.proxy.as_ref().and_then(Proxy::password_file).cloned();

        if let Some(path) = &self.password_file
            && let Err(error) = text_file::read(path)
        {
            root.report(
                "proxy.password_file",
                format!("failed to read `{}`: {error}", path.display()),
            );
        }
    }
}

/// Returns whether `url` has a username but no password.
fn lacks_password(url: &str) -> bool {
    match Proxy::parse(url, None) {
        Ok(proxy) => proxy.lacks_password(),
        // Such a SOCKS5 URL fails to parse without a password file.
        Err(error) => matches!(error, ProxyUrlError::Socks),
    }
}

#[cfg(test)]
mod tests;
