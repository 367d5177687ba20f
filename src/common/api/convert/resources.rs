//! Converts between the three messages that describe a resource and core's [`ResourceSpec`].

use warren_core::{
    config::{
        LoginProtocol, Policy, Resource, ResourceType, WhenDown,
        spec::{
            AgentsSpec, AuthSpec, BearerSpec, CallerAccess, HeaderSpec, HealthCheckSpec, HttpSpec,
            Interval, LoginSpec, NameSpec, OAuthSpec, PasswordSpec, ResourceSpec, SecretSpec,
            TlsMode, TlsSpec,
        },
    },
    with_login_protocols,
};

use super::ConvertError;
use crate::v1::{self, http_auth::Method};

/// A message that carries the settings of a resource.
pub trait ResourceMessage {
    /// The settings in the message, not yet validated.
    ///
    /// # Errors
    /// If an enum field has an unknown value.
    fn to_spec(&self) -> Result<ResourceSpec, ConvertError>;

    /// Replaces the settings in the message, and keeps its other fields.
    #[must_use]
    fn with_spec(self, spec: ResourceSpec) -> Self;
}

/// The authentication that the gateway requires for a resource.
pub fn auth(resource: &Resource) -> v1::Auth {
    match resource.callers {
        _ if resource.requires_token() => v1::Auth::Token,
        warren_core::config::SourceAcl::Networks(_) => v1::Auth::SourceNetwork,
        _ => v1::Auth::None,
    }
}

/// Defines the functions that convert an enum to and from protobuf. The unspecified value decodes
/// as `None`.
macro_rules! enumeration {
    ($write:ident, $read:ident, $core:ident, $wire:ident, $field:literal, [$($variant:ident),+]) => {
        pub fn $write(value: $core) -> v1::$wire {
            match value {
                $($core::$variant => v1::$wire::$variant,)+
            }
        }

        fn $read(value: i32) -> Result<Option<$core>, ConvertError> {
            match v1::$wire::try_from(value) {
                Ok(v1::$wire::Unspecified) => Ok(None),
                $(Ok(v1::$wire::$variant) => Ok(Some($core::$variant)),)+
                Err(_) => Err(ConvertError::UnknownEnumValue { field: $field, value }),
            }
        }
    };
}

/// Defines the functions that convert a resource type to and from protobuf.
macro_rules! type_conversions {
    ($protocol:ident { $($variant:ident = $name:literal,)+ }) => {
        pub const fn resource_type(value: ResourceType) -> v1::ResourceType {
            match value {
                ResourceType::Tcp => v1::ResourceType::Tcp,
                $(ResourceType::Login($protocol::$variant) => v1::ResourceType::$variant,)+
                ResourceType::Http => v1::ResourceType::Http,
                ResourceType::Folder => v1::ResourceType::Folder,
                ResourceType::Commands => v1::ResourceType::Commands,
            }
        }
    };
}

with_login_protocols!(type_conversions! { LoginProtocol });

/// Reads a resource type. The unspecified value reads as `None`.
///
/// # Errors
///
/// Fails if the value is unknown.
pub fn read_type(value: i32) -> Result<Option<ResourceType>, ConvertError> {
    let found = ResourceType::all().find(|kind| i32::from(resource_type(*kind)) == value);
    if found.is_none() && value != i32::from(v1::ResourceType::Unspecified) {
        return Err(ConvertError::UnknownEnumValue {
            field: "type",
            value,
        });
    }
    Ok(found)
}

enumeration!(
    policy,
    read_policy,
    Policy,
    BalancingPolicy,
    "policy",
    [P2c, RoundRobin, LeastSessions, Sticky, ActiveStandby]
);
enumeration!(
    when_down,
    read_when_down,
    WhenDown,
    WhenDown,
    "when_down",
    [Refuse, Accept]
);
enumeration!(
    callers,
    read_callers,
    CallerAccess,
    CallerAccess,
    "callers",
    [Auto, Open, Token, Networks]
);
enumeration!(
    tls_mode,
    read_tls_mode,
    TlsMode,
    TlsMode,
    "tls.mode",
    [Disable, Prefer, Require, Verify]
);

/// A scalar field that is `optional` in an update request, and plain in the other messages.
trait Scalar<T> {
    fn from_option(value: Option<T>) -> Self;
}

impl<T: Default> Scalar<T> for T {
    fn from_option(value: Option<T>) -> Self {
        value.unwrap_or_default()
    }
}

impl<T> Scalar<T> for Option<T> {
    fn from_option(value: Self) -> Self {
        value
    }
}

/// Implements [`ResourceMessage`] for one message. This is a macro because protobuf cannot share a
/// `oneof` between messages, so each has its own `Settings` enum.
macro_rules! resource_message {
    ($message:ident, $module:ident, $protocol:ident { $($variant:ident = $name:literal,)+ }) => {
        impl ResourceMessage for v1::$message {
            fn to_spec(&self) -> Result<ResourceSpec, ConvertError> {
                use v1::$module::Settings;
                let target: Option<String> = self.target.clone().into();
                let mut spec = ResourceSpec {
                    r#type: read_type(self.r#type)?,
                    target: target.filter(|target| !target.is_empty()),
                    fallback_targets: self.fallback_targets.clone(),
                    agents: self.agents.clone().map(read_agents),
                    policy: read_policy(self.policy)?,
                    resume_timeout: self.resume_timeout.clone(),
                    max_sessions: self.max_sessions,
                    max_session_age: self.max_session_age.clone(),
                    bandwidth: self.bandwidth.clone(),
                    health_check: self.health_check.as_ref().map(read_health_check),
                    when_down: read_when_down(self.when_down)?,
                    proxy_protocol: self.proxy_protocol.into(),
                    callers: read_callers(self.callers)?,
                    allowed_networks: self.allowed_networks.clone(),
                    description: self.description.clone().into(),
                    ..ResourceSpec::default()
                };
                match self.settings.clone() {
                    None => {}
                    $(Some(Settings::$variant(settings)) => {
                        spec.logins.insert($protocol::$variant, read_login(settings)?);
                    })+
                    Some(Settings::Http(settings)) => spec.http = Some(read_http(settings)?),
                    Some(Settings::Folder(folder)) => {
                        spec.folder = Some(NameSpec { name: text(folder.name) })
                    }
                    Some(Settings::Commands(set)) => spec.commands = Some(NameSpec { name: text(set.name) }),
                }
                Ok(spec)
            }

            fn with_spec(self, spec: ResourceSpec) -> Self {
                use v1::$module::Settings;
                let name = |spec: NameSpec| spec.name.unwrap_or_default();
                let settings = (spec.logins.into_iter().next())
                    .map(|(protocol, spec)| match protocol {
                        $($protocol::$variant => Settings::$variant(login(spec)),)+
                    })
                    .or_else(|| spec.http.map(http).map(Settings::Http))
                    .or_else(|| {
                        spec.folder.map(name).map(|name| Settings::Folder(v1::FolderSettings { name }))
                    })
                    .or_else(|| {
                        spec.commands.map(name).map(|name| Settings::Commands(v1::CommandsSettings { name }))
                    });
                Self {
                    r#type: spec.r#type.map(resource_type).unwrap_or_default().into(),
                    target: Scalar::from_option(spec.target),
                    fallback_targets: spec.fallback_targets,
                    agents: spec.agents.map(agents),
                    policy: spec.policy.map(policy).unwrap_or_default().into(),
                    resume_timeout: spec.resume_timeout,
                    max_sessions: spec.max_sessions,
                    max_session_age: spec.max_session_age,
                    bandwidth: spec.bandwidth,
                    health_check: spec.health_check.map(health_check),
                    when_down: spec.when_down.map(when_down).unwrap_or_default().into(),
                    proxy_protocol: Scalar::from_option(spec.proxy_protocol),
                    callers: spec.callers.map(callers).unwrap_or_default().into(),
                    allowed_networks: spec.allowed_networks,
                    description: Scalar::from_option(spec.description),
                    settings,
                    ..self
                }
            }
        }
    };
}

with_login_protocols!(resource_message! { ResourceView, resource_view, LoginProtocol });
with_login_protocols!(
    resource_message! { CreateResourceRequest, create_resource_request, LoginProtocol }
);
with_login_protocols!(
    resource_message! { UpdateResourceRequest, update_resource_request, LoginProtocol }
);

/// Returns `None` for an empty string, which is how protobuf represents a missing one.
fn text(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn read_secret(secret: Option<v1::SecretRef>) -> Option<SecretSpec> {
    secret.map(|v1::SecretRef { secret }| SecretSpec { secret })
}

fn secret(spec: Option<SecretSpec>) -> Option<v1::SecretRef> {
    spec.map(|SecretSpec { secret }| v1::SecretRef { secret })
}

fn read_agents(
    v1::AgentSelector {
        names,
        labels,
        quick_start,
    }: v1::AgentSelector,
) -> AgentsSpec {
    AgentsSpec {
        names,
        labels,
        quick_start,
    }
}

fn agents(
    AgentsSpec {
        names,
        labels,
        quick_start,
    }: AgentsSpec,
) -> v1::AgentSelector {
    v1::AgentSelector {
        names,
        labels,
        quick_start,
    }
}

fn read_health_check(check: &v1::HealthCheck) -> HealthCheckSpec {
    // A negative duration becomes zero, which validation rejects.
    let interval = check
        .interval
        .map(|interval| Interval(interval.try_into().unwrap_or_default()));
    HealthCheckSpec {
        disabled: check.disabled(),
        interval,
        path: check.path.clone(),
        status: check.status.clone(),
        send: check.send.clone(),
        expect: check.expect.clone(),
        writable: check.writable(),
    }
}

fn health_check(spec: HealthCheckSpec) -> v1::HealthCheck {
    v1::HealthCheck {
        disabled: spec.disabled.then_some(true),
        interval: spec
            .interval
            .map(|Interval(interval)| interval.try_into().unwrap_or_default()),
        path: spec.path,
        status: spec.status,
        send: spec.send,
        expect: spec.expect,
        writable: spec.writable.then_some(true),
    }
}

fn read_tls(tls: v1::TlsSettings) -> Result<TlsSpec, ConvertError> {
    Ok(TlsSpec {
        mode: read_tls_mode(tls.mode.unwrap_or_default())?,
        ca: read_secret(tls.ca),
        pin: tls.pin,
    })
}

fn tls(spec: TlsSpec) -> v1::TlsSettings {
    v1::TlsSettings {
        mode: spec.mode.map(|mode| tls_mode(mode).into()),
        ca: secret(spec.ca),
        pin: spec.pin,
    }
}

fn read_login(settings: v1::LoginSettings) -> Result<LoginSpec, ConvertError> {
    Ok(LoginSpec {
        user: text(settings.user),
        password: read_secret(settings.password),
        database: settings.database,
        tls: settings.tls.map(read_tls).transpose()?,
        implicit_tls: settings.implicit_tls,
    })
}

fn login(spec: LoginSpec) -> v1::LoginSettings {
    v1::LoginSettings {
        user: spec.user.unwrap_or_default(),
        password: secret(spec.password),
        database: spec.database,
        tls: spec.tls.map(tls),
        implicit_tls: spec.implicit_tls,
    }
}

fn read_http(settings: v1::HttpSettings) -> Result<HttpSpec, ConvertError> {
    Ok(HttpSpec {
        tls: settings.tls.map(read_tls).transpose()?,
        host: settings.host,
        preserve_host: settings.preserve_host.unwrap_or_default(),
        client_certificate: read_secret(settings.client_certificate),
        auth: settings.auth.map(read_http_auth),
    })
}

fn http(spec: HttpSpec) -> v1::HttpSettings {
    v1::HttpSettings {
        tls: spec.tls.map(tls),
        host: spec.host,
        preserve_host: spec.preserve_host.then_some(true),
        client_certificate: secret(spec.client_certificate),
        auth: spec.auth.map(http_auth),
    }
}

fn read_http_auth(auth: v1::HttpAuth) -> AuthSpec {
    let password = |auth: v1::PasswordAuth| PasswordSpec {
        user: text(auth.user),
        password: read_secret(auth.password),
    };
    let mut spec = AuthSpec::default();
    match auth.method {
        None => {}
        Some(Method::Basic(auth)) => spec.basic = Some(password(auth)),
        Some(Method::Ntlm(auth)) => spec.ntlm = Some(password(auth)),
        Some(Method::Bearer(auth)) => {
            spec.bearer = Some(BearerSpec {
                token: read_secret(auth.token),
            })
        }
        Some(Method::Header(auth)) => {
            spec.header = Some(HeaderSpec {
                name: text(auth.name),
                value: read_secret(auth.value),
            });
        }
        Some(Method::Oauth(auth)) => {
            spec.oauth = Some(OAuthSpec {
                token_url: text(auth.token_url),
                client_id: text(auth.client_id),
                client_secret: read_secret(auth.client_secret),
                scopes: auth.scopes,
            });
        }
    }
    spec
}

fn http_auth(spec: AuthSpec) -> v1::HttpAuth {
    let password = |spec: PasswordSpec| v1::PasswordAuth {
        user: spec.user.unwrap_or_default(),
        password: secret(spec.password),
    };
    let header = |spec: HeaderSpec| v1::HeaderAuth {
        name: spec.name.unwrap_or_default(),
        value: secret(spec.value),
    };
    let oauth = |spec: OAuthSpec| v1::OAuthClientCredentials {
        token_url: spec.token_url.unwrap_or_default(),
        client_id: spec.client_id.unwrap_or_default(),
        client_secret: secret(spec.client_secret),
        scopes: spec.scopes,
    };
    let method = (spec.basic.map(password).map(Method::Basic))
        .or_else(|| spec.ntlm.map(password).map(Method::Ntlm))
        .or_else(|| {
            spec.bearer.map(|spec| {
                Method::Bearer(v1::BearerAuth {
                    token: secret(spec.token),
                })
            })
        })
        .or_else(|| spec.header.map(header).map(Method::Header))
        .or_else(|| spec.oauth.map(oauth).map(Method::Oauth));
    v1::HttpAuth { method }
}

#[cfg(test)]
mod tests {
    use warren_core::config::GroupConfig;

    use super::*;
    use crate::enum_names::ApiEnum;

    const CONFIG: &str = "
resources:
  tcp: {target: 'a:1', policy: sticky, when_down: accept, proxy_protocol: true, description: d, callers: token}
  networks: {target: 'a:1', allowed_networks: [10.0.0.0/8], health_check: {interval: 30s}}
  postgres: {target: 'a:1', postgres: {user: u, password: {secret: p}, database: d, tls: require}}
  mysql: {target: 'a:1', mysql: {user: u, password: {secret: p}, tls: {ca: {secret: ca}}}}
  sqlserver: {target: 'a:1', sqlserver: {user: u, password: {secret: p}}, health_check: {disabled: true}}
  http: {type: http, target: 'a:1'}
  basic: {target: 'a:1', http: {host: h, auth: {basic: {user: u, password: {secret: p}}}}}
  ntlm: {target: 'a:1', http: {preserve_host: true, auth: {ntlm: {user: u, password: {secret: p}}}}}
  bearer: {target: 'a:443', http: {client_certificate: {secret: c}, auth: {bearer: {token: {secret: p}}}}}
  header: {target: 'a:1', http: {tls: verify, auth: {header: {name: x-key, value: {secret: p}}}}}
  oauth:
    target: a:1
    http: {auth: {oauth: {token_url: 'https://l/t', client_id: c, client_secret: {secret: p}, scopes: [a, b]}}}
  routed:
    target: a:1
    fallback_targets: ['b:1']
    agents: {names: [a, b], labels: [zone=dmz], quick_start: 'c:1'}
    policy: active_standby
    resume_timeout: 0s
    max_sessions: 1
    bandwidth: outbound=5Mbit
  path: {target: 'a:1', health_check: {path: /healthz, status: 200-204}}
  expect: {target: 'a:1', health_check: {send: PING, expect: PONG}}
  writable: {target: 'a:1', postgres: {user: u, password: {secret: p}}, health_check: {writable: true}}
  aged: {target: 'a:1', mysql: {user: u, password: {secret: p}}, max_session_age: 90m}
  folder: {folder: invoices}
  commands: {commands: tools}
";

    #[test]
    fn every_type_round_trips_through_protobuf() {
        for expected in GroupConfig::parse("t", CONFIG)
            .unwrap()
            .resources
            .into_values()
        {
            let message = v1::ResourceView::default().with_spec((&expected).into());
            assert_eq!(
                Resource::try_from(message.to_spec().unwrap()).unwrap(),
                expected
            );
        }
    }

    #[test]
    fn every_type_has_the_same_name_in_yaml_and_the_api() {
        for kind in ResourceType::all() {
            assert_eq!(resource_type(kind).json_name(), kind.as_str());
            assert_eq!(read_type(resource_type(kind).into()).unwrap(), Some(kind));
        }
        assert!(read_type(0).unwrap().is_none() && read_type(-1).is_err());
    }

    #[test]
    fn an_empty_update_sets_nothing() {
        assert_eq!(
            v1::UpdateResourceRequest::default().to_spec().unwrap(),
            ResourceSpec::default()
        );
        assert_eq!(
            v1::UpdateResourceRequest::default().with_spec(ResourceSpec::default()),
            Default::default()
        );
    }

    #[test]
    fn errors_name_the_field() {
        let settings = Some(v1::resource_view::Settings::Postgres(
            v1::LoginSettings::default(),
        ));
        let message = v1::ResourceView {
            target: "a:1".into(),
            settings,
            ..Default::default()
        };
        let error = Resource::try_from(message.to_spec().unwrap())
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "postgres.user: required; postgres.password: required"
        );
    }
}
