//! Validates the parts of a [`ResourceSpec`]. All errors are collected, each with the path of its field.

use std::{fmt, str::FromStr};

use ipnet::IpNet;
use thiserror::Error;

use super::{
    AgentsSpec, AuthSpec, CallerAccess, HealthCheckSpec, HttpSpec, Interval, LoginSpec, NameSpec,
    OAuthSpec, PasswordSpec, SecretSpec, TlsMode, TlsSpec,
};
use crate::config::allowed_origin::MAX_ALLOWED_ORIGINS;
use crate::{
    config::{
        AgentSelector, ApplicationCheck, DatabaseUse, HealthCheckMode, HostHeader, HttpCheck,
        HttpConfig, HttpCredentials, HttpTls, LoginConfig, LoginProtocol, LoginTarget, MAX_LABELS,
        MAX_SELECTED_AGENTS, MAX_TARGETS, OAuthConfig, ResourceKind, ResourceSpec, ResourceType,
        SendExpectCheck, SourceAcl, TargetTls,
        http::{parse_header_name, parse_host_name},
        login::{AccountName, parse_sha256_hex},
    },
    id::Name,
    message_formatting::join,
    net::{destination::Target, ip_network::parse_network},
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
#[error("{}", join(.0, "; "))]
pub struct SpecError(pub Vec<FieldError>);

impl LoginSpec {
    pub(in crate::config) fn validate(
        self,
        protocol: LoginProtocol,
    ) -> Result<LoginConfig, SpecError> {
        SpecValidator::run(|validator| validator.validate_login(protocol, self))
    }
}

impl TryFrom<HttpSpec> for HttpConfig {
    type Error = SpecError;

    fn try_from(spec: HttpSpec) -> Result<Self, SpecError> {
        SpecValidator::run(|validator| Some(validator.validate_http(spec)))
    }
}

/// Collects the errors of a resource's fields. A method returns `None` for a required value only
/// after it has recorded an error.
#[derive(Default)]
pub(in crate::config) struct SpecValidator {
    path: Vec<&'static str>,
    errors: Vec<FieldError>,
}

/// TLS settings whose fields are consistent with each other.
enum ValidatedTls {
    Mode(TlsMode),
    Ca(Name),
    Pin([u8; 32]),
}

impl SpecValidator {
    pub(in crate::config) fn run<T>(
        validate: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Result<T, SpecError> {
        let mut validator = Self::default();
        match validate(&mut validator) {
            Some(value) if validator.errors.is_empty() => Ok(value),
            _ => Err(SpecError(validator.errors)),
        }
    }

    fn reject<T>(&mut self, key: &str, message: impl fmt::Display) -> Option<T> {
        let field = [&self.path[..], &[key]].concat().join(".");
        self.errors.push(FieldError {
            field,
            message: message.to_string(),
        });
        None
    }

    pub(in crate::config) fn reject_if(
        &mut self,
        is_invalid: bool,
        key: &str,
        message: impl fmt::Display,
    ) {
        if is_invalid {
            self.reject::<()>(key, message);
        }
    }

    pub(in crate::config) fn in_field<T>(
        &mut self,
        key: &'static str,
        validate: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.path.push(key);
        let value = validate(self);
        self.path.pop();
        value
    }

    pub(in crate::config) fn check<T>(
        &mut self,
        key: &str,
        result: Result<T, impl fmt::Display>,
    ) -> Option<T> {
        result.map_or_else(|error| self.reject(key, error), Some)
    }

    fn require<T>(&mut self, key: &str, value: Option<T>) -> Option<T> {
        self.check(key, value.ok_or("required"))
    }

    fn parse_required<T: FromStr<Err: fmt::Display>>(
        &mut self,
        key: &str,
        text: Option<String>,
    ) -> Option<T> {
        let text = self.require(key, text)?;
        self.check(key, text.parse())
    }

    /// Parses a reference to a secret. The error never repeats the input, which may be the secret's
    /// value.
    fn validate_secret_ref(&mut self, key: &str, spec: Option<SecretSpec>) -> Option<Name> {
        const EXPECTED: &str = "expected the name of a secret, such as {secret: orders-db}; \
                                secret values are never stored in the config";
        let name = self
            .require(key, spec)?
            .secret
            .parse()
            .map_err(|_| EXPECTED);
        self.check(key, name)
    }

    /// Parses a list of at most `max` distinct items.
    fn parse_list<T: FromStr<Err: fmt::Display> + PartialEq>(
        &mut self,
        key: &str,
        texts: &[String],
        max: usize,
    ) -> Vec<T> {
        self.reject_if(
            texts.len() > max,
            key,
            format_args!("must have at most {max} entries"),
        );

        let mut items = Vec::new();
        for (index, text) in texts.iter().take(max).enumerate() {
            let key = format!("{key}[{index}]");
            if let Some(item) = self.check(&key, text.parse::<T>()) {
                self.reject_if(
                    items.contains(&item),
                    &key,
                    format_args!("`{text}` is listed more than once"),
                );
                items.push(item);
            }
        }
        items
    }

    pub(in crate::config) fn validate_fallback_targets(
        &mut self,
        kind: Option<&ResourceKind>,
        texts: &[String],
    ) -> Vec<Target> {
        const KEY: &str = "fallback_targets";
        let targets: Vec<Target> = self.parse_list(KEY, texts, MAX_TARGETS - 1);
        let Some(kind) = kind else { return targets };
        for target in &targets {
            let error = match kind {
                ResourceKind::Folder(_) | ResourceKind::Commands(_) => {
                    format!(
                        "not allowed for a resource of type {}",
                        kind.resource_type()
                    )
                }
                _ if kind.target() == Some(target) => {
                    format!("`{target}` is listed more than once")
                }
                // A port that defaults to plain HTTP must not silently replace one that defaults to
                // TLS.
                ResourceKind::Http(first, http) if http.tls_for(target) != http.tls_for(first) => {
                    format!(
                        "only one of {first} and {target} uses TLS by default; set `http.tls` for both"
                    )
                }
                _ => continue,
            };
            self.reject::<()>(KEY, error);
        }
        targets
    }

    pub(in crate::config) fn validate_agents(&mut self, spec: AgentsSpec) -> AgentSelector {
        AgentSelector {
            names: self.parse_list("names", &spec.names, MAX_SELECTED_AGENTS),
            labels: self
                .parse_list("labels", &spec.labels, MAX_LABELS)
                .into_iter()
                .collect(),
            quick_start: spec
                .quick_start
                .and_then(|text| self.check("quick_start", text.parse::<Target>())),
        }
    }

    pub(in crate::config) fn validate_kind(
        &mut self,
        spec: &mut ResourceSpec,
    ) -> Option<ResourceKind> {
        let kind = spec
            .r#type
            .or_else(|| spec.present_settings_blocks().next())
            .unwrap_or(ResourceType::Tcp);
        if let Some(other) = spec.present_settings_blocks().find(|block| *block != kind) {
            return self.reject(
                other.as_str(),
                format_args!("not allowed for a resource of type {kind}"),
            );
        }

        let target = match (kind.has_target(), spec.target.take()) {
            (true, Some(text)) => self.check("target", text.parse::<Target>()),
            (true, None) => self.reject("target", "required, in the form HOST:PORT"),
            (false, Some(_)) => self.reject(
                "target",
                format_args!("not allowed for a resource of type {kind}"),
            ),
            (false, None) => None,
        };

        self.in_field(kind.as_str(), |this| match kind {
            ResourceType::Tcp => target.clone().map(ResourceKind::Tcp),
            ResourceType::Login(protocol) => {
                let login = this
                    .validate_login(protocol, spec.logins.remove(&protocol).unwrap_or_default())?;
                Some(ResourceKind::Login(Box::new(LoginTarget {
                    protocol,
                    target: target.clone()?,
                    login,
                })))
            }
            ResourceType::Http => {
                let http = this.validate_http(spec.http.take().unwrap_or_default());
                let target = target.clone()?;
                this.reject_if(
                    http.client_certificate.is_some() && http.tls_for(&target) == HttpTls::Off,
                    "client_certificate",
                    "requires TLS, which is disabled for this target",
                );
                Some(ResourceKind::Http(target, Box::new(http)))
            }
            ResourceType::Folder => this
                .validate_name(spec.folder.take())
                .map(ResourceKind::Folder),
            ResourceType::Commands => this
                .validate_name(spec.commands.take())
                .map(ResourceKind::Commands),
        })
    }

    /// Returns the name of the folder or command set that a resource exposes.
    fn validate_name(&mut self, spec: Option<NameSpec>) -> Option<Name> {
        self.parse_required("name", spec.and_then(|spec| spec.name))
    }

    pub(in crate::config) fn validate_health_check(
        &mut self,
        spec: &HealthCheckSpec,
    ) -> Option<HealthCheckMode> {
        match (spec.disabled, spec.interval) {
            (false, None) => Some(HealthCheckMode::AgentDefault),
            (true, None) => Some(HealthCheckMode::Off),
            (true, Some(_)) => {
                self.reject("interval", "not allowed when health checks are disabled")
            }
            (false, Some(Interval(interval))) => {
                let expected = "must be a whole number of seconds between 1 second and 1 day";
                self.check(
                    "interval",
                    HealthCheckMode::with_interval(interval).ok_or(expected),
                )
            }
        }
    }

    /// Returns `None` if `spec` has no application check, or after an error.
    pub(in crate::config) fn validate_application_check(
        &mut self,
        kind: ResourceType,
        spec: HealthCheckSpec,
    ) -> Option<ApplicationCheck> {
        // Raw bytes would bypass the limits that the other types put on their callers.
        let is_tcp = kind == ResourceType::Tcp;
        let may_speak_http = is_tcp || kind == ResourceType::Http;
        let has_writable_check =
            matches!(kind, ResourceType::Login(protocol) if protocol.info().has_writable_check);
        for (key, is_set, is_supported) in [
            ("path", spec.path.is_some(), may_speak_http),
            ("status", spec.status.is_some(), may_speak_http),
            ("send", spec.send.is_some(), is_tcp),
            ("expect", spec.expect.is_some(), is_tcp),
            ("writable", spec.writable, has_writable_check),
        ] {
            if is_set && spec.disabled {
                return self.reject(key, "not allowed when health checks are disabled");
            }
            if is_set && !is_supported {
                return self.reject(key, format_args!("not supported for type {kind}"));
            }
        }
        match (spec.path, spec.status, spec.send, spec.expect) {
            (None, None, None, None) => spec.writable.then_some(ApplicationCheck::Writable),
            (None, Some(_), ..) => self.reject("status", "requires `path`"),
            (.., Some(_), None) => self.reject("send", "requires `expect`"),
            (Some(_), .., Some(_)) => self.reject("expect", "cannot be combined with `path`"),
            (Some(path), status, None, None) => {
                let path = self.check("path", path.parse());
                let status = status.and_then(|status| self.check("status", status.parse()));
                Some(ApplicationCheck::Http(HttpCheck {
                    path: path?,
                    status: status.unwrap_or_default(),
                }))
            }
            (None, None, send, Some(expect)) => {
                let send = send.and_then(|send| self.check("send", send.parse()));
                let expect = self.check("expect", expect.parse())?;
                Some(ApplicationCheck::SendExpect(SendExpectCheck {
                    send,
                    expect,
                }))
            }
        }
    }

    pub(in crate::config) fn validate_callers(
        &mut self,
        callers: Option<CallerAccess>,
        networks: &[String],
    ) -> Option<SourceAcl> {
        const KEY: &str = "allowed_networks";
        match (callers, networks.is_empty()) {
            (None | Some(CallerAccess::Auto), true) => Some(SourceAcl::Auto),
            (Some(CallerAccess::Open), true) => Some(SourceAcl::Open),
            (Some(CallerAccess::Token), true) => Some(SourceAcl::Token),
            (Some(CallerAccess::Networks), true) => {
                self.reject(KEY, "required when `callers` is `networks`")
            }
            (Some(other @ (CallerAccess::Auto | CallerAccess::Open)), false) => {
                self.reject(KEY, format_args!("not allowed when `callers` is `{other}`"))
            }
            (None | Some(CallerAccess::Networks | CallerAccess::Token), false) => {
                let networks = self.parse_networks(KEY, networks);
                Some(match callers {
                    Some(CallerAccess::Token) => SourceAcl::TokenFrom(networks),
                    _ => SourceAcl::Networks(networks),
                })
            }
        }
    }

    fn parse_networks(&mut self, key: &str, texts: &[String]) -> Vec<IpNet> {
        let mut networks = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            let network = parse_network(text).ok_or_else(|| {
                format!("invalid network `{text}`, expected an IP address or a CIDR range")
            });
            networks.extend(self.check(&format!("{key}[{index}]"), network));
        }
        networks
    }

    fn validate_login(&mut self, protocol: LoginProtocol, spec: LoginSpec) -> Option<LoginConfig> {
        let info = protocol.info();
        self.reject_if(
            spec.database.is_some() && info.database == DatabaseUse::Unsupported,
            "database",
            format_args!("not supported for type {protocol}"),
        );
        self.reject_if(
            spec.implicit_tls.is_some() && info.implicit_tls_ports.is_empty(),
            "implicit_tls",
            format_args!("not supported for type {protocol}"),
        );

        let user = self
            .require("user", spec.user)
            .and_then(|user| self.check("user", AccountName::parse_user(protocol, &user)));
        let password = self.validate_secret_ref("password", spec.password);
        let database = spec
            .database
            .and_then(|name| self.check("database", name.parse()));

        let tls = match self.in_field("tls", |this| this.validate_tls(spec.tls?)) {
            None | Some(ValidatedTls::Mode(TlsMode::Prefer)) => TargetTls::Prefer,
            Some(ValidatedTls::Mode(TlsMode::Disable)) => TargetTls::Off,
            Some(ValidatedTls::Mode(TlsMode::Require)) => TargetTls::Require,
            Some(ValidatedTls::Mode(TlsMode::Verify)) => {
                self.reject("tls", "mode `verify` requires `ca` or `pin`")?
            }
            Some(ValidatedTls::Ca(secret)) => TargetTls::Ca(secret),
            Some(ValidatedTls::Pin(digest)) => TargetTls::Pin(digest),
        };

        let implicit_tls = spec.implicit_tls;
        self.reject_if(
            implicit_tls == Some(true) && tls == TargetTls::Off,
            "implicit_tls",
            "not allowed when TLS is disabled",
        );

        Some(LoginConfig {
            user: user?,
            password: password?,
            database,
            tls,
            implicit_tls,
        })
    }

    /// Checks that the TLS fields are consistent. Returns `None` if no field is set, or after an
    /// error.
    fn validate_tls(&mut self, spec: TlsSpec) -> Option<ValidatedTls> {
        match (spec.mode, spec.ca, spec.pin) {
            (mode, None, None) => mode.map(ValidatedTls::Mode),
            (_, Some(_), Some(_)) => self.reject("pin", "cannot be combined with `ca`"),
            (Some(TlsMode::Disable | TlsMode::Prefer | TlsMode::Require), ..) => {
                self.reject("mode", "must be `verify` when `ca` or `pin` is set")
            }
            (_, ca @ Some(_), None) => self.validate_secret_ref("ca", ca).map(ValidatedTls::Ca),
            (_, None, Some(pin)) => {
                let expected = "expected a SHA-256 certificate fingerprint (64 hexadecimal digits)";
                self.check("pin", parse_sha256_hex(&pin).ok_or(expected))
                    .map(ValidatedTls::Pin)
            }
        }
    }

    fn validate_http(&mut self, spec: HttpSpec) -> HttpConfig {
        let tls = self.in_field("tls", |this| match this.validate_tls(spec.tls?)? {
            ValidatedTls::Mode(TlsMode::Disable) => Some(HttpTls::Off),
            ValidatedTls::Mode(TlsMode::Verify) => Some(HttpTls::On),
            ValidatedTls::Mode(TlsMode::Prefer | TlsMode::Require) => {
                this.reject("mode", "must be `disable` or `verify` for HTTP")
            }
            ValidatedTls::Ca(secret) => Some(HttpTls::Ca(secret)),
            ValidatedTls::Pin(digest) => Some(HttpTls::Pin(digest)),
        });

        let host = match (spec.host, spec.preserve_host) {
            (None, false) => Some(HostHeader::Target),
            (None, true) => Some(HostHeader::Preserve),
            (Some(name), false) => self
                .check("host", parse_host_name(&name))
                .map(HostHeader::Named),
            (Some(_), true) => self.reject("host", "cannot be combined with `preserve_host`"),
        };

        let client_certificate = spec
            .client_certificate
            .and_then(|spec| self.validate_secret_ref("client_certificate", Some(spec)));
        let credentials = spec.auth.and_then(|auth| self.validate_auth(auth));

        self.reject_if(
            spec.allowed_origins.len() > MAX_ALLOWED_ORIGINS,
            "allowed_origins",
            format_args!("must have at most {MAX_ALLOWED_ORIGINS} entries"),
        );
        let origins = spec.allowed_origins.iter().take(MAX_ALLOWED_ORIGINS);
        let allowed_origins = origins
            .filter_map(|origin| self.check("allowed_origins", origin.parse()))
            .collect();

        HttpConfig {
            tls,
            host: host.unwrap_or_default(),
            client_certificate,
            credentials,
            allowed_origins,
        }
    }

    fn validate_auth(&mut self, spec: AuthSpec) -> Option<HttpCredentials> {
        match (spec.basic, spec.ntlm, spec.bearer, spec.header, spec.oauth) {
            (Some(basic), None, None, None, None) => {
                let (user, password) =
                    self.in_field("auth.basic", |this| this.validate_account(basic))?;
                // The server would read the rest of the name as the password (RFC 7617, section 2).
                self.reject_if(
                    user.as_str().contains(':'),
                    "auth.basic.user",
                    "must not contain a colon",
                );
                Some(HttpCredentials::Basic { user, password })
            }
            (None, Some(ntlm), None, None, None) => {
                let (user, password) =
                    self.in_field("auth.ntlm", |this| this.validate_account(ntlm))?;
                Some(HttpCredentials::Ntlm { user, password })
            }
            (None, None, Some(bearer), None, None) => self
                .validate_secret_ref("auth.bearer.token", bearer.token)
                .map(HttpCredentials::Bearer),
            (None, None, None, Some(header), None) => self.in_field("auth.header", |this| {
                let name = this
                    .require("name", header.name)
                    .and_then(|name| this.check("name", parse_header_name(&name)));
                let value = this.validate_secret_ref("value", header.value);
                Some(HttpCredentials::Header {
                    name: name?,
                    value: value?,
                })
            }),
            (None, None, None, None, Some(oauth)) => {
                self.in_field("auth.oauth", |this| this.validate_oauth(oauth))
            }
            _ => self.reject(
                "auth",
                "expected exactly one of: basic, bearer, ntlm, header, oauth",
            ),
        }
    }

    /// Returns the user and the name of the secret that holds its password.
    fn validate_account(&mut self, spec: PasswordSpec) -> Option<(AccountName, Name)> {
        let user = self.parse_required::<AccountName>("user", spec.user);
        let password = self.validate_secret_ref("password", spec.password);
        Some((user?, password?))
    }

    fn validate_oauth(&mut self, spec: OAuthSpec) -> Option<HttpCredentials> {
        let url = self.parse_required("token_url", spec.token_url);
        let client = self.parse_required("client_id", spec.client_id);
        let secret = self.validate_secret_ref("client_secret", spec.client_secret);

        let scopes: Vec<_> = spec
            .scopes
            .iter()
            .flat_map(|scope| scope.split_whitespace())
            .collect();
        let scope = if scopes.is_empty() {
            None
        } else {
            self.check("scopes", scopes.join(" ").parse())
        };

        Some(HttpCredentials::OAuth(Box::new(OAuthConfig {
            token_url: url?,
            client_id: client?,
            client_secret: secret?,
            scope,
        })))
    }
}
