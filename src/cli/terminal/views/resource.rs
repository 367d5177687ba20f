//! Output of `warren resources`.

use serde_json::Value;
use warren_api::{enum_names::ApiEnum, v1};
use warren_core::config::{
    ResourceSpec, ResourceType, WhenDown,
    spec::{AgentsSpec, AuthSpec, HealthCheckSpec, SecretSpec, TlsSpec},
};

use super::{
    condition::{AdviceSubject, render_conditions},
    format_labels, render_metadata,
};
use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::millis,
};

impl TableRow for v1::Resource {
    const COLUMNS: &'static [&'static str] = &[
        "RESOURCE",
        "GROUP",
        "TYPE",
        "LISTEN",
        "AUTH",
        "STATE",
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
        let target = match &self.settings {
            Some(v1::resource::Settings::Folder(folder)) => &folder.name,
            Some(v1::resource::Settings::Commands(commands)) => &commands.name,
            _ => self.target(),
        };
        let healthy = format!("{}/{}", self.healthy_agents, self.total_agents);
        cells![
            self.name,
            self.group,
            self.r#type().json_name(),
            self.listen(),
            describe_auth(self),
            self.state().label(),
            healthy,
            target,
            effective_policy(self),
            self.revision,
            self.description(),
            self.display_name(),
            self.external_id(),
            format_labels(&self.labels)
        ]
    }

    fn render_notes(&self, page: &mut TextPage) {
        let title = format!("resource {}/{}", self.group, self.name);
        let subject = AdviceSubject::Resource {
            group: &self.group,
            name: &self.name,
        };
        render_conditions(page, &title, &self.conditions, subject);
    }
}

impl View for v1::Resource {
    fn render(&self, page: &mut TextPage) {
        // A newer gateway may send a type that this client does not know. The rest is still worth
        // showing.
        let spec = self.to_spec().unwrap_or_default();
        let mut listen = self.listen().to_owned();
        if self.r#type() == v1::ResourceType::Tcp && self.auth() == v1::Auth::Token {
            listen += if listen.is_empty() {
                "none (use a lease, or `warren connect` with a token)"
            } else {
                " (closed; use `warren connect` with a token)"
            };
        }

        page.field("resource", &self.name);
        render_metadata(page, self.display_name(), self.external_id(), &self.labels);
        page.field("group", &self.group);
        page.field("type", or_empty(&spec.r#type));
        page.field("description", self.description());

        page.field("listen", listen);
        if self.host != self.listen() {
            page.field("public address", &self.host);
        }
        page.field("auth", describe_auth(self));

        render_target(page, &spec);
        page.field(
            "agents",
            or_empty(&spec.agents.as_ref().map(describe_agents)),
        );
        page.field("policy", effective_policy(self));
        render_other_settings(page, &spec);

        page.field("state", super::describe_state(self.state(), &self.message));
        render_health(page, self, &spec);
        page.field("revision", self.revision);
        self.render_notes(page);
    }
}

impl TableRow for v1::ProbeResult {
    const COLUMNS: &'static [&'static str] = &["AGENT", "RESULT", "DURATION", "DETAIL"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.agent_name,
            self.result,
            millis(self.duration),
            self.message
        ]
    }
}

fn render_target(page: &mut TextPage, spec: &ResourceSpec) {
    page.field("target", or_empty(&spec.target));
    page.field("fallback targets", spec.fallback_targets.join(", "));
    if let Some(folder) = &spec.folder {
        page.field("folder", or_empty(&folder.name));
    }
    if let Some(commands) = &spec.commands {
        page.field("command set", or_empty(&commands.name));
    }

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
        let host = if http.preserve_host {
            "preserved".to_owned()
        } else {
            or_empty(&http.host)
        };
        page.field("target TLS", or_empty(&http.tls.as_ref().map(describe_tls)));
        page.field("host header", host);
        page.field("allowed origins", http.allowed_origins.join(", "));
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

/// Shows the plain values that have no line of their own, such as `max_sessions`, by their keys.
fn render_other_settings(page: &mut TextPage, spec: &ResourceSpec) {
    const SHOWN_ELSEWHERE: [&str; 7] = [
        "type",
        "description",
        "callers",
        "target",
        "policy",
        "when_down",
        "proxy_protocol",
    ];

    let Ok(Value::Object(settings)) = serde_json::to_value(spec) else {
        return;
    };

    for (key, value) in settings {
        let text = match value {
            _ if SHOWN_ELSEWHERE.contains(&key.as_str()) => continue,
            Value::Array(_) | Value::Object(_) => continue,
            Value::String(text) => text,
            other => other.to_string(),
        };
        page.field(&key.replace('_', " "), text);
    }
}

fn render_health(page: &mut TextPage, resource: &v1::Resource, spec: &ResourceSpec) {
    let healthy = format!("{} of {}", resource.healthy_agents, resource.total_agents);
    match resource.pending_agents {
        0 => page.field("healthy agents", healthy),
        pending => page.field("healthy agents", format!("{healthy} ({pending} pending)")),
    }
    for problem in &resource.problems {
        page.field("unreachable from", problem);
    }
    for failing in &resource.failing_targets {
        page.field(
            "target not in use",
            format!(
                "{} from {}: {}",
                failing.target, failing.agent_name, failing.message
            ),
        );
    }

    page.field(
        "health check",
        describe_health_check(&spec.health_check.clone().unwrap_or_default()),
    );
    // The other types answer with an error in their own protocol.
    if spec.r#type == Some(ResourceType::Tcp) {
        page.field(
            "when down",
            format!("{} connections", spec.when_down.unwrap_or(WhenDown::Refuse)),
        );
    }
    if resource.proxy_protocol() {
        page.field("PROXY protocol", "v2");
    }
}

/// Returns a warning if any client that can reach the resource's port can use it.
pub fn no_auth_warning(resource: &v1::Resource) -> Option<String> {
    let name = &resource.name;
    let listen = resource.listen();
    let is_open = resource.auth() == v1::Auth::None
        && resource.allowed_networks.is_empty()
        && !listen.is_empty();
    is_open.then(|| {
        format!(
            "warning: resource `{name}` has no authentication at the gateway: anyone who can reach {listen} can connect to it\n\
             hint: restrict it with `warren resources update {name} --callers token` or `--callers CIDR`"
        )
    })
}

fn describe_auth(resource: &v1::Resource) -> String {
    let auth = match resource.auth() {
        v1::Auth::None | v1::Auth::SourceNetwork => "none",
        v1::Auth::Token => "token required",
        v1::Auth::Unspecified | v1::Auth::DedicatedPort => "unknown",
    };
    match &resource.allowed_networks[..] {
        [] => auth.to_owned(),
        networks => format!("{auth} (from {})", networks.join(", ")),
    }
}

/// Returns the policy by which sessions are routed, which a session limit overrides.
fn effective_policy(resource: &v1::Resource) -> String {
    match resource.max_sessions {
        Some(_) => v1::BalancingPolicy::ActiveStandby.json_name(),
        None => resource.policy().json_name(),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn view(auth: v1::Auth, spec: Value) -> v1::Resource {
        let spec = serde_json::from_value(spec).unwrap();
        v1::Resource {
            name: "db".into(),
            group: "demo".into(),
            listen: Some("127.0.0.1:5432".into()),
            revision: 3,
            auth: auth.into(),
            ..v1::Resource::from_spec(&spec).unwrap()
        }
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
    fn plain_settings_are_shown_once_by_their_keys() {
        let spec = json!({ "type": "mysql", "target": "db:1", "max_sessions": 3, "max_session_age": "5m" });
        let mut page = TextPage::plain();
        view(v1::Auth::Token, spec).render(&mut page);
        let text = page.finish();
        assert!(
            text.contains("\nmax session age  5m\nmax sessions     3\n"),
            "{text}"
        );
        assert_eq!(text.matches("db:1").count(), 1, "{text}");
    }

    #[test]
    fn only_an_unrestricted_port_without_authentication_gets_a_warning() {
        let open = view(v1::Auth::None, json!({ "type": "tcp" }));
        assert!(
            no_auth_warning(&open)
                .unwrap()
                .contains("anyone who can reach 127.0.0.1:5432")
        );
        assert_eq!(describe_auth(&open), "none");
        let restricted = view(
            v1::Auth::None,
            json!({ "allowed_networks": ["10.0.0.0/8"] }),
        );
        assert_eq!(
            (no_auth_warning(&restricted), describe_auth(&restricted)),
            (None, "none (from 10.0.0.0/8)".to_owned())
        );
        let guarded = view(v1::Auth::Token, json!({ "type": "postgres" }));
        assert_eq!(
            (no_auth_warning(&guarded), describe_auth(&guarded)),
            (None, "token required".to_owned())
        );
    }
}
