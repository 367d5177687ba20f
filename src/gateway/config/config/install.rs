//! The `install` section: what the install commands for agents refer to.

use std::{fmt, path::PathBuf, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_core::{
    net::server_url::ServerUrl, release, settings::config_reader::SectionReader, text_value,
};

use super::{PublicUrl, values::ConfigValueError};

/// Where agents get Warren and find the gateway. Warren has no public image or chart, so those
/// have no default locations.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InstallConfig {
    /// Gateway URL in [install commands](../guides/onboarding.md#show-an-install-command).
    /// Default: `public_url`, with `wss://` if `websocket_transport` is enabled.
    pub gateway_url: Option<AgentUrl>,
    /// Directory with the [signed releases](../guides/updates.md) that the gateway offers for
    /// installation and updates. Default: `releases` in `data_dir`.
    #[schemars(extend("format" = "path"))]
    pub release_dir: Option<PathBuf>,
    /// Repository of the container image in install commands, without a tag.
    pub image: Option<String>,
    /// Reference to the agent chart in install commands.
    pub helm_chart: Option<String>,
    /// Version of the binary, image and chart. Default: The gateway's version.
    pub version: Option<String>,
}

impl InstallConfig {
    /// Returns the version that install commands use.
    pub fn version(&self) -> &str {
        self.version.as_deref().unwrap_or(release::version())
    }
}

/// A gateway's URL as agents use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentUrl {
    pub url: PublicUrl,
    /// Whether the scheme is `wss` instead of `https`.
    pub is_websocket: bool,
}

text_value!(AgentUrl);

impl FromStr for AgentUrl {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        let url = ServerUrl::parse_origin(text, &[("https", 443), ("wss", 443)])
            .ok_or_else(|| ConfigValueError::AgentUrl(text.to_owned()))?;

        Ok(Self {
            url: PublicUrl::from(url.target),
            is_websocket: url.scheme == "wss",
        })
    }
}

impl fmt::Display for AgentUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_websocket { "wss" } else { "https" };
        f.write_str(&self.url.to_string().replacen("https", scheme, 1))
    }
}

pub(super) fn validate(section: &SectionReader<'_>) {
    section.check("image", check_image);
    section.check("helm_chart", |text| {
        check_argument(
            text,
            true,
            "a chart such as oci://registry.example.com/warren-agent",
        )
    });
    section.check("version", |text| {
        check_argument(text, has_only(text, b"._-"), "a version such as 0.1.0")
    });
}

fn check_image(text: &str) -> Result<(), String> {
    let is_valid = has_only(text, b"._-/:")
        && text
            .rsplit('/')
            .next()
            .is_some_and(|last| !last.contains(':'));
    check_argument(
        text,
        is_valid,
        "a repository without a tag, such as registry.example.com/warren",
    )
}

/// Requires `is_valid`, and that `text` is one argument of a command and not a flag.
fn check_argument(text: &str, is_valid: bool, expected: &str) -> Result<(), String> {
    let is_one_argument =
        text.starts_with(|first| first != '-') && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_one_argument && is_valid {
        Ok(())
    } else {
        Err(format!("expected {expected}"))
    }
}

fn has_only(text: &str, punctuation: &[u8]) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use crate::config::GatewayConfig;

    #[test]
    fn values_that_would_break_a_command_are_rejected() {
        for (key, value) in [
            ("gateway_url", "http://gateway"),
            ("image", "registry:5000/warren:1"),
            ("image", "warren,replicas=9"),
            ("helm_chart", "--post-renderer=x"),
            ("version", "1$(id)"),
        ] {
            let text = format!("install: {{{key}: '{value}'}}");
            let error = GatewayConfig::parse("test", &text, &Default::default())
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(&format!("install.{key}")),
                "{value}: {error}"
            );
        }
    }
}
