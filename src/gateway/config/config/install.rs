//! The `install` section: what the install commands for agents refer to.

use std::{fmt, str::FromStr};

use serde::Serialize;
use warren_core::{config_reader::SectionReader, serialize_as};

use super::{PublicUrl, values::ConfigValueError};

/// Where agents get Warren and find the gateway. Warren has no public releases, so there are no default
/// locations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct InstallConfig {
    /// Defaults to `public_url`, with `wss://` if the WebSocket transport is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway_url: Option<AgentUrl>,
    /// The URL of a directory with the archives of a release, without a trailing slash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub download_url: Option<String>,
    /// The repository of the container image, without a tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// A reference to the agent chart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub helm_chart: Option<String>,
    /// The version of the archives, the image and the chart. Defaults to the gateway's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// A gateway's URL as agents use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentUrl {
    pub url: PublicUrl,
    /// Whether the scheme is `wss` instead of `https`.
    pub is_websocket: bool,
}

serialize_as!(AgentUrl, |url| url.to_string());

impl FromStr for AgentUrl {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        let rest = text.strip_prefix("wss://");
        let url = rest.map_or_else(|| text.parse(), |rest| format!("https://{rest}").parse());
        let url = url.map_err(|_| ConfigValueError::AgentUrl(text.to_owned()))?;
        Ok(Self { url, is_websocket: rest.is_some() })
    }
}

impl fmt::Display for AgentUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_websocket { "wss" } else { "https" };
        f.write_str(&self.url.to_string().replacen("https", scheme, 1))
    }
}

pub(super) fn parse_section(mut section: SectionReader<'_>) -> InstallConfig {
    let gateway_url = section.parse("gateway_url");
    let mut read = |key, expected: &str, is_valid: fn(&str) -> bool| {
        let text = section.string(key)?;
        let is_one_argument =
            text.starts_with(|first| first != '-') && text.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_one_argument || !is_valid(&text) {
            section.report(key, format!("expected {expected}"));
        }
        Some(text)
    };
    // Customers run the download as root, and see its URL.
    let download_url = read("download_url", "an https:// URL without a password or a query", |text| {
        text.strip_prefix("https://").is_some_and(|rest| !rest.is_empty() && !rest.contains(['@', '?', '#']))
    });
    let config = InstallConfig {
        gateway_url,
        download_url: download_url.map(|url| url.trim_end_matches('/').to_owned()),
        image: read("image", "a repository without a tag, such as registry.example.com/warren", |text| {
            has_only(text, b"._-/:") && text.rsplit('/').next().is_some_and(|last| !last.contains(':'))
        }),
        helm_chart: read("helm_chart", "a chart such as oci://registry.example.com/warren-agent", |_| true),
        version: read("version", "a version such as 0.1.0", |text| has_only(text, b"._-")),
    };
    section.finish();
    config
}

fn has_only(text: &str, punctuation: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use crate::config::GatewayConfig;

    #[test]
    fn values_that_would_break_a_command_are_rejected() {
        for (key, value) in [
            ("gateway_url", "http://gateway"),
            ("download_url", "http://example.com/warren"),
            ("download_url", "https://user:password@example.com"),
            ("download_url", "https://example.com/a b"),
            ("image", "registry:5000/warren:1"),
            ("image", "warren,replicas=9"),
            ("helm_chart", "--post-renderer=x"),
            ("version", "1$(id)"),
        ] {
            let text = format!("install: {{{key}: '{value}'}}");
            let error = GatewayConfig::parse("test", &text, &Default::default()).unwrap_err().to_string();
            assert!(error.contains(&format!("install.{key}")), "{value}: {error}");
        }
    }
}
