//! The URL of the OpenTelemetry collector.

use std::{fmt, net::IpAddr, str::FromStr};

use thiserror::Error;
use warren_core::net::{destination::Target, server_url::ServerUrl};

/// The standard port of OTLP over gRPC.
const DEFAULT_PORT: u16 = 4_317;

/// A collector that takes OTLP over gRPC: `http://HOST[:PORT]`, or `https://` for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CollectorUrl {
    target: Target,
    is_tls: bool,
}

/// An invalid collector URL. The message omits the URL, which may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid collector URL: expected an OTLP/gRPC endpoint as http://HOST[:PORT] or https://HOST[:PORT], \
         without a path"
)]
pub(super) struct CollectorUrlError;

impl CollectorUrl {
    pub(super) fn target(&self) -> &Target {
        &self.target
    }

    pub(super) fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Whether the host is `localhost` or a loopback address.
    pub(super) fn is_loopback(&self) -> bool {
        let host = self.target.host();
        host == "localhost"
            || host
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback())
    }
}

impl FromStr for CollectorUrl {
    type Err = CollectorUrlError;

    fn from_str(text: &str) -> Result<Self, CollectorUrlError> {
        let schemes = [("https", DEFAULT_PORT), ("http", DEFAULT_PORT)];
        let url = ServerUrl::parse_origin(text, &schemes).ok_or(CollectorUrlError)?;

        Ok(Self {
            target: url.target,
            is_tls: url.scheme == "https",
        })
    }
}

impl fmt::Display for CollectorUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}",
            if self.is_tls { "https" } else { "http" },
            self.target
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_parsed_with_default_port() {
        for (text, expected) in [
            ("http://otel:4317", "http://otel:4317"),
            ("https://otel.example.com/", "https://otel.example.com:4317"),
            ("http://[::1]", "http://[::1]:4317"),
            ("http://[::1]:5", "http://[::1]:5"),
        ] {
            assert_eq!(text.parse::<CollectorUrl>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn invalid_url_is_rejected_without_being_echoed() {
        for text in [
            "",
            "otel:4317",
            "grpc://otel",
            "http://",
            "http://otel/v1/traces",
            "http://u:secret@otel",
            "http://otel:0",
        ] {
            let error = text.parse::<CollectorUrl>().unwrap_err();
            assert!(!error.to_string().contains("secret"), "{text}");
        }
    }
}
