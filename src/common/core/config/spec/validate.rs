//! Validates a [`ResourceSpec`]. All errors are collected, each with the path of its field.

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::{
    AuthSpec, CallerAccess, HealthCheckSpec, HttpSpec, Interval, LoginSpec, NameSpec, OAuthSpec,
    PasswordSpec, ResourceSpec, SecretSpec, TlsMode, TlsSpec,
};
use crate::{
    config::{
        Admits, Credentials, Database, DatabaseUse, Engine, Host, Http, HttpTls, Login, OAuth, Probe,
        Resource, ResourceKind, ResourceType, SecretRef, Speaks, TargetTls,
        admits::parse_network,
        http::{header_name, host_name},
        login::{Text, read_digest},
    },
    destination::Target,
    id::Name,
};

/// One invalid field.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{field}: {message}")]
pub struct FieldError {
    /// The path within the resource, such as `postgres.user`.
    pub field: String,
    pub message: String,
}

/// The invalid fields of a resource. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct SpecError(pub Vec<FieldError>);

impl TryFrom<ResourceSpec> for Resource {
    type Error = SpecError;

    fn try_from(spec: ResourceSpec) -> Result<Self, SpecError> {
        Validator::run(|validator| validator.resource(spec))
    }
}

impl LoginSpec {
    pub(in crate::config) fn validate(self, protocol: Engine) -> Result<Login, SpecError> {
        Validator::run(|validator| validator.login(protocol, self))
    }
}

impl TryFrom<HttpSpec> for Http {
    type Error = SpecError;

    fn try_from(spec: HttpSpec) -> Result<Self, SpecError> {
        Validator::run(|validator| Some(validator.http(spec)))
    }
}

/// A method returns `None` for a required value only after it has recorded an error.
#[derive(Default)]
struct Validator {
    path: Vec<&'static str>,
    errors: Vec<FieldError>,
}

/// TLS settings whose fields are consistent with each other.
enum Tls {
    Mode(TlsMode),
    Ca(Name),
    Pin([u8; 32]),
}

impl Validator {
    fn run<T>(validate: impl FnOnce(&mut Self) -> Option<T>) -> Result<T, SpecError> {
        let mut validator = Self::default();
        validate(&mut validator).filter(|_| validator.errors.is_empty()).ok_or(SpecError(validator.errors))
    }

    fn reject<T>(&mut self, key: &str, message: impl fmt::Display) -> Option<T> {
        let field = [&self.path[..], &[key]].concat().join(".");
        self.errors.push(FieldError { field, message: message.to_string() });
        None
    }

    fn reject_if(&mut self, is_invalid: bool, key: &str, message: impl fmt::Display) {
        if is_invalid {
            self.reject::<()>(key, message);
        }
    }

    fn within<T>(&mut self, key: &'static str, validate: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(key);
        let value = validate(self);
        self.path.pop();
        value
    }

    fn check<T>(&mut self, key: &str, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_or_else(|error| self.reject(key, error), Some)
    }

    fn present<T>(&mut self, key: &str, value: Option<T>) -> Option<T> {
        self.check(key, value.ok_or("required"))
    }

    fn required<T: FromStr<Err: fmt::Display>>(&mut self, key: &str, text: Option<String>) -> Option<T> {
        let text = self.present(key, text)?;
        self.check(key, text.parse())
    }

    /// The error never repeats the input, which may be the secret's value.
    fn secret(&mut self, key: &str, spec: Option<SecretSpec>) -> Option<SecretRef> {
        const EXPECTED: &str = "expected the name of a secret, such as {secret: orders-db}; \
                                secret values are never stored in the config";
        let name = self.present(key, spec)?.secret.parse().map_err(|_| EXPECTED);
        self.check(key, name).map(|secret| SecretRef { secret })
    }

    fn resource(&mut self, mut spec: ResourceSpec) -> Option<Resource> {
        let kind = self.kind(&mut spec);
        let proxy_protocol = spec.proxy_protocol.unwrap_or_default();
        if let Some(kind) = kind.as_ref().map(ResourceKind::resource_type) {
            self.reject_if(
                proxy_protocol && kind.protocol() == Some(Speaks::Http),
                "proxy_protocol",
                format_args!(
                    "not supported for type {kind}, which sends the client address in X-Forwarded-For instead"
                ),
            );
        }
        let probe = self.within("health_check", |this| this.probe(spec.health_check.unwrap_or_default()));
        let callers = self.callers(spec.callers, &spec.allowed_networks);
        Some(Resource {
            kind: kind?,
            policy: spec.policy.unwrap_or_default(),
            description: spec.description.unwrap_or_default(),
            probe: probe?,
            when_down: spec.when_down.unwrap_or_default(),
            proxy_protocol,
            callers: callers?,
        })
    }

    fn kind(&mut self, spec: &mut ResourceSpec) -> Option<ResourceKind> {
        let kind = spec.r#type.or_else(|| spec.blocks().next()).unwrap_or(ResourceType::Tcp);
        if let Some(other) = spec.blocks().find(|block| *block != kind) {
            return self.reject(other.as_str(), format_args!("not allowed for a resource of type {kind}"));
        }
        let target = match (kind.has_target(), spec.target.take()) {
            (true, Some(text)) => self.check("target", text.parse::<Target>()),
            (true, None) => self.reject("target", "required, in the form HOST:PORT"),
            (false, Some(_)) => {
                self.reject("target", format_args!("not allowed for a resource of type {kind}"))
            }
            (false, None) => None,
        };
        let name =
            |this: &mut Self, spec: Option<NameSpec>| this.required("name", spec.and_then(|spec| spec.name));
        self.within(kind.as_str(), |this| match kind {
            ResourceType::Tcp => target.clone().map(ResourceKind::Tcp),
            ResourceType::Login(engine) => {
                let login = this.login(engine, spec.logins.remove(&engine).unwrap_or_default())?;
                Some(ResourceKind::Database(Box::new(Database { engine, target: target.clone()?, login })))
            }
            ResourceType::Http => {
                let (http, target) = (this.http(spec.http.take().unwrap_or_default()), target.clone()?);
                this.reject_if(
                    http.certificate.is_some() && http.tls_at(&target) == HttpTls::Off,
                    "client_certificate",
                    "requires TLS, which is disabled for this target",
                );
                Some(ResourceKind::Http(target, Box::new(http)))
            }
            ResourceType::Folder => name(this, spec.folder.take()).map(ResourceKind::Folder),
            ResourceType::Commands => name(this, spec.commands.take()).map(ResourceKind::Commands),
        })
    }

    fn probe(&mut self, spec: HealthCheckSpec) -> Option<Probe> {
        match (spec.disabled, spec.interval) {
            (false, None) => Some(Probe::Usual),
            (true, None) => Some(Probe::Off),
            (true, Some(_)) => self.reject("interval", "not allowed when health checks are disabled"),
            (false, Some(Interval(interval))) => {
                let expected = "must be a whole number of seconds between 1 second and 1 day";
                self.check("interval", Probe::every(interval).ok_or(expected))
            }
        }
    }

    fn callers(&mut self, callers: Option<CallerAccess>, networks: &[String]) -> Option<Admits> {
        const KEY: &str = "allowed_networks";
        match (callers, networks.is_empty()) {
            (None | Some(CallerAccess::Open), true) => Some(Admits::Open),
            (Some(CallerAccess::Token), true) => Some(Admits::Token),
            (Some(CallerAccess::Networks), true) => self.reject(KEY, "required when `callers` is `networks`"),
            (Some(other @ (CallerAccess::Open | CallerAccess::Token)), false) => {
                self.reject(KEY, format_args!("not allowed when `callers` is `{other}`"))
            }
            (None | Some(CallerAccess::Networks), false) => {
                let parsed = networks.iter().enumerate().filter_map(|(index, text)| {
                    let invalid =
                        || format!("invalid network `{text}`, expected an IP address or a CIDR range");
                    self.check(&format!("{KEY}[{index}]"), parse_network(text).ok_or_else(invalid))
                });
                Some(Admits::Networks(parsed.collect()))
            }
        }
    }

    fn login(&mut self, protocol: Engine, spec: LoginSpec) -> Option<Login> {
        let info = protocol.info();
        for (key, is_unsupported) in [
            ("database", spec.database.is_some() && info.database == DatabaseUse::Unsupported),
            ("implicit_tls", spec.implicit_tls.is_some() && info.implicit_tls_ports.is_empty()),
        ] {
            self.reject_if(is_unsupported, key, format_args!("not supported for type {protocol}"));
        }
        let user = self.present("user", spec.user);
        let user = user.and_then(|user| self.check("user", Text::parse_user(protocol, &user)));
        let password = self.secret("password", spec.password);
        let database = spec.database.and_then(|name| self.check("database", name.parse()));
        let tls = match self.within("tls", |this| this.tls(spec.tls?)) {
            None | Some(Tls::Mode(TlsMode::Prefer)) => TargetTls::Prefer,
            Some(Tls::Mode(TlsMode::Disable)) => TargetTls::Off,
            Some(Tls::Mode(TlsMode::Require)) => TargetTls::Require,
            Some(Tls::Mode(TlsMode::Verify)) => self.reject("tls", "mode `verify` requires `ca` or `pin`")?,
            Some(Tls::Ca(secret)) => TargetTls::Ca(secret),
            Some(Tls::Pin(digest)) => TargetTls::Pin(digest),
        };
        let implicit_tls = spec.implicit_tls;
        self.reject_if(
            implicit_tls == Some(true) && tls == TargetTls::Off,
            "implicit_tls",
            "not allowed when TLS is disabled",
        );
        Some(Login { user: user?, password: password?, database, tls, implicit_tls })
    }

    /// `None` if no field is set, or after an error.
    fn tls(&mut self, spec: TlsSpec) -> Option<Tls> {
        match (spec.mode, spec.ca, spec.pin) {
            (mode, None, None) => mode.map(Tls::Mode),
            (_, Some(_), Some(_)) => self.reject("pin", "cannot be combined with `ca`"),
            (Some(TlsMode::Disable | TlsMode::Prefer | TlsMode::Require), ..) => {
                self.reject("mode", "must be `verify` when `ca` or `pin` is set")
            }
            (_, ca @ Some(_), None) => self.secret("ca", ca).map(|ca| Tls::Ca(ca.secret)),
            (_, None, Some(pin)) => {
                let expected = "expected a SHA-256 certificate fingerprint (64 hexadecimal digits)";
                self.check("pin", read_digest(&pin).ok_or(expected)).map(Tls::Pin)
            }
        }
    }

    fn http(&mut self, spec: HttpSpec) -> Http {
        let tls = self.within("tls", |this| match this.tls(spec.tls?)? {
            Tls::Mode(TlsMode::Disable) => Some(HttpTls::Off),
            Tls::Mode(TlsMode::Verify) => Some(HttpTls::On),
            Tls::Mode(TlsMode::Prefer | TlsMode::Require) => {
                this.reject("mode", "must be `disable` or `verify` for HTTP")
            }
            Tls::Ca(secret) => Some(HttpTls::Ca(secret)),
            Tls::Pin(digest) => Some(HttpTls::Pin(digest)),
        });
        let host = match (spec.host, spec.preserve_host) {
            (None, false) => Some(Host::Own),
            (None, true) => Some(Host::Keep),
            (Some(name), false) => self.check("host", host_name(&name)).map(Host::Named),
            (Some(_), true) => self.reject("host", "cannot be combined with `preserve_host`"),
        };
        let certificate =
            spec.client_certificate.and_then(|spec| self.secret("client_certificate", Some(spec)));
        let credentials = spec.auth.and_then(|auth| self.auth(auth));
        Http { tls, host: host.unwrap_or_default(), certificate, credentials }
    }

    fn auth(&mut self, spec: AuthSpec) -> Option<Credentials> {
        let account = |this: &mut Self, spec: PasswordSpec| {
            this.required::<Text>("user", spec.user).zip(this.secret("password", spec.password))
        };
        match (spec.basic, spec.ntlm, spec.bearer, spec.header, spec.oauth) {
            (Some(basic), None, None, None, None) => {
                let (user, password) = self.within("auth.basic", |this| account(this, basic))?;
                Some(Credentials::Basic { user, password })
            }
            (None, Some(ntlm), None, None, None) => {
                let (user, password) = self.within("auth.ntlm", |this| account(this, ntlm))?;
                Some(Credentials::Ntlm { user, password })
            }
            (None, None, Some(bearer), None, None) => {
                self.secret("auth.bearer.token", bearer.token).map(Credentials::Bearer)
            }
            (None, None, None, Some(header), None) => self.within("auth.header", |this| {
                let name = this.present("name", header.name);
                let name = name.and_then(|name| this.check("name", header_name(&name)));
                let value = this.secret("value", header.value);
                Some(Credentials::Header { name: name?, value: value? })
            }),
            (None, None, None, None, Some(oauth)) => self.within("auth.oauth", |this| this.oauth(oauth)),
            _ => self.reject("auth", "expected exactly one of: basic, bearer, ntlm, header, oauth"),
        }
    }

    fn oauth(&mut self, spec: OAuthSpec) -> Option<Credentials> {
        let url = self.required("token_url", spec.token_url);
        let client = self.required("client_id", spec.client_id);
        let secret = self.secret("client_secret", spec.client_secret);
        let scopes: Vec<_> = spec.scopes.iter().flat_map(|scope| scope.split_whitespace()).collect();
        let scope = if scopes.is_empty() { None } else { self.check("scopes", scopes.join(" ").parse()) };
        Some(Credentials::OAuth(Box::new(OAuth { url: url?, client: client?, secret: secret?, scope })))
    }
}
