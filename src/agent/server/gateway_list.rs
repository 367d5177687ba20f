//! The gateway URLs that the agent knows, and the file in which it remembers the learned ones. The
//! uplink's state machine decides on the list, and everything else reads it here.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use tokio::{sync::watch, task::spawn_blocking};
use warren_agent_config::{AgentConfig, GatewayUrl};
use warren_agent_reconnect::GatewayAddress;
use warren_core::{limits::MAX_ADVERTISED_URLS, message_formatting::error_chain};
use warren_identity::owner_only_file;

mod connector;

pub(crate) use connector::GatewayConnector;

/// The name of the file in the data directory.
const FILE: &str = "gateways.json";

type Addresses = Vec<GatewayAddress<GatewayUrl>>;

/// A handle to the known gateway URLs. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GatewayList {
    addresses: watch::Sender<Addresses>,
    in_use: watch::Sender<Vec<GatewayUrl>>,
    advertised: watch::Sender<Vec<GatewayUrl>>,
    is_pinned: bool,
    path: PathBuf,
}

impl GatewayList {
    /// Returns the configured URLs and the remembered ones. The latter are ignored if the site has
    /// pinned or changed its list.
    pub fn load(config: &AgentConfig) -> Self {
        let path = config.data_dir.join(FILE);
        let stored = if config.pin_gateways {
            None
        } else {
            read_file(&path)
        };

        let addresses = match stored {
            Some(stored)
                if stored
                    .iter()
                    .filter(|address| address.is_configured)
                    .map(|address| &address.url)
                    .eq(&config.gateways) =>
            {
                stored
            }
            _ => config
                .gateways
                .iter()
                .cloned()
                .map(GatewayAddress::configured)
                .collect(),
        };

        Self {
            addresses: watch::Sender::new(addresses),
            in_use: watch::Sender::default(),
            advertised: watch::Sender::default(),
            is_pinned: config.pin_gateways,
            path,
        }
    }

    /// Returns every known URL. There is at least one.
    pub fn addresses(&self) -> Addresses {
        self.addresses.borrow().clone()
    }

    /// Returns the URLs that are configured or have carried a tunnel, the most promising first.
    /// There is at least one.
    pub(crate) fn proven_urls(&self) -> Vec<GatewayUrl> {
        let in_use = self.urls_in_use();
        let mut addresses = self.addresses();
        addresses.retain(|address| address.is_proven);
        addresses.sort_by_key(|address| (!in_use.contains(&address.url), !address.is_current()));
        addresses.into_iter().map(|address| address.url).collect()
    }

    /// Like [`Self::proven_urls`], without those that gateways no longer advertise, unless that
    /// leaves none.
    pub fn preferred_urls(&self) -> Vec<GatewayUrl> {
        let preferred = self
            .addresses()
            .into_iter()
            .filter(|address| address.is_proven && address.is_current());
        let preferred: Vec<_> = preferred.map(|address| address.url).collect();
        if preferred.is_empty() {
            self.proven_urls()
        } else {
            preferred
        }
    }

    /// Returns each URL that has a verified tunnel.
    pub(crate) fn urls_in_use(&self) -> Vec<GatewayUrl> {
        self.in_use.borrow().clone()
    }

    pub(crate) fn watch_urls_in_use(&self) -> watch::Receiver<Vec<GatewayUrl>> {
        self.in_use.subscribe()
    }

    /// Passes a gateway's advertisement to the uplink, unless the list is pinned. Invalid URLs are
    /// skipped.
    pub(crate) fn receive_advertisement(&self, urls: &[String]) {
        if self.is_pinned || urls.is_empty() {
            return;
        }
        let mut configured = self.addresses();
        configured.retain(|address| address.is_configured);
        let urls = urls
            .iter()
            .take(MAX_ADVERTISED_URLS)
            .filter_map(|url| url.parse().ok());
        self.advertised.send_replace(
            urls.map(|url| with_site_transport(url, &configured))
                .collect(),
        );
    }

    pub(crate) fn watch_advertisements(&self) -> watch::Receiver<Vec<GatewayUrl>> {
        self.advertised.subscribe()
    }

    /// Publishes the uplink's state.
    pub(crate) fn publish(&self, addresses: Addresses, in_use: Vec<GatewayUrl>) {
        if *self.addresses.borrow() != addresses {
            self.addresses.send_replace(addresses);
        }
        if *self.in_use.borrow() != in_use {
            self.in_use.send_replace(in_use);
        }
    }

    /// Returns a future that saves each change after this call, and never completes.
    pub(crate) fn save_changes(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.addresses.subscribe();
        let path = self.path.clone();
        async move {
            while changes.changed().await.is_ok() {
                let addresses = changes.borrow_and_update().clone();
                let path = path.clone();
                let saved = spawn_blocking(move || write_file(&path, &addresses)).await;
                if let Ok(Err(error)) = saved {
                    tracing::warn!(
                        error = error_chain(&error),
                        "failed to save the gateway URLs, continuing"
                    );
                }
            }
        }
    }
}

/// A site that needs the WebSocket transport, as with TLS inspection, needs it for learned URLs
/// too.
fn with_site_transport(url: GatewayUrl, configured: &[GatewayAddress<GatewayUrl>]) -> GatewayUrl {
    match configured
        .iter()
        .find(|address| address.url.target() == url.target())
    {
        Some(same) => same.url.clone(),
        None if configured.iter().any(|address| address.url.is_websocket()) => url.into_websocket(),
        None => url,
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn read_file(path: &Path) -> Option<Addresses> {
    let read = fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    if let Err(error) = &read
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to read the learned gateway URLs, using the configured ones");
    }
    read.ok()
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn write_file(path: &Path, addresses: &Addresses) -> io::Result<()> {
    owner_only_file::write_private(path, &serde_json::to_vec_pretty(addresses)?)
        .map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use warren_agent_config::ConfigOverrides;

    use super::*;

    fn load(data_dir: &Path, url: &str, pin_gateways: bool) -> GatewayList {
        let overrides = ConfigOverrides::default().with(serde_json::json!({
            "data_dir": data_dir,
            "gateways": [url],
            "pin_gateways": pin_gateways,
        }));
        GatewayList::load(&AgentConfig::load(None, overrides).unwrap())
    }

    fn texts(urls: &[GatewayUrl]) -> Vec<String> {
        urls.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn remembered_urls_apply_unless_the_site_changes_or_pins_its_list() {
        let dir = tempfile::tempdir().unwrap();
        let address = |url: &str| GatewayAddress::configured(url.parse().unwrap());
        let stored = vec![
            GatewayAddress {
                withdrawn_s: Some(1),
                ..address("https://old")
            },
            GatewayAddress {
                is_configured: false,
                ..address("https://new")
            },
            GatewayAddress {
                is_configured: false,
                is_proven: false,
                ..address("https://blocked")
            },
        ];
        write_file(&dir.path().join(FILE), &stored).unwrap();
        let urls = |url, is_pinned| texts(&load(dir.path(), url, is_pinned).proven_urls());
        assert_eq!(
            urls("https://old", false),
            ["https://new:443", "https://old:443"]
        );
        assert_eq!(
            texts(&load(dir.path(), "https://old", false).preferred_urls()),
            ["https://new:443"]
        );
        assert_eq!(urls("https://old", true), ["https://old:443"]);
        assert_eq!(urls("https://other", false), ["https://other:443"]);
        fs::write(dir.path().join(FILE), "[{").unwrap();
        assert_eq!(urls("https://old", false), ["https://old:443"]);
    }

    #[test]
    fn advertised_urls_keep_the_transport_of_the_site() {
        let dir = tempfile::tempdir().unwrap();
        let receive = |url, is_pinned| {
            let list = load(dir.path(), url, is_pinned);
            list.receive_advertisement(
                &["https://a", "http://invalid", "https://b"].map(String::from),
            );
            texts(&list.advertised.borrow())
        };
        assert_eq!(
            receive("https://a", false),
            ["https://a:443", "https://b:443"]
        );
        assert_eq!(receive("wss://a", false), ["wss://a:443", "wss://b:443"]);
        assert!(receive("https://a", true).is_empty());
    }
}
