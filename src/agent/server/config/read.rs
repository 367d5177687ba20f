//! Parses the config file and its overrides into a validated [`AgentConfig`].

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde_json::{Map, Value};
use warren_core::{
    config::{AgentLabel, MAX_LABELS},
    config_reader::{ConfigError, ProblemCollector, SectionReader, parse_yaml},
    destination::{EgressRules, MAX_DENIED_NAMES, Target},
    id::Name,
    trace::OtlpConfig,
};
use warren_group::RaftProfile;
use warren_identity::{SiteKey, tls::roots_from_pem};
use warren_net::{dial::ViaProxy, keepalive::DEAD_PEER_TIMEOUT_RANGE, text_file};
use warren_secrets::{SecretSource, SecretsConfig, load_site_key};

use super::{
    AgentConfig, ConfigOverrides, ConfigSource, DEFAULT_DATA_DIR, DEFAULT_PEER_PORT, GatewayUrl, MAX_TUNNELS,
    QuickStartResource, RegistrationToken, ReloadableConfig, SiteKeyArgument, ca_file, commands, folders,
    kubernetes_section, protected_paths, proxy, vault,
};

/// Reads and validates the config. On a reload, `running` is the config that the agent started with.
pub(super) fn load(source: ConfigSource, running: Option<&AgentConfig>) -> Result<AgentConfig, ConfigError> {
    let origin = source.file.as_ref().map_or("agent configuration".into(), |path| path.display().to_string());
    let text = match &source.file {
        Some(path) => text_file::read(path).map_err(|error| {
            ConfigError::for_document(&origin, format_args!("failed to read the config file: {error}"))
        })?,
        None => String::new(),
    };
    let mut root = parse_yaml(&origin, &text)?;
    let problems = ProblemCollector::default();
    if let Value::Object(map) = &mut root {
        apply_overrides(map, &source.overrides, &problems);
    }
    let mut config = read_config(SectionReader::root(root, &problems), source, running);
    protected_paths::protect_agent_files(&mut config, running, &problems);
    problems.into_result(&origin, config).map_err(|error| error.with_line_numbers(&text))
}

fn read_config(
    mut root: SectionReader<'_>,
    source: ConfigSource,
    running: Option<&AgentConfig>,
) -> AgentConfig {
    let gateways = read_gateways(&mut root);
    let name = read_agent_name(&mut root);
    let mut log = root.section("log");
    let log_filter = log.parse_with_override("filter", source.overrides.log.as_deref());
    let log_format =
        log.parse_with_override("format", source.overrides.log_format.as_deref()).unwrap_or_default();
    log.finish();
    let inline_site_key = source.overrides.site_key.as_ref().and_then(SiteKeyArgument::inline);
    let site_key_file = root.string("site_key").map(PathBuf::from).filter(|_| inline_site_key.is_none());
    let site_key = match inline_site_key {
        Some(text) => {
            root.mark_overridden("site_key");
            SiteKey::from_text(text).map(Arc::new).map_err(|error| root.report("site_key", error)).ok()
        }
        None => site_key_file.as_deref().and_then(|path| read_site_key(&mut root, path)),
    };
    let proxy = proxy::read(&mut root, &source.overrides);
    // A new proxy takes effect only after a restart. Giving it to Vault now would drop the cache and leases.
    let vault_proxy = running.map_or(&proxy, |running| &running.proxy).via_proxy();
    let peer_relay = root.boolean("peer_relay").unwrap_or(true) && !source.overrides.no_peer_relay;
    let default_tunnels = gateways.len().clamp(2, MAX_TUNNELS as usize);
    let has_fixed_tunnels = root.has("tunnels");
    let tunnels = read_bounded_usize(&mut root, "tunnels", 1..=MAX_TUNNELS, default_tunnels);
    let mut config = AgentConfig {
        data_dir: root.string("data_dir").map_or_else(|| PathBuf::from(DEFAULT_DATA_DIR), PathBuf::from),
        gateways,
        pin_gateways: root.boolean("pin_gateways").unwrap_or(false) || source.overrides.pin_gateways,
        ca: read_ca(&mut root),
        ca_fingerprint: root.parse("ca_fingerprint"),
        ca_config_map: root.parse("ca_config_map"),
        kubernetes_api: kubernetes_section::api_from_environment(&source.overrides),
        extra_ca: read_extra_ca(&mut root),
        site_key: site_key_file,
        proxy,
        token: root.string("token").map(RegistrationToken::from),
        peer_listen: read_peer_listen(&mut root, peer_relay),
        peer_relay,
        peer_advertise: root.parse::<Target>("peer_advertise"),
        metrics: root.parse("metrics"),
        metrics_bound: None,
        tunnels,
        max_tunnels: if has_fixed_tunnels { tunnels } else { MAX_TUNNELS as usize },
        threads: root.parse("threads"),
        resume_timeout: root.duration("resume_timeout").unwrap_or(Duration::from_secs(30)),
        bbr: root.boolean("bbr").unwrap_or(true),
        raft_profile: root.parse("raft_profile").unwrap_or(RaftProfile::Lan),
        app: root.optional_section("app", |section| read_quick_start_resource(section, &name)),
        otlp: read_otlp(&mut root, &source.overrides),
        kubernetes: root
            .optional_section("kubernetes", |section| kubernetes_section::read(section, &source.overrides)),
        name,
        labels: read_labels(&mut root),
        log_format,
        reloadable: read_reloadable(&mut root, log_filter, site_key, vault_proxy),
        max_sessions: 0,
        source,
    };
    allow_only_quick_start_target(&mut config);
    if config.source.overrides.require_egress_policy && config.reloadable.egress.is_empty() {
        root.report("egress.allow", EgressRules::CHOICE_ADVICE);
    }
    if let Some(section) = &config.kubernetes {
        config.kubernetes_api = Some(section.api());
    }
    if config.ca_config_map.is_some() && config.kubernetes_api.is_none() {
        root.report(
            "ca_config_map",
            "requires KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT to be set",
        );
    }
    let mut limits = root.section("limits");
    config.max_sessions = read_bounded_usize(&mut limits, "sessions", 1..=1_000_000, 16_384);
    config.reloadable.bandwidth = limits.parse("bandwidth").unwrap_or_default();
    limits.finish();
    root.finish();
    config
}

/// Limits a quick-start agent to its own target, unless the site has written an egress policy.
fn allow_only_quick_start_target(config: &mut AgentConfig) {
    let reloadable = &mut config.reloadable;
    let Some(app) = config.app.as_ref().filter(|_| reloadable.egress.is_empty()) else { return };
    match app.target.to_string().parse() {
        Ok(pattern) => reloadable.egress.allow.push(pattern),
        Err(_) => reloadable.egress.deny.extend("*".parse().ok()),
    }
    // Peers are still dialed at any port, as they are without a policy.
    if reloadable.allowed_peers.is_empty() {
        reloadable.allowed_peers.extend("*".parse().ok());
    }
}

fn read_reloadable(
    root: &mut SectionReader<'_>,
    log_filter: Option<String>,
    site_key: Option<Arc<SiteKey>>,
    vault_proxy: Option<ViaProxy>,
) -> ReloadableConfig {
    let default = ReloadableConfig::default();
    let mut section = root.section("egress");
    section.reject_empty_list("allow", EgressRules::EMPTY_ALLOW_ADVICE);
    section.reject_empty_list("peers", "list the addresses of the other agents, or remove the key");
    let egress = EgressRules {
        allow: section.list("allow").unwrap_or_default(),
        deny: section.list("deny").unwrap_or_default(),
    };
    let names = egress.denied_names().count();
    if names > MAX_DENIED_NAMES {
        section.report(
            "deny",
            format!(
                "too many hostnames ({names}); the limit is {MAX_DENIED_NAMES}, so use CIDR ranges instead"
            ),
        );
    }
    let allowed_peers = section.list("peers").unwrap_or_default();
    section.finish();
    let mut probe = root.section("health_check");
    let probe_interval = read_nonzero_duration(&mut probe, "interval", default.probe_interval);
    let probe_timeout = read_nonzero_duration(&mut probe, "timeout", default.probe_timeout);
    if probe_timeout > probe_interval {
        probe.report("timeout", "must not exceed health_check.interval");
    }
    probe.finish();
    let dead_peer_timeout = root.duration("dead_peer_timeout").unwrap_or(default.dead_peer_timeout);
    if !DEAD_PEER_TIMEOUT_RANGE.contains(&dead_peer_timeout) {
        root.report("dead_peer_timeout", "must be between 30s and 2h");
    }
    let has_vault = root.has("vault");
    let vault = root.optional_section("vault", |section| vault::read_vault(section, vault_proxy));
    let secrets = super::secrets::read_secrets(root.section("secrets"));
    if !has_vault && secrets.values().any(|secret| matches!(secret.source, SecretSource::Vault(_))) {
        root.report("vault", "required because `secrets` refers to Vault; set at least vault.address");
    }
    ReloadableConfig {
        egress,
        allowed_peers,
        drain_timeout: root.duration("drain_timeout").unwrap_or(default.drain_timeout),
        dial_timeout: read_nonzero_duration(root, "dial_timeout", default.dial_timeout),
        bandwidth: default.bandwidth,
        source_addresses: read_source_addresses(root),
        probe_interval,
        probe_timeout,
        dead_peer_timeout,
        secrets: Arc::new(SecretsConfig { local: secrets, site_key, vault }),
        commands: commands::read_command_sets(root.section("commands")),
        folders: folders::read_folders(root.section("folders")),
        log_filter,
        remote_logs: root.boolean("remote_logs").unwrap_or(default.remote_logs),
        status_page: root.parse("status_page").unwrap_or_default(),
    }
}

fn read_labels(root: &mut SectionReader<'_>) -> BTreeSet<AgentLabel> {
    let labels: BTreeSet<AgentLabel> =
        root.key_value_list("labels").unwrap_or_default().into_iter().collect();
    if labels.len() > MAX_LABELS {
        root.report("labels", format!("too many labels ({}); the limit is {MAX_LABELS}", labels.len()));
    }
    labels
}

fn read_source_addresses(root: &mut SectionReader<'_>) -> Vec<IpAddr> {
    let addresses: Vec<IpAddr> = root.list("source_address").unwrap_or_default();
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    if ipv4 > 1 || addresses.len() - ipv4 > 1 {
        root.report("source_address", "must have at most one IPv4 address and one IPv6 address");
    }
    addresses
}

fn read_otlp(root: &mut SectionReader<'_>, overrides: &ConfigOverrides) -> OtlpConfig {
    let check_roots = |pem: &str| roots_from_pem(pem).map(drop);
    OtlpConfig::read(root.section("otlp"), &overrides.otlp, |path| text_file::read(path), check_roots)
}

fn read_gateways(root: &mut SectionReader<'_>) -> Vec<GatewayUrl> {
    let problems = root.problems();
    let mut gateways = Vec::new();
    let given = root.has("gateways");
    let texts = root.list::<String>("gateways");
    // A value that is not a list has already been reported.
    if !given || texts.as_ref().is_some_and(Vec::is_empty) {
        root.report("gateways", "required: at least one gateway URL, such as https://gateway.example.com");
    }
    let texts = texts.unwrap_or_default();
    for (index, text) in texts.iter().enumerate() {
        match text.parse() {
            Ok(gateway) => gateways.push(gateway),
            Err(error) => problems.report(format!("gateways[{index}]"), error),
        }
    }
    gateways
}

fn read_agent_name(root: &mut SectionReader<'_>) -> String {
    const MAX_NAME_LEN: usize = 253;
    let count = |text: &str| text.chars().filter(|c| c.is_alphanumeric()).count();
    match root.string("name") {
        Some(name) if name.trim().is_empty() || name.len() > MAX_NAME_LEN => {
            root.report("name", format!("must be 1 to {MAX_NAME_LEN} bytes long"));
            name
        }
        // Dropping letters could give two agents, or their quick-start resources, the same name.
        Some(name) if Name::slugify(&name).is_ok_and(|slug| count(slug.as_str()) < count(&name)) => {
            root.report(
                "name",
                format!("must be at most {} characters long and use only ASCII letters", Name::MAX_LEN),
            );
            name
        }
        Some(name) => normalize_name(root, &name),
        None => normalize_name(root, &default_agent_name()),
    }
}

/// Normalizes an agent name to the slug form that the CLI and the API use.
fn normalize_name(root: &SectionReader<'_>, text: &str) -> String {
    match Name::slugify(text) {
        Ok(name) => name.to_string(),
        Err(error) => {
            root.report("name", error);
            text.to_owned()
        }
    }
}

fn read_ca(root: &mut SectionReader<'_>) -> Option<PathBuf> {
    let path = PathBuf::from(root.string("ca")?);
    if let Err(problem) = ca_file::validate(&path) {
        root.report("ca", problem);
    }
    Some(path)
}

fn read_extra_ca(root: &mut SectionReader<'_>) -> Vec<PathBuf> {
    let files = root.list_with_paths::<PathBuf>("extra_ca").unwrap_or_default();
    for (path, file) in &files {
        if let Err(problem) = ca_file::validate(file) {
            root.problems().report(path, problem);
        }
    }
    files.into_iter().map(|(_, file)| file).collect()
}

fn read_site_key(root: &mut SectionReader<'_>, path: &Path) -> Option<Arc<SiteKey>> {
    load_site_key(path).map(Arc::new).map_err(|error| root.report("site_key", error)).ok()
}

fn read_quick_start_resource(mut app: SectionReader<'_>, name: &str) -> Option<QuickStartResource> {
    let host = app.string("host");
    let has_port = app.has("port");
    let port = app.integer("port", 1..=u64::from(u16::MAX)).and_then(|port| u16::try_from(port).ok());
    if host.is_none() {
        app.report("host", "required; specify the application's hostname here or set APP_HOST");
    }
    if !has_port {
        app.report("port", "required: the port of the application (or set APP_PORT)");
    }
    let slug = Name::slugify(name).map_err(|error| app.report("host", error)).ok();
    let target = match (host, port) {
        (Some(host), Some(port)) => Target::new(&host, port).map_err(|error| app.report("host", error)).ok(),
        _ => None,
    };
    app.finish();
    Some(QuickStartResource { name: slug?, target: target? })
}

/// Reads a duration that must be greater than zero.
fn read_nonzero_duration(fields: &mut SectionReader<'_>, key: &'static str, default: Duration) -> Duration {
    match fields.duration(key) {
        Some(Duration::ZERO) => {
            fields.report(key, "must be greater than zero");
            default
        }
        given => given.unwrap_or(default),
    }
}

fn read_bounded_usize(
    fields: &mut SectionReader<'_>,
    key: &'static str,
    bounds: std::ops::RangeInclusive<u64>,
    default: usize,
) -> usize {
    fields.integer(key, bounds).and_then(|value| usize::try_from(value).ok()).unwrap_or(default)
}

fn read_peer_listen(root: &mut SectionReader<'_>, peer_relay: bool) -> Option<SocketAddr> {
    let Some(text) = root.string("peer_listen") else {
        return Some((Ipv6Addr::UNSPECIFIED, DEFAULT_PEER_PORT).into());
    };
    let address = text.parse().ok();
    if text != "off" && address.is_none() {
        root.report(
            "peer_listen",
            format!("invalid address `{text}`: expected IP:PORT, such as [::]:7400, or `off`"),
        );
    } else if text == "off" && !peer_relay {
        root.report(
            "peer_listen",
            "cannot be `off` while `peer_relay` is false: peers could not reach the agent",
        );
    }
    address
}

fn default_agent_name() -> String {
    let hostname = system_hostname().map(|name| name.trim().to_owned()).unwrap_or_default();
    if hostname.is_empty() { "agent".to_owned() } else { hostname }
}

#[cfg(unix)]
fn system_hostname() -> Option<String> {
    let files = ["/proc/sys/kernel/hostname", "/etc/hostname"];
    files.iter().find_map(|file| text_file::read(file).ok())
}

#[cfg(windows)]
fn system_hostname() -> Option<String> {
    std::env::var("COMPUTERNAME").ok()
}

/// Replaces the file's values with the overrides, which are then read and checked in the same way.
fn apply_overrides(root: &mut Map<String, Value>, overrides: &ConfigOverrides, problems: &ProblemCollector) {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let texts = [
        ("data_dir", path(&overrides.data_dir)),
        ("ca", path(&overrides.ca)),
        ("ca_fingerprint", overrides.ca_fingerprint.clone()),
        ("ca_config_map", overrides.ca_config_map.clone()),
        ("site_key", overrides.site_key.as_ref().and_then(|key| Some(key.file()?.display().to_string()))),
        ("token", overrides.token.as_ref().map(|token| token.0.clone())),
        ("name", overrides.name.clone()),
        ("peer_listen", overrides.peer_listen.clone()),
        ("peer_advertise", overrides.peer_advertise.clone()),
        ("metrics", overrides.metrics.clone()),
        ("raft_profile", overrides.raft_profile.clone()),
        ("drain_timeout", overrides.drain_timeout.clone()),
        ("threads", overrides.threads.clone()),
    ];
    for (key, text) in texts {
        if let Some(text) = text {
            problems.mark_overridden(key);
            root.insert(key.to_owned(), Value::String(text));
        }
    }
    let others = [
        ("tunnels", overrides.tunnels.is_some()),
        ("gateways", !overrides.gateways.is_empty()),
        ("kubernetes.pod", overrides.pod.is_some()),
        ("app.host", overrides.app_host.is_some()),
        ("app.port", overrides.app_port.is_some()),
    ];
    for (path, _) in others.into_iter().filter(|(_, is_set)| *is_set) {
        problems.mark_overridden(path);
    }
    for (key, items) in [("labels", &overrides.labels), ("source_address", &overrides.source_addresses)] {
        if !items.is_empty() {
            problems.mark_overridden(key);
            root.insert(key.to_owned(), items.clone().into());
        }
    }
    if !overrides.egress_allow.is_empty()
        && let Value::Object(egress) = root.entry("egress").or_insert_with(|| Value::Object(Map::new()))
    {
        problems.mark_overridden("egress.allow");
        egress.insert("allow".to_owned(), overrides.egress_allow.clone().into());
    }
    if let Some(tunnels) = &overrides.tunnels {
        root.insert("tunnels".to_owned(), number_or_text(tunnels));
    }
    if !overrides.gateways.is_empty() {
        root.insert("gateways".to_owned(), overrides.gateways.clone().into());
    }
    if let Some(pod) = &overrides.pod {
        let section = root.entry("kubernetes").or_insert_with(|| Value::Object(Map::new()));
        if let Value::Object(section) = section {
            section.insert("pod".to_owned(), Value::String(pod.clone()));
        }
    }
    if overrides.app_host.is_some() || overrides.app_port.is_some() {
        let app = root.entry("app").or_insert_with(|| Value::Object(Map::new()));
        if let Value::Object(app) = app {
            app.extend(overrides.app_host.clone().map(|host| ("host".to_owned(), Value::String(host))));
            app.extend(overrides.app_port.as_ref().map(|port| ("port".to_owned(), number_or_text(port))));
        }
    }
}

fn number_or_text(text: &str) -> Value {
    text.trim().parse::<u64>().map_or_else(|_| Value::String(text.to_owned()), Value::from)
}
