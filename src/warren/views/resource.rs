//! Output of `warren resources`.

use serde::Serialize;
use warren_api::{convert::ResourceMessage, v1};
use warren_core::config::{
    Policy, ResourceType, WhenDown,
    spec::{AgentsSpec, AuthSpec, HealthCheckSpec, ResourceSpec, SecretSpec, TlsSpec},
};

use super::{ConditionView, condition::render_conditions, metadata::MetadataView};
use crate::output::{TableRow, TextPage, View};

/// A resource with its settings and health. Scripts depend on the first four fields.
#[derive(Debug, Serialize)]
pub(crate) struct ResourceDetails {
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) listen: String,
    pub(crate) revision: u64,
    /// The resource's settings, with the same keys as in the group's config.
    #[serde(flatten)]
    spec: Box<ResourceSpec>,
    auth: GatewayAuth,
    #[serde(flatten)]
    metadata: MetadataView,
    #[serde(skip_serializing_if = "String::is_empty")]
    host: String,
    healthy_agents: u32,
    total_agents: u32,
    pending_agents: u32,
    problems: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failing_targets: Vec<FailingTargetView>,
    conditions: Vec<ConditionView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    /// The sessions that an update has left on an earlier target.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) outdated_sessions: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum GatewayAuth {
    None,
    SourceNetwork,
    Token,
    Unknown,
}

/// A target that one agent does not use.
#[derive(Debug, Serialize)]
struct FailingTargetView {
    target: String,
    agent_id: String,
    agent_name: String,
    code: String,
    message: String,
}

impl From<v1::FailingTarget> for FailingTargetView {
    fn from(failing: v1::FailingTarget) -> Self {
        let v1::FailingTarget {
            target,
            agent_id,
            agent_name,
            code,
            message,
        } = failing;
        Self {
            target,
            agent_id,
            agent_name,
            code,
            message,
        }
    }
}

const fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl From<v1::ResourceView> for ResourceDetails {
    fn from(view: v1::ResourceView) -> Self {
        Self {
            // A newer gateway may send a type that this client does not know. The rest is still
            // worth showing.
            spec: Box::new(view.to_spec().unwrap_or_default()),
            auth: match view.auth() {
                v1::Auth::None => GatewayAuth::None,
                v1::Auth::Token => GatewayAuth::Token,
                v1::Auth::SourceNetwork => GatewayAuth::SourceNetwork,
                v1::Auth::Unspecified | v1::Auth::DedicatedPort => GatewayAuth::Unknown,
            },
            conditions: ConditionView::list(&view.conditions, &view.group, &view.name),
            name: view.name,
            metadata: MetadataView::new(view.display_name, view.external_id, view.labels),
            group: view.group,
            listen: view.listen,
            revision: view.revision,
            host: view.host,
            healthy_agents: view.healthy_agents,
            total_agents: view.total_agents,
            pending_agents: view.pending_agents,
            problems: view.problems,
            failing_targets: view.failing_targets.into_iter().map(Into::into).collect(),
            warnings: view.warnings,
            outdated_sessions: view.outdated_sessions,
        }
    }
}

impl ResourceDetails {
    /// Returns a warning if any client that can reach the resource's port can use it.
    pub(crate) fn no_auth_warning(&self) -> Option<String> {
        let Self { name, listen, .. } = self;
        (self.auth == GatewayAuth::None && self.spec.allowed_networks.is_empty() && !listen.is_empty()).then(|| {
            format!(
                "warning: resource `{name}` has no authentication at the gateway: anyone who can reach {listen} can connect to it\n\
                 hint: restrict it with `warren resources update {name} --callers token` or `--callers CIDR`"
            )
        })
    }

    fn describe_auth(&self) -> String {
        let auth = match self.auth {
            GatewayAuth::None | GatewayAuth::SourceNetwork => "none",
            GatewayAuth::Token => "token required",
            GatewayAuth::Unknown => "unknown",
        };
        match &self.spec.allowed_networks[..] {
            [] => auth.to_owned(),
            networks => format!("{auth} (from {})", networks.join(", ")),
        }
    }

    /// Returns the name of the folder or command set that the resource serves.
    fn folder_or_command_set_name(&self) -> Option<String> {
        self.spec
            .folder
            .as_ref()
            .or(self.spec.commands.as_ref())?
            .name
            .clone()
    }

    /// Returns the policy by which sessions are routed, which a session limit overrides.
    fn effective_policy(&self) -> Option<Policy> {
        self.spec
            .max_sessions
            .map(|_| Policy::ActiveStandby)
            .or(self.spec.policy)
    }

    fn render_settings(&self, page: &mut TextPage) {
        let spec = &*self.spec;
        page.field("target", or_empty(&spec.target));
        page.field("fallback targets", spec.fallback_targets.join(", "));
        let label = if spec.folder.is_some() {
            "folder"
        } else {
            "command set"
        };
        page.field(label, or_empty(&self.folder_or_command_set_name()));
        for login in spec.logins.values() {
            page.field("user", or_empty(&login.user));
            page.field("password", describe_secret(&login.password));
            page.field("database", or_empty(&login.database));
            page.field(
                "target TLS",
                login
                    .tls
                    .as_ref()
                    .map_or_else(|| "prefer".to_owned(), describe_tls),
            );
            page.field("implicit TLS", or_empty(&login.implicit_tls));
        }
        if let Some(http) = &spec.http {
            page.field("target TLS", or_empty(&http.tls.as_ref().map(describe_tls)));
            let host = if http.preserve_host {
                "preserved".to_owned()
            } else {
                or_empty(&http.host)
            };
            page.field("host header", host);
            page.field(
                "client certificate",
                describe_secret(&http.client_certificate),
            );
            page.field(
                "target auth",
                or_empty(&http.auth.as_ref().and_then(describe_target_auth)),
            );
        }
    }
}

fn or_empty(value: &Option<impl ToString>) -> String {
    value.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn describe_agents(spec: &AgentsSpec) -> String {
    let parts = [
        (!spec.names.is_empty()).then(|| spec.names.join(", ")),
        (!spec.labels.is_empty()).then(|| format!("labeled {}", spec.labels.join(", "))),
        spec.quick_start
            .as_ref()
            .map(|target| format!("quick start with {target}")),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

fn describe_health_check(spec: &HealthCheckSpec) -> String {
    let parts = [
        spec.disabled.then(|| "off".to_owned()),
        spec.interval
            .map(|interval| format!("every {}", String::from(interval))),
        spec.path.as_ref().map(|path| format!("GET {path}")),
        spec.status
            .as_ref()
            .map(|status| format!("expect status {status}")),
        spec.send.as_ref().map(|send| format!("send `{send}`")),
        spec.expect
            .as_ref()
            .map(|expect| format!("expect `{expect}`")),
        spec.writable.then(|| "must be writable".to_owned()),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        "default".to_owned()
    } else {
        parts.join(", ")
    }
}

fn describe_secret(spec: &Option<SecretSpec>) -> String {
    or_empty(
        &spec
            .as_ref()
            .map(|spec| format!("from secret {}", spec.secret)),
    )
}

fn describe_tls(spec: &TlsSpec) -> String {
    match (&spec.ca, &spec.pin) {
        (Some(_), _) => format!("verify (CA {})", describe_secret(&spec.ca)),
        (None, Some(pin)) => format!("verify (pinned to {pin})"),
        (None, None) => or_empty(&spec.mode),
    }
}

fn describe_target_auth(auth: &AuthSpec) -> Option<String> {
    let AuthSpec {
        basic,
        ntlm,
        bearer,
        header,
        oauth,
    } = auth;
    if let Some(account) = basic.as_ref().or(ntlm.as_ref()) {
        let scheme = if basic.is_some() { "Basic" } else { "NTLM" };
        let user = or_empty(&account.user);
        let password = describe_secret(&account.password);
        Some(format!("{scheme}, user {user}, password {password}"))
    } else if let Some(bearer) = bearer {
        Some(format!("bearer token {}", describe_secret(&bearer.token)))
    } else if let Some(header) = header {
        Some(format!(
            "header {} {}",
            or_empty(&header.name),
            describe_secret(&header.value)
        ))
    } else {
        let oauth = oauth.as_ref()?;
        let client = or_empty(&oauth.client_id);
        let url = or_empty(&oauth.token_url);
        Some(format!(
            "OAuth client {client} at {url}, credentials {}",
            describe_secret(&oauth.client_secret)
        ))
    }
}

impl TableRow for ResourceDetails {
    const COLUMNS: &'static [&'static str] = &[
        "RESOURCE",
        "GROUP",
        "TYPE",
        "LISTEN",
        "AUTH",
        "HEALTHY",
        "TARGET",
        "POLICY",
        "REVISION",
        "DESCRIPTION",
        "DISPLAY NAME",
        "EXTERNAL ID",
        "LABELS",
    ];

    fn cells(&self) -> Vec<String> {
        self.metadata.append_cells(vec![
            self.name.clone(),
            self.group.clone(),
            or_empty(&self.spec.r#type),
            self.listen.clone(),
            self.describe_auth(),
            format!("{}/{}", self.healthy_agents, self.total_agents),
            or_empty(
                &self
                    .spec
                    .target
                    .clone()
                    .or_else(|| self.folder_or_command_set_name()),
            ),
            or_empty(&self.effective_policy()),
            self.revision.to_string(),
            or_empty(&self.spec.description),
        ])
    }

    fn render_notes(&self, page: &mut TextPage) {
        render_conditions(
            page,
            &format!("resource {}/{}", self.group, self.name),
            &self.conditions,
        );
    }
}

impl View for ResourceDetails {
    fn render(&self, page: &mut TextPage) {
        let spec = &*self.spec;
        let is_tcp = spec.r#type == Some(ResourceType::Tcp);
        page.field("resource", &self.name);
        self.metadata.render(page);
        page.field("group", &self.group);
        page.field("type", or_empty(&spec.r#type));
        page.field("description", or_empty(&spec.description));
        if is_tcp && self.auth == GatewayAuth::Token {
            page.field(
                "listen",
                format!(
                    "{} (closed; use `warren connect` with a token)",
                    self.listen
                ),
            );
        } else {
            page.field("listen", &self.listen);
        }
        page.field("public address", &self.host);
        page.field("auth", self.describe_auth());
        self.render_settings(page);
        page.field(
            "agents",
            or_empty(&spec.agents.as_ref().map(describe_agents)),
        );
        page.field("policy", or_empty(&self.effective_policy()));
        page.field("max sessions", or_empty(&spec.max_sessions));
        page.field("max session age", or_empty(&spec.max_session_age));
        page.field("bandwidth", or_empty(&spec.bandwidth));
        page.field("resume timeout", or_empty(&spec.resume_timeout));
        let healthy = format!("{} of {}", self.healthy_agents, self.total_agents);
        match self.pending_agents {
            0 => page.field("healthy agents", healthy),
            pending => page.field("healthy agents", format!("{healthy} ({pending} pending)")),
        }
        self.problems
            .iter()
            .for_each(|problem| page.field("unreachable from", problem));
        for FailingTargetView {
            target,
            agent_name,
            message,
            ..
        } in &self.failing_targets
        {
            page.field(
                "target not in use",
                format!("{target} from {agent_name}: {message}"),
            );
        }
        page.field(
            "health check",
            describe_health_check(&spec.health_check.clone().unwrap_or_default()),
        );
        // The other types answer with an error in their own protocol.
        if is_tcp {
            page.field(
                "when down",
                format!("{} connections", spec.when_down.unwrap_or(WhenDown::Refuse)),
            );
        }
        if spec.proxy_protocol == Some(true) {
            page.field("PROXY protocol", "v2");
        }
        page.field("revision", self.revision);
        self.render_notes(page);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn view(auth: v1::Auth, spec: serde_json::Value) -> ResourceDetails {
        let view = v1::ResourceView {
            name: "db".into(),
            group: "demo".into(),
            listen: "127.0.0.1:5432".into(),
            revision: 3,
            auth: auth.into(),
            ..Default::default()
        };
        view.with_spec(serde_json::from_value(spec).unwrap()).into()
    }

    #[test]
    fn resource_json_has_stable_fields() {
        let resource = view(
            v1::Auth::Token,
            json!({ "type": "folder", "folder": { "name": "invoices" } }),
        );
        let value = serde_json::to_value(resource).unwrap();
        assert_eq!(value["name"], "db");
        assert_eq!(value["group"], "demo");
        assert_eq!(value["listen"], "127.0.0.1:5432");
        assert_eq!(value["revision"], 3);
        assert_eq!(
            (&value["type"], &value["auth"]),
            (&json!("folder"), &json!("token"))
        );
        assert_eq!(
            (&value["folder"]["name"], &value["target"]),
            (&json!("invoices"), &json!(null))
        );
    }

    #[test]
    fn only_an_unrestricted_port_without_authentication_gets_a_warning() {
        let open = view(v1::Auth::None, json!({ "type": "tcp" }));
        assert!(
            open.no_auth_warning()
                .unwrap()
                .contains("anyone who can reach 127.0.0.1:5432")
        );
        assert_eq!(open.describe_auth(), "none");
        let restricted = view(
            v1::Auth::None,
            json!({ "allowed_networks": ["10.0.0.0/8"] }),
        );
        assert_eq!(
            (restricted.no_auth_warning(), restricted.describe_auth()),
            (None, "none (from 10.0.0.0/8)".to_owned())
        );
        let guarded = view(v1::Auth::Token, json!({ "type": "postgres" }));
        assert_eq!(
            (guarded.no_auth_warning(), guarded.describe_auth()),
            (None, "token required".to_owned())
        );
    }
}
