//! A resource as it is written in YAML, in the API and on disk, before validation.
//!
//! Every format is converted to a [`ResourceSpec`] first, so all of them share one set of rules and
//! field names.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    AgentSelector, ApplicationCheck, HealthCheckMode, HostHeader, HttpConfig, HttpCredentials,
    HttpTls, LoginConfig, LoginProtocol, Policy, Resource, ResourceKind, ResourceType, SecretRef,
    SourceAcl, TargetTls, WhenDown, keyword_enum::keywords,
};
use crate::id::Name;

mod read;
mod validate;

pub(super) use read::read_spec;
pub use validate::{FieldError, SpecError};

keywords! {
    /// Who may connect to a resource's port.
    CallerAccess {
        Auto = "auto",
        Open = "open",
        Token = "token",
        /// Only addresses in `allowed_networks`.
        Networks = "networks",
    }
}

keywords! {
    /// Whether agents use TLS to the target, and whether they verify its certificate.
    TlsMode {
        Disable = "disable",
        Prefer = "prefer",
        Require = "require",
        Verify = "verify",
    }
}

/// Defines structs whose fields are all optional, and are left out of the output when they are not
/// set.
macro_rules! specs {
    ($($(#[$meta:meta])* $name:ident { $($field:ident: $type:ty,)+ })+) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $(#[serde(skip_serializing_if = "is_default")] pub $field: $type,)+
        }
    )+};
}

/// The fields of a resource. At most one settings block may be set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub r#type: Option<ResourceType>,
    #[serde(skip_serializing_if = "is_default")]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub fallback_targets: Vec<String>,
    /// The settings block of each login protocol. Because this field is flattened, it also rejects
    /// unknown keys.
    #[serde(flatten)]
    pub logins: BTreeMap<LoginProtocol, LoginSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub http: Option<HttpSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub folder: Option<NameSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub commands: Option<NameSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub agents: Option<AgentsSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub policy: Option<Policy>,
    /// A duration such as `0s`, or `default`.
    #[serde(skip_serializing_if = "is_default")]
    pub resume_timeout: Option<String>,
    /// 0 means no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_sessions: Option<u32>,
    /// A duration such as `30m`, or `none`.
    #[serde(skip_serializing_if = "is_default")]
    pub max_session_age: Option<String>,
    /// A limit such as `90Mbit`, or `none`.
    #[serde(skip_serializing_if = "is_default")]
    pub bandwidth: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub health_check: Option<HealthCheckSpec>,
    #[serde(skip_serializing_if = "is_default")]
    pub when_down: Option<WhenDown>,
    #[serde(skip_serializing_if = "is_default")]
    pub proxy_protocol: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub callers: Option<CallerAccess>,
    #[serde(skip_serializing_if = "is_default")]
    pub allowed_networks: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub description: Option<String>,
}

specs! {
    /// The settings of a login protocol, such as `postgres`.
    LoginSpec {
        user: Option<String>,
        password: Option<SecretSpec>,
        database: Option<String>,
        tls: Option<TlsSpec>,
        implicit_tls: Option<bool>,
    }
    /// The settings of `http`.
    HttpSpec {
        tls: Option<TlsSpec>,
        host: Option<String>,
        preserve_host: bool,
        client_certificate: Option<SecretSpec>,
        auth: Option<AuthSpec>,
    }
    /// The settings of `folder` and `commands`.
    NameSpec {
        name: Option<String>,
    }
    /// A reference to a secret.
    SecretSpec {
        secret: String,
    }
    /// TLS between agents and the target.
    TlsSpec {
        mode: Option<TlsMode>,
        ca: Option<SecretSpec>,
        pin: Option<String>,
    }
    /// How agents authenticate to an HTTP application. Exactly one field must be set.
    AuthSpec {
        basic: Option<PasswordSpec>,
        ntlm: Option<PasswordSpec>,
        bearer: Option<BearerSpec>,
        header: Option<HeaderSpec>,
        oauth: Option<OAuthSpec>,
    }
    /// Basic or NTLM authentication.
    PasswordSpec {
        user: Option<String>,
        password: Option<SecretSpec>,
    }
    /// A bearer token (RFC 6750).
    BearerSpec {
        token: Option<SecretSpec>,
    }
    /// A custom request header.
    HeaderSpec {
        name: Option<String>,
        value: Option<SecretSpec>,
    }
    /// The client credentials grant (RFC 6749, section 4.4).
    OAuthSpec {
        token_url: Option<String>,
        client_id: Option<String>,
        client_secret: Option<SecretSpec>,
        scopes: Vec<String>,
    }
    /// The agents that serve a resource. Without any field, all agents do.
    AgentsSpec {
        names: Vec<String>,
        labels: Vec<String>,
        quick_start: Option<String>,
    }
    /// How and how often agents check the target.
    HealthCheckSpec {
        disabled: bool,
        interval: Option<Interval>,
        path: Option<String>,
        status: Option<String>,
        send: Option<String>,
        expect: Option<String>,
        writable: bool,
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A duration that is written in whole seconds, such as `30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Interval(pub Duration);

impl From<Interval> for String {
    fn from(interval: Interval) -> Self {
        format!("{}s", interval.0.as_secs())
    }
}

impl TryFrom<String> for Interval {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        crate::settings::config_reader::parse_duration(&text)
            .map(Self)
            .ok_or("invalid duration")
    }
}

impl ResourceSpec {
    /// Returns the resource types, such as `http`, for which this spec has a settings block.
    fn present_settings_blocks(&self) -> impl Iterator<Item = ResourceType> {
        ResourceType::all().filter(|kind| match kind {
            ResourceType::Tcp => false,
            ResourceType::Login(protocol) => self.logins.contains_key(protocol),
            ResourceType::Http => self.http.is_some(),
            ResourceType::Folder => self.folder.is_some(),
            ResourceType::Commands => self.commands.is_some(),
        })
    }

    /// Treats `self` as a partial update, and fills in the fields that it omits from `current`.
    ///
    /// A settings block replaces the current one as a whole. A new type drops the settings of the
    /// old type, and the target too if the new type has none. A default policy becomes the new
    /// type's default. `callers` and `allowed_networks` are replaced together, and a new `target`
    /// replaces the fallback targets too.
    #[must_use]
    pub fn merged_with(self, current: &Resource) -> Self {
        let old_type = current.resource_type();
        let block = self.present_settings_blocks().next();
        let new_type = self.r#type.or(block).unwrap_or(old_type);
        let old = Self::from(current);
        let access = if self.callers.is_some() || !self.allowed_networks.is_empty() {
            &self
        } else {
            &old
        };
        let settings = if block.is_none() && new_type == old_type {
            &old
        } else {
            &self
        };
        let keeps_fallbacks =
            self.target.is_none() && self.fallback_targets.is_empty() && new_type.has_target();
        Self {
            r#type: Some(new_type),
            fallback_targets: if keeps_fallbacks { &old } else { &self }
                .fallback_targets
                .clone(),
            agents: self.agents.clone().or_else(|| old.agents.clone()),
            resume_timeout: self
                .resume_timeout
                .clone()
                .or_else(|| old.resume_timeout.clone()),
            max_sessions: self.max_sessions.or(old.max_sessions),
            max_session_age: self
                .max_session_age
                .clone()
                .or_else(|| old.max_session_age.clone().filter(|_| new_type == old_type)),
            bandwidth: self.bandwidth.clone().or_else(|| old.bandwidth.clone()),
            callers: access.callers,
            allowed_networks: access.allowed_networks.clone(),
            target: self
                .target
                .clone()
                .or_else(|| old.target.clone().filter(|_| new_type.has_target())),
            policy: self.policy.or(old
                .policy
                .filter(|policy| *policy != old_type.default_policy())),
            health_check: self
                .health_check
                .clone()
                .or_else(|| old.health_check.clone()),
            when_down: self.when_down.or(old.when_down),
            proxy_protocol: self.proxy_protocol.or(old.proxy_protocol),
            description: self.description.clone().or_else(|| old.description.clone()),
            ..settings.clone()
        }
    }

    /// Sets `callers` and `allowed_networks`.
    #[must_use]
    pub fn with_callers(self, callers: &SourceAcl) -> Self {
        let access = match callers {
            SourceAcl::Auto => CallerAccess::Auto,
            SourceAcl::Open => CallerAccess::Open,
            SourceAcl::Token | SourceAcl::TokenFrom(_) => CallerAccess::Token,
            SourceAcl::Networks(_) => CallerAccess::Networks,
        };
        Self {
            callers: Some(access),
            allowed_networks: callers.cidr_ranges(),
            ..self
        }
    }
}

impl From<&Resource> for ResourceSpec {
    /// Converts a resource to its serialized form. Fields with default values are omitted, except
    /// `type` and `policy`.
    fn from(resource: &Resource) -> Self {
        let mut spec = Self {
            r#type: Some(resource.resource_type()),
            target: resource.target().map(ToString::to_string),
            fallback_targets: resource
                .fallback_targets
                .iter()
                .map(ToString::to_string)
                .collect(),
            agents: (!resource.agents.is_all()).then(|| (&resource.agents).into()),
            policy: Some(resource.policy),
            resume_timeout: resource
                .resume_timeout
                .map(|timeout| Interval(timeout).into()),
            max_sessions: resource.max_sessions.map(u32::from),
            max_session_age: resource
                .max_session_age
                .map(crate::settings::config_reader::format_duration),
            bandwidth: resource.bandwidth.to_optional_string(),
            health_check: Some(HealthCheckSpec::from(resource)).filter(|check| !is_default(check)),
            when_down: (!resource.when_down.is_refuse()).then_some(resource.when_down),
            proxy_protocol: resource.proxy_protocol.then_some(true),
            description: Some(resource.description.clone()).filter(|text| !text.is_empty()),
            ..Self::default()
        };
        match &resource.kind {
            ResourceKind::Tcp(_) => {}
            ResourceKind::Login(server) => {
                spec.logins.insert(server.protocol, (&server.login).into());
            }
            ResourceKind::Http(_, http) => {
                spec.http = Some(HttpSpec::from(&**http)).filter(|http| !is_default(http));
            }
            ResourceKind::Folder(name) => spec.folder = Some(name.into()),
            ResourceKind::Commands(name) => spec.commands = Some(name.into()),
        }
        if resource.callers.is_auto() {
            spec
        } else {
            spec.with_callers(&resource.callers)
        }
    }
}

impl From<&AgentSelector> for AgentsSpec {
    fn from(selector: &AgentSelector) -> Self {
        Self {
            names: selector.names.iter().map(ToString::to_string).collect(),
            labels: selector.labels.iter().map(ToString::to_string).collect(),
            quick_start: selector.quick_start.as_ref().map(ToString::to_string),
        }
    }
}

impl From<HealthCheckMode> for HealthCheckSpec {
    fn from(mode: HealthCheckMode) -> Self {
        match mode {
            HealthCheckMode::AgentDefault => Self::default(),
            HealthCheckMode::Off => Self {
                disabled: true,
                ..Self::default()
            },
            HealthCheckMode::Interval(period) => Self {
                interval: Some(Interval(period)),
                ..Self::default()
            },
        }
    }
}

impl From<&Resource> for HealthCheckSpec {
    fn from(resource: &Resource) -> Self {
        let mut spec = Self::from(resource.probe);
        match &resource.application_check {
            None => {}
            Some(ApplicationCheck::Http(check)) => {
                spec.path = Some(check.path.as_str().to_owned());
                spec.status = (!is_default(&check.status)).then(|| check.status.to_string());
            }
            Some(ApplicationCheck::SendExpect(check)) => {
                spec.send = check.send.as_ref().map(ToString::to_string);
                spec.expect = Some(check.expect.to_string());
            }
            Some(ApplicationCheck::Writable) => spec.writable = true,
        }
        spec
    }
}

impl From<&Name> for NameSpec {
    fn from(name: &Name) -> Self {
        Self {
            name: Some(name.to_string()),
        }
    }
}

impl From<&SecretRef> for SecretSpec {
    fn from(reference: &SecretRef) -> Self {
        Self {
            secret: reference.secret.to_string(),
        }
    }
}

impl From<&LoginConfig> for LoginSpec {
    fn from(login: &LoginConfig) -> Self {
        Self {
            user: Some(login.user.as_str().to_owned()),
            password: Some((&login.password).into()),
            database: login.database.clone().map(String::from),
            tls: match &login.tls {
                TargetTls::Prefer => None,
                TargetTls::Off => Some(TlsMode::Disable.into()),
                TargetTls::Require => Some(TlsMode::Require.into()),
                TargetTls::Ca(secret) => Some(TlsSpec::with_ca(secret)),
                TargetTls::Pin(digest) => Some(TlsSpec::with_pin(digest)),
            },
            implicit_tls: login.implicit_tls,
        }
    }
}

impl From<&HttpConfig> for HttpSpec {
    fn from(http: &HttpConfig) -> Self {
        Self {
            tls: http.tls.as_ref().map(|tls| match tls {
                HttpTls::Off => TlsMode::Disable.into(),
                HttpTls::On => TlsMode::Verify.into(),
                HttpTls::Ca(secret) => TlsSpec::with_ca(secret),
                HttpTls::Pin(digest) => TlsSpec::with_pin(digest),
            }),
            host: match &http.host {
                HostHeader::Named(name) => Some(name.clone()),
                HostHeader::Target | HostHeader::Preserve => None,
            },
            preserve_host: http.host == HostHeader::Preserve,
            client_certificate: http.client_certificate.as_ref().map(Into::into),
            auth: http.credentials.as_ref().map(Into::into),
        }
    }
}

impl From<&HttpCredentials> for AuthSpec {
    fn from(credentials: &HttpCredentials) -> Self {
        let secret = Some(SecretSpec {
            secret: credentials.secret().to_string(),
        });
        let mut spec = Self::default();
        match credentials {
            HttpCredentials::Basic { user, .. } => {
                spec.basic = Some(PasswordSpec {
                    user: Some(user.as_str().to_owned()),
                    password: secret,
                });
            }
            HttpCredentials::Ntlm { user, .. } => {
                spec.ntlm = Some(PasswordSpec {
                    user: Some(user.as_str().to_owned()),
                    password: secret,
                });
            }
            HttpCredentials::Bearer(_) => spec.bearer = Some(BearerSpec { token: secret }),
            HttpCredentials::Header { name, .. } => {
                spec.header = Some(HeaderSpec {
                    name: Some(name.clone()),
                    value: secret,
                });
            }
            HttpCredentials::OAuth(oauth) => {
                let scopes = oauth
                    .scope
                    .iter()
                    .flat_map(|scope| scope.as_str().split(' '));
                spec.oauth = Some(OAuthSpec {
                    token_url: Some(oauth.token_url.to_string()),
                    client_id: Some(oauth.client_id.as_str().to_owned()),
                    client_secret: secret,
                    scopes: scopes.map(str::to_owned).collect(),
                });
            }
        }
        spec
    }
}

impl From<TlsMode> for TlsSpec {
    fn from(mode: TlsMode) -> Self {
        Self {
            mode: Some(mode),
            ca: None,
            pin: None,
        }
    }
}

impl TlsSpec {
    fn with_ca(secret: &Name) -> Self {
        Self {
            ca: Some(SecretSpec {
                secret: secret.to_string(),
            }),
            ..TlsMode::Verify.into()
        }
    }

    fn with_pin(digest: &[u8; 32]) -> Self {
        Self {
            pin: Some(hex::encode(digest)),
            ..TlsMode::Verify.into()
        }
    }
}

#[cfg(test)]
mod tests;
