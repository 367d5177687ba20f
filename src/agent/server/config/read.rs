//! Parses the config file and its overrides into a validated [`AgentConfig`].

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde_json::{Map, Value};
use warren_core::{
    destination::{NAMES_MAX, Rules, Target},
    fields::{ConfigError, Fields, Problems, parse_yaml},
    id::Name,
    trace::Otlp,
};
use warren_group::Profile;
use warren_identity::{SiteKey, tls::roots_from_pem};
use warren_net::{dial::ViaProxy, keepalive::GONE_AFTER_BOUNDS};
use warren_secrets::{Place, SecretsConfig, load_site_key};

use super::{
    AgentConfig, App, DATA_DIR_DEFAULT, GatewayUrl, Live, Overrides, PEER_LISTEN_DEFAULT, Source,
    TUNNELS_MAX, Token, ca_file, commands, folders, kubernetes, protected, proxy, vault,
};

/// `running` is the config that the agent started with, if this is a reload.
pub(super) fn load(source: Source, running: Option<&AgentConfig>) -> Result<AgentConfig, ConfigError> {
    let origin = source
        .file
        .as_ref()
        .map_or_else(|| "agent configuration".to_owned(), |path| path.display().to_string());
    let text = match &source.file {
        Some(path) => fs::read_to_string(path).map_err(|error| {
            ConfigError::whole(&origin, format_args!("failed to read the config file: {error}"))
        })?,
        None => String::new(),
    };
    let mut root = parse_yaml(&origin, &text)?;
    let problems = Problems::default();
    if let Value::Object(map) = &mut root {
        overlay(map, &source.overrides, &problems);
    }
    let mut config = read(Fields::root(root, &problems), source);
    protected::protect(&mut config, running, &problems);
    problems.into_result(&origin, config).map_err(|error| error.locate(&text))
}

fn read(mut root: Fields<'_>, source: Source) -> AgentConfig {
    let gateways = read_gateways(&mut root);
    let name = read_name(&mut root);
    let mut log = root.section("log");
    let log_filter = log.pick("filter", source.overrides.log.as_deref());
    let log_format = log.pick("format", source.overrides.log_format.as_deref()).unwrap_or_default();
    log.finish();
    let site_key_file = root.text("site_key").map(PathBuf::from);
    let site_key = site_key_file.as_deref().and_then(|path| read_site_key(&mut root, path));
    let way = proxy::read(&mut root, &source.overrides);
    let vault_proxy = way.via_proxy();
    let config = AgentConfig {
        data_dir: root.text("data_dir").map_or_else(|| PathBuf::from(DATA_DIR_DEFAULT), PathBuf::from),
        gateways,
        ca: read_ca(&mut root),
        extra_ca: read_extra_ca(&mut root),
        site_key: site_key_file,
        way,
        token: root.text("token").map(Token::from),
        peer_listen: root.parse("peer_listen").unwrap_or_else(peer_listen_default),
        peer_advertise: root.parse::<Target>("peer_advertise"),
        metrics: root.parse("metrics"),
        metrics_bound: None,
        tunnels: number(&mut root, "tunnels", 1..=TUNNELS_MAX, 2),
        threads: root.parse("threads"),
        resume_timeout: root.duration("resume_timeout").unwrap_or(Duration::from_secs(30)),
        rustls_only: root.flag("rustls_only").unwrap_or(false),
        raft_profile: root.parse("raft_profile").unwrap_or(Profile::Lan),
        app: root.optional("app", |section| read_app(section, &name)),
        otlp: read_otlp(&mut root, &source.overrides),
        kubernetes: root.optional("kubernetes", |section| kubernetes::read(section, &source.overrides)),
        name,
        log_format,
        live: read_live(&mut root, log_filter, site_key, vault_proxy),
        sessions_max: 0,
        pending_dials_max: 0,
        source,
    };
    let mut limits = root.section("limits");
    let sessions_max = number(&mut limits, "sessions", 1..=1_000_000, 16_384);
    let pending_dials_max = number(&mut limits, "pending_dials", 1..=65_536, 1_024);
    limits.finish();
    root.finish();
    AgentConfig { sessions_max, pending_dials_max, ..config }
}

fn read_live(
    root: &mut Fields<'_>,
    log: Option<String>,
    site_key: Option<Arc<SiteKey>>,
    vault_proxy: Option<ViaProxy>,
) -> Live {
    let default = Live::default();
    let mut section = root.section("egress");
    let egress = Rules {
        allow: section.list("allow").unwrap_or_default(),
        deny: section.list("deny").unwrap_or_default(),
    };
    let names = egress.denied_names().count();
    if names > NAMES_MAX {
        section.note(
            "deny",
            format!("too many hostnames ({names}); the limit is {NAMES_MAX}, so use CIDR ranges instead"),
        );
    }
    let peers = section.list("peers").unwrap_or_default();
    section.finish();
    let mut probe = root.section("health_check");
    let probe_interval = time(&mut probe, "interval", default.probe_interval);
    let probe_timeout = time(&mut probe, "timeout", default.probe_timeout);
    if probe_timeout > probe_interval {
        probe.note("timeout", "must not exceed health_check.interval");
    }
    probe.finish();
    let dead_peer_timeout = root.duration("dead_peer_timeout").unwrap_or(default.dead_peer_timeout);
    if !GONE_AFTER_BOUNDS.contains(&dead_peer_timeout) {
        root.note("dead_peer_timeout", "must be between 30s and 2h");
    }
    let (has_vault, vault) =
        (root.has("vault"), root.optional("vault", |section| vault::read(section, vault_proxy)));
    let secrets = super::secrets::read(root.section("secrets"));
    if !has_vault && secrets.values().any(|secret| matches!(secret.source, Place::Vault(_))) {
        root.note("vault", "required because `secrets` refers to Vault; set at least vault.address");
    }
    Live {
        egress,
        peers,
        drain_timeout: root.duration("drain_timeout").unwrap_or(default.drain_timeout),
        dial_timeout: time(root, "dial_timeout", default.dial_timeout),
        probe_interval,
        probe_timeout,
        dead_peer_timeout,
        secrets: Arc::new(SecretsConfig { local: secrets, site_key, vault }),
        commands: commands::read(root.section("commands")),
        folders: folders::read(root.section("folders")),
        log,
        remote_logs: root.flag("remote_logs").unwrap_or(default.remote_logs),
        status_page: root.parse("status_page").unwrap_or_default(),
    }
}

fn read_otlp(root: &mut Fields<'_>, overrides: &Overrides) -> Otlp {
    let check_roots = |pem: &str| roots_from_pem(pem).map(drop);
    Otlp::read(root.section("otlp"), &overrides.otlp, |path| fs::read_to_string(path), check_roots)
}

fn read_gateways(root: &mut Fields<'_>) -> Vec<GatewayUrl> {
    let problems = root.problems();
    let mut gateways = Vec::new();
    let given = root.has("gateways");
    let texts = root.list::<String>("gateways");
    // A value that is not a list has already been reported.
    if !given || texts.as_ref().is_some_and(Vec::is_empty) {
        root.note("gateways", "required: at least one gateway URL, such as https://gateway.example.com");
    }
    let texts = texts.unwrap_or_default();
    for (index, text) in texts.iter().enumerate() {
        match text.parse() {
            Ok(gateway) => gateways.push(gateway),
            Err(error) => problems.note(format!("gateways[{index}]"), error),
        }
    }
    gateways
}

fn read_name(root: &mut Fields<'_>) -> String {
    const LENGTH_MAX: usize = 253;
    match root.text("name") {
        Some(name) if name.trim().is_empty() || name.len() > LENGTH_MAX => {
            root.note("name", format!("must be 1 to {LENGTH_MAX} bytes long"));
            name
        }
        Some(name) => called(root, &name),
        None => called(root, &host_name()),
    }
}

/// Normalizes an agent name to the slug form that the CLI and the API use.
fn called(root: &Fields<'_>, text: &str) -> String {
    match Name::slug(text) {
        Ok(name) => name.to_string(),
        Err(error) => {
            root.note("name", error);
            text.to_owned()
        }
    }
}

fn read_ca(root: &mut Fields<'_>) -> Option<PathBuf> {
    let path = PathBuf::from(root.text("ca")?);
    if let Err(problem) = ca_file::validate(&path) {
        root.note("ca", problem);
    }
    Some(path)
}

fn read_extra_ca(root: &mut Fields<'_>) -> Vec<PathBuf> {
    let files = root.list::<PathBuf>("extra_ca").unwrap_or_default();
    for (index, path) in files.iter().enumerate() {
        if let Err(problem) = ca_file::validate(path) {
            root.note(&format!("extra_ca[{index}]"), problem);
        }
    }
    files
}

fn read_site_key(root: &mut Fields<'_>, path: &Path) -> Option<Arc<SiteKey>> {
    match load_site_key(path) {
        Ok(key) => Some(Arc::new(key)),
        Err(problem) => {
            root.note("site_key", problem);
            None
        }
    }
}

fn read_app(mut app: Fields<'_>, name: &str) -> Option<App> {
    let host = app.text("host");
    let has_port = app.has("port");
    let port = app.number("port", 1..=u64::from(u16::MAX)).and_then(|port| u16::try_from(port).ok());
    if host.is_none() {
        app.note("host", "required; specify the application's hostname here or set APP_HOST");
    }
    if !has_port {
        app.note("port", "required: the port of the application (or set APP_PORT)");
    }
    let slug = Name::slug(name).map_err(|error| app.note("host", error)).ok();
    let target = match (host, port) {
        (Some(host), Some(port)) => Target::new(&host, port).map_err(|error| app.note("host", error)).ok(),
        _ => None,
    };
    app.finish();
    Some(App { name: slug?, target: target? })
}

/// Reads a duration that must be greater than zero.
fn time(fields: &mut Fields<'_>, key: &'static str, default: Duration) -> Duration {
    match fields.duration(key) {
        Some(Duration::ZERO) => {
            fields.note(key, "must be greater than zero");
            default
        }
        given => given.unwrap_or(default),
    }
}

fn number(
    fields: &mut Fields<'_>,
    key: &'static str,
    bounds: std::ops::RangeInclusive<u64>,
    default: usize,
) -> usize {
    fields.number(key, bounds).and_then(|number| usize::try_from(number).ok()).unwrap_or(default)
}

fn peer_listen_default() -> SocketAddr {
    PEER_LISTEN_DEFAULT.parse().expect("the default peer address is valid")
}

fn host_name() -> String {
    let known = told_host_name().map(|name| name.trim().to_owned()).unwrap_or_default();
    if known.is_empty() { "agent".to_owned() } else { known }
}

#[cfg(unix)]
fn told_host_name() -> Option<String> {
    let files = ["/proc/sys/kernel/hostname", "/etc/hostname"];
    files.iter().find_map(|file| fs::read_to_string(file).ok())
}

#[cfg(windows)]
fn told_host_name() -> Option<String> {
    std::env::var("COMPUTERNAME").ok()
}

/// Replaces the file's values with the overrides, which are then read and checked in the same way.
fn overlay(root: &mut Map<String, Value>, overrides: &Overrides, problems: &Problems) {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let texts = [
        ("data_dir", path(&overrides.data_dir)),
        ("ca", path(&overrides.ca)),
        ("site_key", path(&overrides.site_key)),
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
