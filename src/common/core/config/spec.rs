//! The nested settings of a [`ResourceSpec`](super::ResourceSpec), such as `postgres` and
//! `health_check`, before validation.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    AgentSelector, ApplicationCheck, HealthCheckMode, HostHeader, HttpConfig, HttpCredentials,
    HttpTls, LoginConfig, Resource, TargetTls, allowed_origin::MAX_ALLOWED_ORIGINS,
    keyword_enum::keywords,
};
use crate::{
    id::Name,
    settings::{
        config_reader::parse_duration,
        config_schema::{INVALID_DURATION, OrShortForm},
    },
};

mod read;
mod validate;

pub(super) use validate::SpecValidator;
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

/// Defines a mapping whose keys are all optional, and left out of the output when they are not set.
macro_rules! spec {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)+ }) => {
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
        #[serde(default)]
        $(#[$meta])*
        pub struct $name {
            $($(#[$field_meta])* #[serde(skip_serializing_if = "is_default")] pub $field: $type,)+
        }

        impl $name {
            /// The names of the Rust fields.
            pub const FIELDS: &[&str] = &[$(stringify!($field)),+];

            /// Fills in the fields that are not set from `other`.
            #[must_use]
            pub fn or(self, other: Self) -> Self {
                Self { $($field: if is_default(&self.$field) { other.$field } else { self.$field },)+ }
            }
        }
    };
}
pub(super) use spec;

/// Defines several specs that reject unknown keys.
macro_rules! specs {
    ($($(#[$meta:meta])* $name:ident $fields:tt)+) => {
        $(spec! { $(#[$meta])* #[serde(deny_unknown_fields)] $name $fields })+
    };
}

specs! {
    /// The settings of a login protocol, such as `postgres`.
    #[schemars(extend("required" = ["user", "password"]))]
    LoginSpec {
        user: Option<String>,
        password: Option<SecretSpec>,
        database: Option<String>,
        #[schemars(with = "OrShortForm<TlsSpec, TlsMode>")]
        tls: Option<TlsSpec>,
        implicit_tls: Option<bool>,
    }

    /// The settings of `http`.
    #[schemars(extend("x-may-be-empty" = true))]
    HttpSpec {
        #[schemars(with = "OrShortForm<TlsSpec, TlsMode>")]
        tls: Option<TlsSpec>,
        host: Option<String>,
        preserve_host: bool,
        client_certificate: Option<SecretSpec>,
        auth: Option<AuthSpec>,
        #[schemars(length(max = MAX_ALLOWED_ORIGINS))]
        allowed_origins: Vec<String>,
    }

    /// The settings of `folder` and `commands`.
    #[schemars(extend("required" = ["name"]))]
    NameSpec {
        name: Option<String>,
    }

    /// A reference to a secret.
    #[serde(expecting = "the name of a secret, such as {secret: orders-db}")]
    #[schemars(extend("required" = ["secret"]))]
    SecretSpec {
        /// The name of a stored secret.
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
    #[schemars(extend("required" = ["user", "password"]))]
    PasswordSpec {
        user: Option<String>,
        password: Option<SecretSpec>,
    }

    /// A bearer token (RFC 6750).
    #[schemars(extend("required" = ["token"]))]
    BearerSpec {
        token: Option<SecretSpec>,
    }

    /// A custom request header.
    #[schemars(extend("required" = ["name", "value"]))]
    HeaderSpec {
        name: Option<String>,
        value: Option<SecretSpec>,
    }

    /// The client credentials grant (RFC 6749, section 4.4).
    #[schemars(extend("required" = ["token_url", "client_id", "client_secret"]))]
    OAuthSpec {
        token_url: Option<String>,
        client_id: Option<String>,
        client_secret: Option<SecretSpec>,
        scopes: Vec<String>,
    }

    /// The agents that serve a resource. Without any field, all agents do.
    AgentsSpec {
        names: Vec<String>,
        #[schemars(extend("type" = ["object", "array", "string"]))]
        labels: Vec<String>,
        quick_start: Option<String>,
    }

    /// How and how often agents check the target.
    HealthCheckSpec {
        disabled: bool,
        interval: Option<Interval>,
        /// Path of an HTTP check, such as /healthz.
        path: Option<String>,
        /// Expected status, such as 200 or 200-299.
        status: Option<String>,
        send: Option<String>,
        expect: Option<String>,
        writable: bool,
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A duration that is written in whole seconds, such as `30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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
        parse_duration(&text).map(Self).ok_or(INVALID_DURATION)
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

impl From<&Name> for SecretSpec {
    fn from(name: &Name) -> Self {
        Self {
            secret: name.to_string(),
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
            allowed_origins: http
                .allowed_origins
                .iter()
                .map(ToString::to_string)
                .collect(),
        }
    }
}

impl From<&HttpCredentials> for AuthSpec {
    fn from(credentials: &HttpCredentials) -> Self {
        let secret = Some(credentials.secret().into());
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
            ca: Some(secret.into()),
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
