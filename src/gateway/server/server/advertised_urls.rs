//! Decides which gateway URLs are advertised to agents.

use std::collections::BTreeSet;

use warren_core::limits::MAX_ADVERTISED_URLS;
use warren_gateway_config::config::GatewayConfig;

/// What a gateway advertises, according to its config.
#[derive(Debug, Clone)]
pub(super) enum UrlAdvertisement {
    /// A URL that is derived from the listen address says nothing about how agents reach the
    /// gateway.
    Nothing,
    /// The operator has named one URL for agents.
    Only(String),
    /// This gateway's public URL, along with those of its peers.
    WithPeers(String),
}

impl UrlAdvertisement {
    /// `config` must not have its default public URL filled in.
    pub(super) fn new(config: &GatewayConfig) -> Self {
        match (&config.install.gateway_url, &config.public_url) {
            (Some(url), _) => Self::Only(url.to_string()),
            (None, Some(url)) => Self::WithPeers(url.to_string()),
            (None, None) => Self::Nothing,
        }
    }

    /// Returns the distinct URLs, in an order on which all gateways agree. While the peers' URLs
    /// are unknown, there are none, because a partial list would move agents away from the peers.
    pub(super) fn urls(&self, of_peers: Option<BTreeSet<String>>) -> Vec<String> {
        match (self, of_peers) {
            (Self::Only(url), _) => vec![url.clone()],
            (Self::WithPeers(url), Some(mut urls)) => {
                urls.insert(url.clone());
                urls.into_iter().take(MAX_ADVERTISED_URLS).collect()
            }
            (Self::WithPeers(_), None) | (Self::Nothing, _) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_advertises_only_if_its_url_is_configured() {
        let peers = BTreeSet::from(["https://a".to_owned()]);
        for (config, expected) in [
            ("listen: 10.0.0.1:443", ""),
            ("public_url: https://a", "https://a"),
            ("public_url: https://b", "https://a https://b"),
            (
                "{public_url: 'https://b', install: {gateway_url: 'wss://c'}}",
                "wss://c",
            ),
        ] {
            let config = GatewayConfig::parse("test", config, &Default::default()).unwrap();
            assert_eq!(
                UrlAdvertisement::new(&config)
                    .urls(Some(peers.clone()))
                    .join(" "),
                expected
            );
        }
        assert!(
            UrlAdvertisement::WithPeers("https://b".to_owned())
                .urls(None)
                .is_empty()
        );
    }
}
