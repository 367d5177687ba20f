//! A resource's settings: as they are written ([`ResourceSpec`]), and validated ([`Resource`]).
//!
//! YAML, the API, flags and the stored config all become a [`ResourceSpec`] first, so they share one
//! set of field names and rules. See "Adding a resource setting" in `CONTRIBUTING.md`.

use std::{collections::BTreeMap, fmt, net::IpAddr, num::NonZeroU32, time::Duration};

use serde::{Deserialize, Serialize, Serializer};

use super::{
    AgentSelector, ApplicationCheck, HealthCheckMode, LoginProtocol, LoginTarget, Policy, Protocol,
    ResourceKind, ResourceType, SourceAcl, WhenDown, keywords,
    spec::{
        AgentsSpec, CallerAccess, HealthCheckSpec, HttpSpec, Interval, LoginSpec, NameSpec,
        SpecError, SpecValidator, is_default, spec,
    },
};
use crate::{
    bandwidth::BandwidthLimit,
    config::feature_level::FeatureLevel,
    net::destination::Target,
    settings::config_reader::{format_duration, parse_duration},
    settings::config_schema::OrShortForm,
};

/// The longest resume timeout that a resource may set.
pub const MAX_RESUME_TIMEOUT: Duration = Duration::from_secs(3_600);
const MAX_SESSION_AGE: Duration = Duration::from_secs(30 * 86_400);

spec! {
    /// The fields of a resource before validation, named as in `proto/resource.proto`. At most one
    /// settings block may be set.
    ResourceSpec {
        #[schemars(extend("enum" = Vec::from_iter(ResourceType::all())))]
        r#type: Option<ResourceType>,
        /// `HOST:PORT` that agents connect to.
        target: Option<String>,
        fallback_targets: Vec<String>,
        /// The settings block of each login protocol. Because this field is flattened, it also
        /// rejects unknown keys.
        #[serde(flatten)]
        logins: BTreeMap<LoginProtocol, LoginSpec>,
        http: Option<HttpSpec>,
        #[schemars(with = "OrShortForm<NameSpec, String>")]
        folder: Option<NameSpec>,
        #[schemars(with = "OrShortForm<NameSpec, String>")]
        commands: Option<NameSpec>,
        /// The agents that serve the resource.
        #[schemars(with = "OrShortForm<AgentsSpec, Vec<String>>")]
        agents: Option<AgentsSpec>,
        policy: Option<Policy>,
        /// A duration such as `0s`, or `default`.
        resume_timeout: Option<String>,
        /// 0 means no limit.
        max_sessions: Option<u32>,
        /// A duration such as `30m`, or `none`.
        max_session_age: Option<String>,
        /// A limit such as `90Mbit`, or `none`.
        bandwidth: Option<String>,
        compression: Option<Compression>,
        health_check: Option<HealthCheckSpec>,
        when_down: Option<WhenDown>,
        proxy_protocol: Option<bool>,
        /// Who may connect to the resource's port.
        callers: Option<CallerAccess>,
        allowed_networks: Vec<String>,
        description: Option<String>,
    }
}

keywords! {
    /// How the data of a resource's sessions is compressed between the gateway and the agent.
    #[derive(Default)]
    Compression {
        #[default]
        Off = "off",
        Zstd = "zstd",
    }
}

impl Compression {
    pub fn is_on(self) -> bool {
        self != Self::Off
    }
}

/// A named service behind the firewall. [`ResourceSpec`] is its serialized form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "ResourceSpec")]
pub struct Resource {
    pub kind: ResourceKind,
    pub policy: Policy,
    pub description: String,
    pub probe: HealthCheckMode,
    /// What health checks require of a target. With `None`, it only has to accept a connection or a
    /// login.
    pub application_check: Option<ApplicationCheck>,
    pub when_down: WhenDown,
    /// Whether agents send the caller's address in a PROXY protocol v2 header, which the target
    /// must expect.
    pub proxy_protocol: bool,
    /// Who may connect to the resource.
    pub callers: SourceAcl,
    /// The agents that serve the resource.
    pub agents: AgentSelector,
    /// The targets that agents use while the one in `kind` fails, in order of preference.
    pub fallback_targets: Vec<Target>,
    /// How long a session waits for a new tunnel after its own broke, in whole seconds. `None` uses
    /// the gateway's and the agent's own settings.
    pub resume_timeout: Option<Duration>,
    /// Maximum number of concurrent sessions in the whole group.
    pub max_sessions: Option<NonZeroU32>,
    /// The age from which a database session is closed at its next pause, in whole seconds.
    pub max_session_age: Option<Duration>,
    /// The limit on the resource's sessions in the whole group.
    pub bandwidth: BandwidthLimit,
    pub compression: Compression,
}

/// The levels that added resource settings.
impl FeatureLevel {
    /// `health_check`, `when_down` and `proxy_protocol`.
    pub(crate) const OPTIONS: Self = Self(3);
    pub(crate) const CALLERS: Self = Self(4);
    /// The types `http`, `folder` and `commands`.
    pub(crate) const HTTP: Self = Self(6);
    pub(crate) const OAUTH: Self = Self(7);
    pub(crate) const NTLM: Self = Self(9);
    pub(crate) const CLIENT_CERTIFICATE: Self = Self(10);
    pub(crate) const SESSION_AGE: Self = Self(14);
    pub(crate) const COMPRESSION: Self = Self(15);
    pub(crate) const ALLOWED_ORIGINS: Self = Self(16);
    pub(crate) const NEWEST_RESOURCE_SETTING: Self = Self::ALLOWED_ORIGINS;
}

impl Resource {
    /// A TCP resource with the default settings.
    pub fn new(target: Target) -> Self {
        Self {
            kind: ResourceKind::Tcp(target),
            policy: Policy::default(),
            description: String::new(),
            probe: HealthCheckMode::default(),
            application_check: None,
            when_down: WhenDown::default(),
            proxy_protocol: false,
            callers: SourceAcl::default(),
            agents: AgentSelector::default(),
            fallback_targets: Vec::new(),
            resume_timeout: None,
            max_sessions: None,
            max_session_age: None,
            bandwidth: BandwidthLimit::default(),
            compression: Compression::default(),
        }
    }

    pub fn resource_type(&self) -> ResourceType {
        self.kind.resource_type()
    }

    /// The address that agents prefer to connect to. `None` for folders and commands.
    pub fn target(&self) -> Option<&Target> {
        self.kind.target()
    }

    /// All addresses that agents may connect to, in order of preference.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.target().into_iter().chain(&self.fallback_targets)
    }

    /// Describes each place that a session can lead to, such as `db.corp:5432` or
    /// `folder invoices`. For a login, that includes the account, as in `app@db.corp:5432`.
    pub fn target_names(&self) -> Vec<String> {
        let account = self
            .login_target()
            .map(|server| format!("{}@", server.login.user.as_str()))
            .unwrap_or_default();
        let fallbacks = self.fallback_targets.iter().map(ToString::to_string);
        std::iter::once(self.kind.to_string())
            .chain(fallbacks)
            .map(|target| format!("{account}{target}"))
            .collect()
    }

    /// The same resource with `target` as its only target.
    #[must_use]
    pub fn with_only_target(&self, target: &Target) -> Self {
        let kind = self
            .kind
            .with_target(target.clone())
            .unwrap_or_else(|| self.kind.clone());
        Self {
            kind,
            fallback_targets: Vec::new(),
            ..self.clone()
        }
    }

    /// The policy by which sessions are routed. A resource with a session limit uses one agent at a
    /// time, because only that agent can count the sessions of all gateways.
    pub const fn effective_policy(&self) -> Policy {
        if self.max_sessions.is_some() {
            Policy::ActiveStandby
        } else {
            self.policy
        }
    }

    /// The target and the site's account, if the resource uses a login protocol.
    pub fn login_target(&self) -> Option<&LoginTarget> {
        if let ResourceKind::Login(target) = &self.kind {
            Some(target)
        } else {
            None
        }
    }

    /// The protocol between callers and the gateway, or `None` if bytes are forwarded without
    /// inspection.
    pub fn protocol(&self) -> Option<Protocol> {
        self.resource_type().protocol()
    }

    /// Whether every caller needs a token. This is always true if the resource uses the site's
    /// credentials, files or commands.
    pub fn requires_token(&self) -> bool {
        self.uses_site_privileges() || self.callers.requires_token()
    }

    /// Returns whether the resource uses the site's credentials, files or commands.
    pub fn uses_site_privileges(&self) -> bool {
        match &self.kind {
            ResourceKind::Tcp(_) => false,
            ResourceKind::Http(_, http) => http.secret_names().next().is_some(),
            ResourceKind::Login(_) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => true,
        }
    }

    /// Whether a port on `listen` would expose the resource to the network without protection,
    /// although nobody has chosen that. Such a port stays closed.
    pub fn needs_access_choice(&self, listen: IpAddr) -> bool {
        self.callers.is_auto() && !self.requires_token() && !listen.to_canonical().is_loopback()
    }

    /// Whether the resource's port refuses all connections, whatever its address.
    pub fn is_port_closed(&self) -> bool {
        self.callers.requires_token() && self.protocol().is_none()
    }

    /// The feature level that every member of a group needs in order to read this resource.
    pub(crate) fn required_level(&self) -> FeatureLevel {
        let has_options =
            !self.probe.is_default() || !self.when_down.is_refuse() || self.proxy_protocol;

        // The first arm that matches wins, so a new level goes at the top.
        match &self.kind {
            ResourceKind::Http(_, http) if !http.allowed_origins.is_empty() => {
                FeatureLevel::ALLOWED_ORIGINS
            }
            _ if self.compression.is_on() => FeatureLevel::COMPRESSION,
            _ if self.max_session_age.is_some() => FeatureLevel::SESSION_AGE,
            _ if self.application_check.is_some() => FeatureLevel::APPLICATION_CHECKS,
            ResourceKind::Http(_, http) if http.client_certificate.is_some() => {
                FeatureLevel::CLIENT_CERTIFICATE
            }
            ResourceKind::Http(_, http) if http.has_ntlm() => FeatureLevel::NTLM,
            ResourceKind::Http(_, http) if http.has_oauth() => FeatureLevel::OAUTH,
            ResourceKind::Http(..) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => {
                FeatureLevel::HTTP
            }
            ResourceKind::Login(server) => FeatureLevel(server.protocol.info().feature_level),
            ResourceKind::Tcp(_) if !self.callers.is_auto() => FeatureLevel::CALLERS,
            ResourceKind::Tcp(_) if has_options => FeatureLevel::OPTIONS,
            ResourceKind::Tcp(_) if self.policy == Policy::Sticky => FeatureLevel::TIERS,
            ResourceKind::Tcp(_) => FeatureLevel::OLDEST,
        }
    }
}

impl ResourceSpec {
    /// Returns the resource types, such as `http`, for which this spec has a settings block.
    pub(super) fn present_settings_blocks(&self) -> impl Iterator<Item = ResourceType> {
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

        let mut old = Self::from(current);
        old.r#type = Some(new_type);
        if block.is_some() || new_type != old_type {
            old.logins.clear();
            old.http = None;
            old.folder = None;
            old.commands = None;
        }
        if new_type != old_type {
            old.max_session_age = None;
        }

        if self.target.is_some() || !new_type.has_target() {
            old.target = None;
            old.fallback_targets.clear();
        }
        if self.callers.is_some() || !self.allowed_networks.is_empty() {
            old.callers = None;
            old.allowed_networks.clear();
        }
        if current.policy == old_type.default_policy() {
            old.policy = None;
        }

        self.or(old)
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

impl TryFrom<ResourceSpec> for Resource {
    type Error = SpecError;

    fn try_from(spec: ResourceSpec) -> Result<Self, SpecError> {
        SpecValidator::run(|validator| validate(validator, spec))
    }
}

/// Validates every field before it gives up, so that all errors are reported at once.
fn validate(validator: &mut SpecValidator, mut spec: ResourceSpec) -> Option<Resource> {
    let kind = validator.validate_kind(&mut spec);
    let resource_type = kind.as_ref().map(ResourceKind::resource_type);

    let proxy_protocol = spec.proxy_protocol.unwrap_or_default();
    if let Some(kind) = resource_type {
        validator.reject_if(
            proxy_protocol && kind.protocol() == Some(Protocol::Http),
            "proxy_protocol",
            format_args!(
                "not supported for type {kind}, which sends the client address in X-Forwarded-For instead"
            ),
        );
    }

    let health_check = spec.health_check.unwrap_or_default();
    let probe = validator.in_field("health_check", |this| {
        this.validate_health_check(&health_check)
    });
    let application_check = validator.in_field("health_check", |this| {
        this.validate_application_check(resource_type?, health_check)
    });

    let callers = validator.validate_callers(spec.callers, &spec.allowed_networks);
    let fallback_targets =
        validator.validate_fallback_targets(kind.as_ref(), &spec.fallback_targets);
    let agents = validator.in_field("agents", |this| {
        this.validate_agents(spec.agents.unwrap_or_default())
    });

    let resume_timeout = match spec.resume_timeout.as_deref() {
        None | Some("default") => None,
        Some(text) => validator.check("resume_timeout", parse_resume_timeout(text)),
    };
    let bandwidth = spec
        .bandwidth
        .and_then(|text| validator.check("bandwidth", text.parse()));

    let resource_type = resource_type?;
    let max_session_age = match spec.max_session_age.as_deref() {
        None | Some("none") => None,
        Some(text) => validator.check("max_session_age", parse_session_age(resource_type, text)),
    };

    Some(Resource {
        kind: kind?,
        policy: spec.policy.unwrap_or(resource_type.default_policy()),
        description: spec.description.unwrap_or_default(),
        probe: probe?,
        application_check,
        when_down: spec.when_down.unwrap_or_default(),
        proxy_protocol,
        callers: callers?,
        agents,
        fallback_targets,
        resume_timeout,
        max_sessions: spec.max_sessions.and_then(NonZeroU32::new),
        max_session_age,
        bandwidth: bandwidth.unwrap_or_default(),
        compression: spec.compression.unwrap_or_default(),
    })
}

fn parse_resume_timeout(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text)
        .filter(|time| *time <= MAX_RESUME_TIMEOUT && time.subsec_nanos() == 0)
        .ok_or("must be `default`, or whole seconds from 0s to 1h")
}

fn parse_session_age(kind: ResourceType, text: &str) -> Result<Duration, String> {
    if !kind.protocol().is_some_and(Protocol::tracks_transactions) {
        return Err(format!(
            "not supported for type {kind}, whose sessions cannot be closed between transactions"
        ));
    }
    parse_duration(text)
        .filter(|age| !age.is_zero() && *age <= MAX_SESSION_AGE && age.subsec_nanos() == 0)
        .ok_or_else(|| "must be `none`, or whole seconds from 1s to 30d".to_owned())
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
            max_session_age: resource.max_session_age.map(format_duration),
            bandwidth: resource.bandwidth.to_optional_string(),
            compression: Some(resource.compression).filter(|setting| setting.is_on()),
            health_check: Some(HealthCheckSpec::from(resource)).filter(|check| !is_default(check)),
            when_down: (!resource.when_down.is_refuse()).then_some(resource.when_down),
            proxy_protocol: resource.proxy_protocol.then_some(true),
            description: Some(resource.description.clone()).filter(|text| !text.is_empty()),
            // These are set below. Naming them makes the compiler notice a forgotten field.
            logins: BTreeMap::new(),
            http: None,
            folder: None,
            commands: None,
            callers: None,
            allowed_networks: Vec::new(),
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

impl Serialize for Resource {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ResourceSpec::from(self).serialize(serializer)
    }
}

impl fmt::Display for Resource {
    /// One line in the style of a YAML flow mapping: `{type: tcp, target: db:5432, policy: p2c}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Unlike `Value`, JSON text keeps the order of the fields.
        let json = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        write_flow_mapping(f, &json)
    }
}

/// Writes compact `json` in the style of a YAML flow mapping, with spaces after separators and
/// without quotes around plain strings.
fn write_flow_mapping(f: &mut fmt::Formatter<'_>, json: &str) -> fmt::Result {
    let mut rest = json;
    while let Some(start) = rest.find('"') {
        let (structure, from_string) = rest.split_at(start);
        f.write_str(&structure.replace(':', ": ").replace(',', ", "))?;

        // The parser finds the end of the string, which may contain escaped quotes.
        let mut strings = serde_json::Deserializer::from_str(from_string).into_iter::<String>();
        let text = strings.next().and_then(Result::ok).ok_or(fmt::Error)?;
        let (quoted, after) = from_string.split_at(strings.byte_offset());

        f.write_str(if is_plain_scalar(&text) {
            &text
        } else {
            quoted
        })?;
        rest = after;
    }

    f.write_str(&rest.replace(':', ": "))
}

fn is_plain_scalar(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte))
}
