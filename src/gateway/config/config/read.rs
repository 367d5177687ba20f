//! Parses and validates the gateway configuration, collecting all errors instead of stopping at the first.

use std::{fmt::Display, fs, ops::RangeInclusive, path::PathBuf, str::FromStr, time::Duration};

use serde_json::Value;
use warren_core::{
    fields::{ConfigError, Fields, Problems, format_duration, parse_duration, parse_yaml},
    trace::Otlp,
};
use warren_identity::{OperatorKey, tls::roots_from_pem};
use warren_net::keepalive::GONE_AFTER_BOUNDS;
use warren_store::StoreLocation;

use super::{
    Alias, CertificateFiles, GatewayConfig, OperatorKeySource, Overrides, PublicUrl, SessionLines, notify,
    oidc, values::ValueError,
};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

pub(super) fn read(
    origin: &str,
    text: &str,
    overrides: &Overrides,
    problems: &Problems,
) -> Result<GatewayConfig, ConfigError> {
    let mut root = Fields::root(parse_yaml(origin, text)?, problems);
    let mut config = GatewayConfig::default();

    let data_dir = root.text("data_dir").map(PathBuf::from);
    if let Some(folder) = overrides.data_dir.clone().or(data_dir) {
        config.data_dir = folder;
    }
    set(&mut config.listen, root.pick("listen", overrides.listen.as_deref()));
    config.public_url = root.pick("public_url", overrides.public_url.as_deref());
    let aliases = root.list("aliases").unwrap_or_default();
    config.aliases = given(&root, "aliases", &overrides.aliases).unwrap_or(aliases);
    config.domain = root.pick("domain", overrides.domain.as_deref());
    set(&mut config.trust_source_networks, root.flag("trust_source_networks"));
    config.caller_certificate = caller_certificate(&mut root, overrides);
    config.internal_url = root.pick("internal_url", overrides.internal_url.as_deref());
    own_names(&root, &config);
    config.metrics = root.pick("metrics", overrides.metrics.as_deref());
    config.ready_file = overrides.ready_file.clone().or(root.text("ready_file").map(PathBuf::from));
    config.store = store(&mut root, &config, overrides);
    config.operator_key = operator_key(&mut root, &config, overrides);
    let drain = root.duration("drain_timeout");
    let forced = overrides.drain_timeout.as_deref().and_then(|text| {
        root.mark_overridden("drain_timeout");
        let parsed = parse_duration(text);
        if parsed.is_none() {
            root.note("drain_timeout", format!("invalid duration `{text}`: expected a value such as 30s"));
        }
        parsed
    });
    set(&mut config.drain_timeout, forced.or(drain));
    config.threads = root.pick("threads", overrides.threads.as_deref());
    lasting(&mut root, "agent_wait_timeout", &mut config.agent_wait_timeout, Duration::ZERO..=MINUTE);
    lasting(&mut root, "certificate_lifetime", &mut config.certificate_lifetime, MINUTE..=90 * DAY);
    lasting(&mut root, "token_lifetime", &mut config.token_lifetime, MINUTE..=365 * DAY);
    let mut max_caller_lifetime = Duration::ZERO;
    lasting(&mut root, "max_caller_lifetime", &mut max_caller_lifetime, MINUTE..=3_650 * DAY);
    config.max_caller_lifetime = Some(max_caller_lifetime).filter(|lifetime| !lifetime.is_zero());
    lasting(&mut root, "audit_retention", &mut config.audit_retention, DAY..=3_650 * DAY);

    let mut ingress = root.section("ingress");
    set(&mut config.ingress.host, ingress.pick("host", overrides.ingress_host.as_deref()));
    set(&mut config.ingress.ports, ingress.pick("ports", overrides.ingress_ports.as_deref()));
    set(&mut config.ingress.allowed_addresses, ingress.list("allowed_addresses"));
    set(&mut config.ingress.allowed_ports, ingress.list("allowed_ports"));
    lasting(&mut ingress, "dead_peer_timeout", &mut config.ingress.dead_peer_timeout, GONE_AFTER_BOUNDS);
    ingress.finish();

    config.rustls_only = root.flag("rustls_only").unwrap_or(config.rustls_only);
    tunnel(root.section("tunnel"), &mut config);
    limits(root.section("limits"), &mut config);

    config.notify = notify::read(&mut root);
    config.access_log = session_lines(&mut root);
    let mut log = root.section("log");
    set(&mut config.log.filter, log.pick("filter", overrides.log_filter.as_deref()));
    set(&mut config.log.format, log.pick("format", overrides.log_format.as_deref()));
    log.finish();

    let check_roots = |pem: &str| roots_from_pem(pem).map(drop);
    config.otlp =
        Otlp::read(root.section("otlp"), &overrides.otlp, |path| fs::read_to_string(path), check_roots);
    config.oidc = root.optional("oidc", oidc::read);
    root.finish();
    Ok(config)
}

/// Rejects a `domain` in which a resource's hostname could equal one of the gateway's own.
fn own_names(root: &Fields<'_>, config: &GatewayConfig) {
    let Some(domain) = &config.domain else { return };
    let urls = config.public_url.iter().chain(&config.internal_url).map(PublicUrl::host);
    let aliases = config.aliases.iter().map(Alias::as_str).filter(|alias| !alias.starts_with("*."));
    for host in urls.chain(aliases).filter(|host| domain.is_reserved(host)) {
        root.note(
            "domain",
            format!("the gateway's hostname `{host}` could conflict with resource hostnames; choose a different domain"),
        );
    }
}

/// Parses a list given by flags or environment variables. Returns `None` if it has no valid items.
fn given<T: FromStr<Err: Display>>(root: &Fields<'_>, key: &str, texts: &[String]) -> Option<Vec<T>> {
    if !texts.is_empty() {
        root.mark_overridden(key);
    }
    let texts = texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    let read = texts.filter_map(|text| text.parse().map_err(|error| root.note(key, error)).ok());
    let read: Vec<T> = read.collect();
    (!read.is_empty()).then_some(read)
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn store(root: &mut Fields<'_>, config: &GatewayConfig, overrides: &Overrides) -> StoreLocation {
    let store = root
        .pick("store", overrides.store.as_deref())
        .unwrap_or_else(|| StoreLocation::Sqlite(config.data_dir.join("gateway.db")));
    let file = root.text("store_password_file").map(PathBuf::from);
    let (file, text) = (overrides.store_password_file.clone().or(file), overrides.store_password.clone());
    match (store, text, file) {
        (StoreLocation::Postgres(url), Some(text), _) => StoreLocation::Postgres(url.with_password(text)),
        (StoreLocation::Postgres(url), None, Some(file)) => {
            StoreLocation::Postgres(url.with_password_file(file))
        }
        (store @ StoreLocation::Sqlite(_), None, Some(_)) => {
            root.note("store_password_file", "applies only to a PostgreSQL store");
            store
        }
        (store, _, _) => store,
    }
}

fn caller_certificate(root: &mut Fields<'_>, overrides: &Overrides) -> Option<CertificateFiles> {
    let (certificate, key) =
        (root.text("caller_cert").map(PathBuf::from), root.text("caller_key").map(PathBuf::from));
    let (certificate, key) =
        (overrides.caller_cert.clone().or(certificate), overrides.caller_key.clone().or(key));
    if certificate.is_none() && key.is_some() {
        root.note("caller_key", "requires caller_cert");
    }
    let certificate = certificate?;
    Some(CertificateFiles { key: key.unwrap_or_else(|| certificate.clone()), certificate })
}

fn operator_key(root: &mut Fields<'_>, config: &GatewayConfig, overrides: &Overrides) -> OperatorKeySource {
    let file = root.text("operator_key_file").map(PathBuf::from);
    if let Some(text) = &overrides.operator_key {
        if let Err(error) = OperatorKey::from_text(text) {
            root.note("WARREN_OPERATOR_KEY", error);
        }
        return OperatorKeySource::Text(text.clone());
    }
    let file = overrides.operator_key_file.clone().or(file);
    OperatorKeySource::File(file.unwrap_or_else(|| config.data_dir.join("operator.key")))
}

fn session_lines(root: &mut Fields<'_>) -> SessionLines {
    let key = "access_log";
    let read = match root.take(key) {
        // YAML parses an unquoted `off` as `false`.
        None | Some(Value::Bool(false)) => Ok(SessionLines::Off),
        Some(Value::String(text)) => text.parse(),
        Some(_) => Err(ValueError::SessionLines),
    };
    read.unwrap_or_else(|error| {
        root.note(key, error);
        SessionLines::Off
    })
}

fn tunnel(mut section: Fields<'_>, config: &mut GatewayConfig) {
    let times = &mut config.tunnel;
    let bounds = Duration::from_millis(100)..=10 * MINUTE;
    lasting(&mut section, "ping_interval", &mut times.ping_interval, bounds.clone());
    lasting(&mut section, "suspect_timeout", &mut times.suspect_timeout, bounds.clone());
    lasting(&mut section, "dead_timeout", &mut times.dead_timeout, bounds.clone());
    lasting(&mut section, "echo_interval", &mut times.echo_interval, bounds);
    lasting(&mut section, "resume_timeout", &mut times.resume_timeout, Duration::ZERO..=10 * MINUTE);
    if times.ping_interval >= times.suspect_timeout || times.suspect_timeout >= times.dead_timeout {
        section.note(
            "dead_timeout",
            "ping_interval must be less than suspect_timeout, which must be less than dead_timeout",
        );
    }
    section.finish();
}

fn limits(mut section: Fields<'_>, config: &mut GatewayConfig) {
    let limits = &mut config.limits;
    let count = |section: &mut Fields<'_>, key, field: &mut usize| {
        set(field, section.number(key, 1..=1_000_000).and_then(|number| usize::try_from(number).ok()));
    };
    count(&mut section, "unauthenticated_connections", &mut limits.unauthenticated_connections);
    count(&mut section, "connections", &mut limits.connections);
    count(&mut section, "tunnels", &mut limits.tunnels);
    count(&mut section, "sessions", &mut limits.sessions);
    let ahead = section.number("preconnect", 0..=256);
    set(&mut limits.preconnect, ahead.and_then(|number| usize::try_from(number).ok()));
    let enrolments = section.number("enrollments_per_second", 1..=100_000);
    set(&mut limits.enrollments_per_second, enrolments.and_then(|number| u32::try_from(number).ok()));
    section.finish();
}

/// Sets `field` to the duration at `key`, if present. Reports an error if it is outside `bounds`.
fn lasting(
    fields: &mut Fields<'_>,
    key: &'static str,
    field: &mut Duration,
    bounds: RangeInclusive<Duration>,
) {
    match fields.duration(key) {
        Some(time) if bounds.contains(&time) => *field = time,
        Some(_) => fields.note(
            key,
            format!(
                "must be between {} and {}",
                format_duration(*bounds.start()),
                format_duration(*bounds.end())
            ),
        ),
        None => {}
    }
}
