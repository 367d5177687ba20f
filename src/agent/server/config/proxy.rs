//! Selects the outbound proxy for gateway connections from flags, the config file and the environment.

use std::{fmt, path::PathBuf, sync::Arc};

use serde_json::{Value, json};
use warren_core::{config_reader::SectionReader, destination::DestinationPattern, serialize_as};
use warren_identity::TrustStore;
use warren_net::{
    dial::{Connector, Direct, Proxy, ProxyUrlError, ViaProxy, proxy_env},
    text_file,
};

use super::{ConfigOverrides, GatewayUrl};

/// The value that disables the proxy, whatever the environment says.
const DISABLED: &str = "none";

/// A proxy URL from a flag or an environment variable. Redacted in `Debug` output, as it may contain a
/// password.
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

/// The outbound proxy settings for connections to gateways and Vault. Targets, peers and health checks never
/// use a proxy.
#[derive(Debug, Clone, Default)]
pub struct ProxySettings {
    /// The proxy to connect through, or `None` to connect directly.
    pub proxy: Option<Proxy>,
    /// Gateways that bypass the proxy.
    pub no_proxy: Vec<DestinationPattern>,
    /// The flag, variable or file that the setting came from, or `None` if nothing was set.
    pub source: Option<String>,
    /// Unsupported `NO_PROXY` entries. They may be meant for other programs, so they are not errors.
    pub(crate) ignored: Vec<String>,
}

/// Compares the effective settings, ignoring where they came from.
impl PartialEq for ProxySettings {
    fn eq(&self, other: &Self) -> bool {
        (&self.proxy, &self.no_proxy) == (&other.proxy, &other.no_proxy)
    }
}

serialize_as!(ProxySettings, |settings| settings.to_config_value());

impl ProxySettings {
    /// Returns the connector for gateways. An `https://` proxy is verified with the system trust store and with
    /// the CAs in `trusted` other than Warren's.
    pub(crate) fn connector<'a>(
        &self,
        trusted: impl IntoIterator<Item = &'a Arc<TrustStore>>,
    ) -> Arc<dyn Connector> {
        match self.via_proxy() {
            Some(via_proxy) => Arc::new(
                via_proxy.with_cas(trusted.into_iter().flat_map(|it| it.third_party_roots()).collect()),
            ),
            None => Arc::new(Direct),
        }
    }

    /// Returns the proxy with its bypass list, if there is a proxy.
    pub(super) fn via_proxy(&self) -> Option<ViaProxy> {
        self.proxy.clone().map(|proxy| ViaProxy::new(proxy, self.no_proxy.clone()))
    }

    /// Returns the host and port to dial for `gateway`: the proxy's, or the gateway's own.
    pub(crate) fn first_hop<'a>(&'a self, gateway: &'a GatewayUrl) -> (&'a str, u16) {
        match self.proxy_for(gateway) {
            Some(proxy) => (proxy.address().host(), proxy.address().port()),
            None => (gateway.host(), gateway.port()),
        }
    }

    /// Returns the proxy to use for `gateway`, if any.
    pub(crate) fn proxy_for(&self, gateway: &GatewayUrl) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|_| !self.bypasses_proxy(gateway))
    }

    /// Logs how each gateway is reached.
    pub(crate) fn log_routes(&self, gateways: &[GatewayUrl]) {
        let source = self.source.as_deref().unwrap_or("default");
        for entry in &self.ignored {
            tracing::warn!(entry, "ignoring unsupported NO_PROXY entry");
        }
        for gateway in gateways {
            match &self.proxy {
                Some(proxy) if !self.bypasses_proxy(gateway) => {
                    tracing::info!(%gateway, %proxy, source, "connecting to gateway through proxy");
                }
                Some(_) => tracing::info!(%gateway, source, "bypassing proxy for gateway"),
                None => tracing::info!(%gateway, source, "using direct connection to gateway"),
            }
        }
    }

    /// Returns the setting in the config file's format, without the password.
    fn to_config_value(&self) -> Option<Value> {
        let Some(proxy) = &self.proxy else { return self.source.is_some().then(|| json!(DISABLED)) };
        let mut dump = json!({"url": proxy.url_without_password()});
        if let Some(path) = proxy.password_file() {
            dump["password_file"] = json!(path);
        }
        if !self.no_proxy.is_empty() {
            dump["no_proxy"] = json!(self.no_proxy);
        }
        Some(dump)
    }

    /// Returns whether connections to this host and port go through the proxy.
    pub(crate) fn is_proxied(&self, host: &str, port: u16) -> bool {
        self.proxy.is_some() && !self.is_in_bypass_list(host, port)
    }

    fn bypasses_proxy(&self, gateway: &GatewayUrl) -> bool {
        self.is_in_bypass_list(gateway.host(), gateway.port())
    }

    fn is_in_bypass_list(&self, host: &str, port: u16) -> bool {
        self.no_proxy.iter().any(|pattern| pattern.matches(host, None, port))
    }
}

/// Selects the proxy. In order of precedence: `--proxy`, `WARREN_PROXY`, the config file, then standard
/// variables such as `HTTPS_PROXY`.
pub(super) fn read(root: &mut SectionReader<'_>, overrides: &ConfigOverrides) -> ProxySettings {
    let mut section = ProxySection::read(root);
    if let Some(ProxyUrl { source, url }) = &overrides.proxy {
        root.mark_overridden("proxy");
        return section.build_settings("proxy", source, url, false);
    }
    if let Some(url) = section.url.take() {
        return section.build_settings(section.key, "config file", &url, true);
    }
    match &overrides.environment_proxy {
        Some(ProxyUrl { source, url }) => {
            let mut settings = section.build_settings(source, source, url, false);
            if let (None, Some(text)) = (&section.no_proxy, &overrides.environment_no_proxy) {
                (settings.no_proxy, settings.ignored) = proxy_env::parse_no_proxy(text);
            }
            settings
        }
        None => {
            if section.password_file.is_some() {
                section.problems.report("proxy.password_file", "requires proxy.url");
            }
            ProxySettings::default()
        }
    }
}

/// The `proxy` section of the config file.
struct ProxySection<'p> {
    /// The config key under which errors in the URL are reported.
    key: &'static str,
    url: Option<String>,
    password_file: Option<PathBuf>,
    no_proxy: Option<Vec<DestinationPattern>>,
    problems: &'p warren_core::config_reader::ProblemCollector,
}

impl<'p> ProxySection<'p> {
    fn read(root: &mut SectionReader<'p>) -> Self {
        const KEY: &str = "proxy";
        let problems = root.problems();
        let section = match root.take(KEY) {
            Some(Value::String(url)) => {
                let (password_file, no_proxy) = (None, None);
                return Self { key: KEY, url: Some(url), password_file, no_proxy, problems };
            }
            section => section.unwrap_or_default(),
        };
        let mut section = SectionReader::at_path(KEY.to_owned(), section, problems);
        let url = section.string("url");
        let password_file = section.string("password_file").map(PathBuf::from);
        let no_proxy = section.list_with_paths::<String>("no_proxy").map(|texts| {
            let mut patterns = Vec::new();
            for (path, text) in &texts {
                if let Err(error) = proxy_env::add_no_proxy_entry(&mut patterns, text) {
                    problems.report(path, error);
                }
            }
            patterns
        });
        section.finish();
        Self { key: "proxy.url", url, password_file, no_proxy, problems }
    }

    /// Builds the proxy settings for `url`, and reports errors under the config key `key`.
    ///
    /// `proxy.password_file` applies if `url` comes from the config file, or if `url` has a username but no
    /// password.
    fn build_settings(&self, key: &str, from: &str, url: &str, is_from_file: bool) -> ProxySettings {
        let no_proxy = self.no_proxy.clone().unwrap_or_default();
        let mut settings =
            ProxySettings { no_proxy, source: Some(from.to_owned()), ..ProxySettings::default() };
        if url.trim() == DISABLED {
            return settings;
        }
        let parsed = match (Proxy::parse(url, None), self.password_file.clone()) {
            (_, file @ Some(_)) if is_from_file => Proxy::parse(url, file),
            (Ok(proxy), file @ Some(_)) if proxy.lacks_password() => Proxy::parse(url, file),
            // A SOCKS5 URL with a username but no password fails to parse without the file.
            (Err(ProxyUrlError::Socks), file @ Some(_)) => Proxy::parse(url, file),
            (parsed, _) => parsed,
        };
        settings.proxy = parsed.map_err(|error| self.problems.report(key, error)).ok();
        if let Some(path) = settings.proxy.as_ref().and_then(Proxy::password_file)
            && let Err(error) = text_file::read(path)
        {
            self.problems
                .report("proxy.password_file", format!("failed to read `{}`: {error}", path.display()));
        }
        settings
    }
}

#[cfg(test)]
mod tests;
