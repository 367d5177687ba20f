//! Configuration values that are parsed from text.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use thiserror::Error;
use warren_core::{
    net::{
        destination::{Target, bracket_ipv6},
        server_url::ServerUrl,
    },
    text_value,
};

text_value!(AccessLogTarget, PortRange, PublicUrl);
text_value!(Alias => |alias| alias.as_str());

/// An invalid configuration value.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ConfigValueError {
    #[error("invalid port range `{0}`: expected LOW-HIGH, such as 20000-20999")]
    Ports(String),
    #[error("invalid URL `{0}`: expected https://HOST or https://HOST:PORT")]
    Url(String),
    #[error("invalid URL `{0}`: expected https://HOST[:PORT] or wss://HOST[:PORT]")]
    AgentUrl(String),
    #[error("`{0}` is not a valid hostname or IP address")]
    Alias(String),
    #[error("expected `off`, `log` or a file path")]
    AccessLog,
}

/// Where the access log is written. It has one entry per finished session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessLogTarget {
    Off,
    /// The gateway's own log.
    Log,
    /// A file with one JSON object per line.
    File(PathBuf),
}

impl FromStr for AccessLogTarget {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        match text {
            "" | "on" | "true" | "yes" => Err(ConfigValueError::AccessLog),
            "off" | "false" | "no" => Ok(Self::Off),
            "log" => Ok(Self::Log),
            path => Ok(Self::File(path.into())),
        }
    }
}

impl fmt::Display for AccessLogTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Log => f.write_str("log"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

/// An inclusive range of nonzero ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    pub low: u16,
    pub high: u16,
}

impl PortRange {
    /// Returns the number of ports.
    pub const fn size(self) -> usize {
        (self.high - self.low) as usize + 1
    }

    pub const fn contains(self, port: u16) -> bool {
        self.low <= port && port <= self.high
    }
}

impl FromStr for PortRange {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        let (low, high) = text.split_once('-').unwrap_or((text, text));
        match (low.trim().parse(), high.trim().parse()) {
            (Ok(low), Ok(high)) if 0 < low && low <= high => Ok(Self { low, high }),
            _ => Err(ConfigValueError::Ports(text.to_owned())),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.low, self.high)
    }
}

/// A gateway URL of the form `https://HOST[:PORT]`, without a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUrl {
    /// A hostname or IP address. IPv6 addresses have no brackets.
    host: String,
    port: u16,
}

impl PublicUrl {
    /// The URL of a listening socket. If it listens on every address, the URL uses `localhost`.
    pub fn from_listen_address(address: SocketAddr) -> Self {
        let ip = address.ip();
        let host = if ip.is_unspecified() {
            "localhost".to_owned()
        } else {
            ip.to_string()
        };
        Self {
            host,
            port: address.port(),
        }
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for PublicUrl {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        let url = ServerUrl::parse_origin(text, &[("https", 443)])
            .ok_or_else(|| ConfigValueError::Url(text.to_owned()))?;
        Ok(Self::from(url.target))
    }
}

impl From<Target> for PublicUrl {
    fn from(target: Target) -> Self {
        Self {
            host: target.host().to_owned(),
            port: target.port(),
        }
    }
}

/// An additional hostname or IP address of the gateway. IPv6 addresses have no brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alias(String);

impl Alias {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Alias {
    type Err = ConfigValueError;

    fn from_str(text: &str) -> Result<Self, ConfigValueError> {
        let host = text.strip_prefix("*.").unwrap_or(text);
        if Target::new(host, 443).is_err() {
            return Err(ConfigValueError::Alias(text.to_owned()));
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}", bracket_ipv6(&self.host))?;
        if self.port == 443 {
            Ok(())
        } else {
            write!(f, ":{}", self.port)
        }
    }
}
