//! The type of a resource, together with the settings of that type.

use std::{fmt, str::FromStr};

use super::{DatabaseUse, HttpConfig, KeywordError, LoginConfig, LoginProtocol, Policy, Protocol};
use crate::{id::Name, net::destination::Target, secret_policy::SecretUse};

/// The type of a resource, without its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceType {
    Tcp,
    Login(LoginProtocol),
    Http,
    Folder,
    Commands,
}

/// What a resource connects its callers to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ResourceKind {
    /// Bytes are forwarded without inspection.
    Tcp(Target),
    /// Callers log in with their tokens, and agents with the site's account.
    Login(Box<LoginTarget>),
    /// An HTTP application. Each request is a session.
    Http(Target, Box<HttpConfig>),
    /// A directory that the agents' config files define under this name.
    Folder(Name),
    /// A set of commands that the agents' config files define under this name.
    Commands(Name),
}

/// The target of a login protocol, and the site's account on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LoginTarget {
    pub protocol: LoginProtocol,
    pub target: Target,
    pub login: LoginConfig,
}

impl LoginTarget {
    /// The database to use if the caller names none.
    pub fn default_database(&self) -> Option<&str> {
        let user = (self.protocol.info().database == DatabaseUse::DefaultsToUser)
            .then_some(&self.login.user);
        self.login
            .database
            .as_ref()
            .or(user)
            .map(|name| name.as_str())
    }

    /// Whether agents start with a TLS handshake, instead of negotiating TLS within the protocol.
    pub fn uses_implicit_tls(&self) -> bool {
        let is_implicit_tls_port = self
            .protocol
            .info()
            .implicit_tls_ports
            .contains(&self.target.port());
        self.login.implicit_tls.unwrap_or(is_implicit_tls_port)
    }
}

impl ResourceKind {
    pub fn resource_type(&self) -> ResourceType {
        match self {
            Self::Tcp(_) => ResourceType::Tcp,
            Self::Login(server) => ResourceType::Login(server.protocol),
            Self::Http(..) => ResourceType::Http,
            Self::Folder(_) => ResourceType::Folder,
            Self::Commands(_) => ResourceType::Commands,
        }
    }

    /// The address that agents connect to. `None` for folders and commands.
    pub fn target(&self) -> Option<&Target> {
        match self {
            Self::Tcp(target) | Self::Http(target, _) => Some(target),
            Self::Login(server) => Some(&server.target),
            Self::Folder(_) | Self::Commands(_) => None,
        }
    }

    /// The same settings with another target. `None` for types without a target.
    pub fn with_target(&self, target: Target) -> Option<Self> {
        match self {
            Self::Tcp(_) => Some(Self::Tcp(target)),
            Self::Login(server) => Some(Self::Login(Box::new(LoginTarget {
                target,
                ..(**server).clone()
            }))),
            Self::Http(_, http) => Some(Self::Http(target, http.clone())),
            Self::Folder(_) | Self::Commands(_) => None,
        }
    }

    /// The secrets with which agents authenticate to the target.
    pub fn credential_secrets(&self) -> Vec<&Name> {
        match self {
            Self::Login(server) => vec![&server.login.password],
            Self::Http(_, http) => http.secret_names().collect(),
            Self::Tcp(_) | Self::Folder(_) | Self::Commands(_) => Vec::new(),
        }
    }

    /// The [credential secrets](Self::credential_secrets), each with what agents use it as.
    pub fn credential_uses(&self) -> Vec<(&Name, SecretUse)> {
        let mut uses = Vec::new();
        match self {
            Self::Login(server) => uses.push((&server.login.password, SecretUse::Database)),
            Self::Http(_, http) => {
                if let Some(certificate) = &http.client_certificate {
                    uses.push((certificate, SecretUse::ClientCertificate));
                }
                if let Some(credentials) = &http.credentials {
                    uses.push((credentials.secret(), credentials.secret_use()));
                }
            }
            Self::Tcp(_) | Self::Folder(_) | Self::Commands(_) => {}
        }
        uses
    }
}

impl fmt::Display for ResourceKind {
    /// Formats the target, such as `db.corp:5432`, or the folder or command set, such as
    /// `folder invoices`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(target) | Self::Http(target, _) => target.fmt(f),
            Self::Login(server) => server.target.fmt(f),
            Self::Folder(name) => write!(f, "folder {name}"),
            Self::Commands(name) => write!(f, "command set {name}"),
        }
    }
}

impl ResourceType {
    /// Every type, in the order used in help and error messages.
    pub fn all() -> impl Iterator<Item = Self> {
        let logins = LoginProtocol::ALL.map(Self::Login);
        [Self::Tcp]
            .into_iter()
            .chain(logins)
            .chain([Self::Http, Self::Folder, Self::Commands])
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Login(protocol) => protocol.as_str(),
            Self::Http => "http",
            Self::Folder => "folder",
            Self::Commands => "commands",
        }
    }

    /// The protocol between callers and the gateway. `None` if bytes are forwarded without
    /// inspection.
    pub const fn protocol(self) -> Option<Protocol> {
        match self {
            Self::Tcp => None,
            Self::Login(protocol) => Some(Protocol::Login(protocol)),
            Self::Http | Self::Folder | Self::Commands => Some(Protocol::Http),
        }
    }

    /// The load balancing policy of a resource that names none. Each agent's mount has its own
    /// cache, so requests to a folder stay with one agent.
    pub fn default_policy(self) -> Policy {
        if self == Self::Folder {
            Policy::ActiveStandby
        } else {
            Policy::default()
        }
    }

    pub const fn has_target(self) -> bool {
        match self {
            Self::Tcp | Self::Login(_) | Self::Http => true,
            Self::Folder | Self::Commands => false,
        }
    }
}

impl fmt::Display for ResourceType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for ResourceType {
    type Err = KeywordError;

    fn from_str(text: &str) -> Result<Self, KeywordError> {
        Self::all()
            .find(|kind| kind.as_str() == text)
            .ok_or_else(|| KeywordError {
                found: text.to_owned(),
                expected: Self::all().map(Self::as_str).collect(),
            })
    }
}

crate::text_value!(ResourceType);
