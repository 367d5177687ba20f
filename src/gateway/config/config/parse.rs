//! Parses and validates the gateway configuration, collecting all errors instead of stopping at the first.

use std::{fmt::Display, ops::RangeInclusive, path::PathBuf, str::FromStr, time::Duration};

use serde_json::Value;
use warren_core::{
    config_reader::{
        ConfigError, ProblemCollector, SectionReader, format_duration, parse_duration, parse_yaml,
    },
    quota::{MAX_LIMIT, Quota, Quotas},
    timing::Timing,
    trace::OtlpConfig,
};
use warren_identity::{OperatorKey, tls::roots_from_pem};
use warren_net::{keepalive::DEAD_PEER_TIMEOUT_RANGE, text_file};
use warren_store::StoreLocation;

use super::{
    AccessLogTarget, Alias, CertificateFiles, GatewayConfig, GatewayOverrides, OperatorKeySource, PublicUrl,
    install, notify, oidc,
    values::{ConfigValueError, parse_ca_file},
};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

pub(super) fn parse_config(
    origin: &str,
    text: &str,
    overrides: &GatewayOverrides,
    problems: &ProblemCollector,
) -> Result<GatewayConfig, ConfigError> {
    let mut root = SectionReader::root(parse_yaml(origin, text)?, problems);
    let mut config = GatewayConfig::default();

    let data_dir = root.string("data_dir").map(PathBuf::from);
    if let Some(dir) = overrides.data_dir.clone().or(data_dir) {
        config.data_dir = dir;
    }
    set_if_some(&mut config.listen, root.parse_with_override("listen", overrides.listen.as_deref()));
    config.public_url = root.parse_with_override("public_url", overrides.public_url.as_deref());
    let aliases = root.list("aliases").unwrap_or_default();
    config.aliases = parse_list_override(&root, "aliases", &overrides.aliases).unwrap_or(aliases);
    config.domain = root.parse_with_override("domain", overrides.domain.as_deref());
    set_if_some(&mut config.trust_source_networks, root.boolean("trust_source_networks"));
    let proxies = root.list("trusted_proxies").unwrap_or_default();
    config.trusted_proxies.0 =
        parse_list_override(&root, "trusted_proxies", &overrides.trusted_proxies).unwrap_or(proxies);
    config.websocket_transport =
        root.boolean("websocket_transport") == Some(true) || overrides.websocket_transport;
    config.caller_certificate = parse_caller_certificate(&mut root, overrides);
    config.internal_url = root.parse_with_override("internal_url", overrides.internal_url.as_deref());
    check_domain_conflicts(&root, &config);
    config.metrics = root.parse_with_override("metrics", overrides.metrics.as_deref());
    config.ready_file = overrides.ready_file.clone().or(root.string("ready_file").map(PathBuf::from));
    config.store = parse_store(&mut root, &config, overrides);
    config.operator_key = parse_operator_key(&mut root, &config, overrides);
    config.admin_token_file = root.string("admin_token_file").map(PathBuf::from);
    let drain = root.duration("drain_timeout");
    let drain_override = overrides.drain_timeout.as_deref().and_then(|text| {
        root.mark_overridden("drain_timeout");
        let parsed = parse_duration(text);
        if parsed.is_none() {
            root.report("drain_timeout", format!("invalid duration `{text}`: expected a value such as 30s"));
        }
        parsed
    });
    set_if_some(&mut config.drain_timeout, drain_override.or(drain));
    set_duration(&mut root, "shutdown_delay", &mut config.shutdown_delay, Duration::ZERO..=5 * MINUTE);
    config.threads = root.parse_with_override("threads", overrides.threads.as_deref());
    set_duration(&mut root, "agent_wait_timeout", &mut config.agent_wait_timeout, Duration::ZERO..=MINUTE);
    let lifetimes = Timing::current().min_certificate_lifetime..=90 * DAY;
    set_duration(&mut root, "certificate_lifetime", &mut config.certificate_lifetime, lifetimes);
    let grace_period = &mut config.certificate_grace_period;
    set_duration(&mut root, "certificate_grace_period", grace_period, Duration::ZERO..=3_650 * DAY);
    set_duration(&mut root, "ephemeral_timeout", &mut config.ephemeral_timeout, MINUTE / 6..=30 * DAY);
    set_duration(&mut root, "token_lifetime", &mut config.token_lifetime, MINUTE..=365 * DAY);
    let mut max_caller_lifetime = Duration::ZERO;
    set_duration(&mut root, "max_caller_lifetime", &mut max_caller_lifetime, MINUTE..=3_650 * DAY);
    config.max_caller_lifetime = Some(max_caller_lifetime).filter(|lifetime| !lifetime.is_zero());
    set_duration(&mut root, "audit_retention", &mut config.audit_retention, DAY..=3_650 * DAY);
    set_duration(
        &mut root,
        "store_cache_max_age",
        &mut config.store_cache_max_age,
        Duration::ZERO..=90 * DAY,
    );

    let mut ingress = root.section("ingress");
    let host = ingress.parse_with_override("host", overrides.ingress_host.as_deref());
    set_if_some(&mut config.ingress.host, host);
    let ports = ingress.parse_with_override("ports", overrides.ingress_ports.as_deref());
    set_if_some(&mut config.ingress.ports, ports);
    set_if_some(&mut config.ingress.allowed_addresses, ingress.list("allowed_addresses"));
    set_if_some(&mut config.ingress.allowed_ports, ingress.list("allowed_ports"));
    set_duration(
        &mut ingress,
        "dead_peer_timeout",
        &mut config.ingress.dead_peer_timeout,
        DEAD_PEER_TIMEOUT_RANGE,
    );
    let dedicated_ports =
        ingress.parse_with_override("dedicated_ports", overrides.dedicated_ports.as_deref());
    set_if_some(&mut config.ingress.dedicated_ports, dedicated_ports);
    let (shared, dedicated) = (config.ingress.ports, config.ingress.dedicated_ports);
    if shared.contains(dedicated.low) || dedicated.contains(shared.low) {
        ingress.report(
            "dedicated_ports",
            format!("{dedicated} overlaps `ingress.ports` ({shared}); change either range"),
        );
    }
    config.ingress.dedicated_host =
        ingress.parse_with_override("dedicated_host", overrides.dedicated_host.as_deref());
    let quarantine = &mut config.ingress.dedicated_port_quarantine;
    set_duration(&mut ingress, "dedicated_port_quarantine", quarantine, Duration::from_secs(10)..=DAY);
    let outage = &mut config.ingress.dedicated_port_outage_timeout;
    set_duration(&mut ingress, "dedicated_port_outage_timeout", outage, Duration::from_secs(10)..=DAY);
    ingress.finish();

    set_if_some(&mut config.bbr, root.boolean("bbr"));
    parse_tunnel_section(root.section("tunnel"), &mut config);
    parse_limits_section(root.section("limits"), &mut config);
    config.quotas = parse_quotas_section(root.section("quotas"));

    config.notify = notify::parse_receivers(&mut root);
    parse_webhooks_section(root.section("webhooks"), &mut config);
    config.access_log = parse_access_log(&mut root);
    config.audit_log = root.parse("audit_log");
    let mut log = root.section("log");
    set_if_some(&mut config.log.filter, log.parse_with_override("filter", overrides.log_filter.as_deref()));
    set_if_some(&mut config.log.format, log.parse_with_override("format", overrides.log_format.as_deref()));
    log.finish();

    let check_roots = |pem: &str| roots_from_pem(pem).map(drop);
    config.otlp =
        OtlpConfig::read(root.section("otlp"), &overrides.otlp, |path| text_file::read(path), check_roots);
    config.oidc = root.optional_section("oidc", oidc::parse_section);
    config.install = install::parse_section(root.section("install"));
    parse_apply_section(root.section("apply"), &mut config, overrides);
    parse_kubernetes_section(root.section("kubernetes"), &mut config, overrides);
    root.finish();
    Ok(config)
}

/// Rejects a `domain` in which a resource's hostname could equal one of the gateway's own.
fn check_domain_conflicts(root: &SectionReader<'_>, config: &GatewayConfig) {
    let Some(domain) = &config.domain else { return };
    let urls = config.public_url.iter().chain(&config.internal_url).map(PublicUrl::host);
    let aliases = config.aliases.iter().map(Alias::as_str).filter(|alias| !alias.starts_with("*."));
    for host in urls.chain(aliases).filter(|host| domain.is_reserved(host)) {
        root.report(
            "domain",
            format!("the gateway's hostname `{host}` could conflict with resource hostnames; choose a different domain"),
        );
    }
}

/// Parses a list given by flags or environment variables. Returns `None` if it has no valid items.
fn parse_list_override<T: FromStr<Err: Display>>(
    root: &SectionReader<'_>,
    key: &str,
    texts: &[String],
) -> Option<Vec<T>> {
    if !texts.is_empty() {
        root.mark_overridden(key);
    }
    let texts = texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty());
    let parsed = texts.filter_map(|text| text.parse().map_err(|error| root.report(key, error)).ok());
    let parsed: Vec<T> = parsed.collect();
    (!parsed.is_empty()).then_some(parsed)
}

fn set_if_some<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

fn parse_store(
    root: &mut SectionReader<'_>,
    config: &GatewayConfig,
    overrides: &GatewayOverrides,
) -> StoreLocation {
    let store = root
        .parse_with_override("store", overrides.store.as_deref())
        .unwrap_or_else(|| StoreLocation::Sqlite(config.data_dir.join("gateway.db")));
    let file = root.string("store_password_file").map(PathBuf::from);
    let (file, text) = (overrides.store_password_file.clone().or(file), overrides.store_password.clone());
    match (store, text, file) {
        (StoreLocation::Postgres(url), Some(text), _) => StoreLocation::Postgres(url.with_password(text)),
        (StoreLocation::Postgres(url), None, Some(file)) => {
            StoreLocation::Postgres(url.with_password_file(file))
        }
        (store @ StoreLocation::Sqlite(_), None, Some(_)) => {
            root.report("store_password_file", "applies only to a PostgreSQL store");
            store
        }
        (store, _, _) => store,
    }
}

fn parse_caller_certificate(
    root: &mut SectionReader<'_>,
    overrides: &GatewayOverrides,
) -> Option<CertificateFiles> {
    let (certificate, key) =
        (root.string("caller_cert").map(PathBuf::from), root.string("caller_key").map(PathBuf::from));
    let (certificate, key) =
        (overrides.caller_cert.clone().or(certificate), overrides.caller_key.clone().or(key));
    if certificate.is_none() && key.is_some() {
        root.report("caller_key", "requires caller_cert");
    }
    let certificate = certificate?;
    Some(CertificateFiles { key: key.unwrap_or_else(|| certificate.clone()), certificate })
}

fn parse_operator_key(
    root: &mut SectionReader<'_>,
    config: &GatewayConfig,
    overrides: &GatewayOverrides,
) -> OperatorKeySource {
    let file = root.string("operator_key_file").map(PathBuf::from);
    if let Some(text) = &overrides.operator_key {
        if let Err(error) = OperatorKey::from_text(text) {
            root.report("WARREN_OPERATOR_KEY", error);
        }
        return OperatorKeySource::Inline(text.clone());
    }
    let file = overrides.operator_key_file.clone().or(file);
    OperatorKeySource::File(file.unwrap_or_else(|| config.data_dir.join("operator.key")))
}

fn parse_access_log(root: &mut SectionReader<'_>) -> AccessLogTarget {
    let key = "access_log";
    let parsed = match root.take(key) {
        None | Some(Value::Bool(false)) => Ok(AccessLogTarget::Off),
        Some(Value::String(text)) => text.parse(),
        Some(_) => Err(ConfigValueError::AccessLog),
    };
    parsed.unwrap_or_else(|error| {
        root.report(key, error);
        AccessLogTarget::Off
    })
}

fn parse_tunnel_section(mut section: SectionReader<'_>, config: &mut GatewayConfig) {
    let timeouts = &mut config.tunnel;
    let bounds = Duration::from_millis(100)..=10 * MINUTE;
    set_duration(&mut section, "echo_interval", &mut timeouts.echo_interval, bounds);
    set_duration(&mut section, "resume_timeout", &mut timeouts.resume_timeout, Duration::ZERO..=10 * MINUTE);
    section.finish();
}

fn parse_webhooks_section(mut section: SectionReader<'_>, config: &mut GatewayConfig) {
    let webhooks = &mut config.webhooks;
    set_if_some(&mut webhooks.egress.allowed_networks, section.list("allowed_networks"));
    set_if_some(&mut webhooks.egress.denied_networks, section.list("denied_networks"));
    webhooks.ca = parse_ca_file(&mut section);
    set_if_some(&mut webhooks.use_proxy, section.boolean("use_proxy"));
    section.finish();
}

fn parse_apply_section(
    mut section: SectionReader<'_>,
    config: &mut GatewayConfig,
    overrides: &GatewayOverrides,
) {
    config.apply.file = overrides.apply.file.clone().or(section.string("file").map(PathBuf::from));
    config.apply.prune = section.boolean("prune").unwrap_or_default() || overrides.apply.prune;
    section.finish();
}

fn parse_kubernetes_section(
    mut section: SectionReader<'_>,
    config: &mut GatewayConfig,
    overrides: &GatewayOverrides,
) {
    let kubernetes = &mut config.kubernetes;
    kubernetes.api_server = section.parse("api_server").or_else(|| overrides.kubernetes_api_server.clone());
    set_if_some(
        &mut kubernetes.service_account_dir,
        section.string("service_account_dir").map(PathBuf::from),
    );
    kubernetes.ca_config_map = section.parse("ca_config_map");
    if kubernetes.ca_config_map.is_some() && kubernetes.api_server.is_none() {
        section.report(
            "api_server",
            "required unless KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are set",
        );
    }
    section.finish();
}

fn parse_quotas_section(mut section: SectionReader<'_>) -> Quotas {
    let limits =
        Quota::ALL.iter().filter_map(|quota| Some((*quota, section.integer(quota.as_str(), 1..=MAX_LIMIT)?)));
    let quotas = Quotas(limits.collect());
    section.finish();
    quotas
}

fn parse_limits_section(mut section: SectionReader<'_>, config: &mut GatewayConfig) {
    let limits = &mut config.limits;
    let count = |section: &mut SectionReader<'_>, key, field: &mut usize| {
        let number = section.integer(key, 1..=1_000_000);
        set_if_some(field, number.and_then(|number| usize::try_from(number).ok()));
    };
    count(&mut section, "unauthenticated_connections", &mut limits.unauthenticated_connections);
    count(&mut section, "connections", &mut limits.connections);
    count(&mut section, "tunnels", &mut limits.tunnels);
    count(&mut section, "sessions", &mut limits.sessions);
    let enrollments = section.integer("enrollments_per_second", 1..=100_000);
    set_if_some(&mut limits.enrollments_per_second, enrollments.and_then(|rate| rate.try_into().ok()));
    section.finish();
}

/// Sets `field` to the duration at `key`, if present. Reports an error if it is outside `bounds`.
fn set_duration(
    fields: &mut SectionReader<'_>,
    key: &'static str,
    field: &mut Duration,
    bounds: RangeInclusive<Duration>,
) {
    match fields.duration(key) {
        Some(time) if bounds.contains(&time) => *field = time,
        Some(_) => {
            let (min, max) = (format_duration(*bounds.start()), format_duration(*bounds.end()));
            fields.report(key, format!("must be between {min} and {max}"));
        }
        None => {}
    }
}
