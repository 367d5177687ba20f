//! Loads an [`AgentConfig`], checks combinations of keys, and builds what is computed from them.

use std::{net::IpAddr, sync::Arc};

use serde_json::{Value, json};
use warren_core::{
    config::MAX_LABELS,
    id::Name,
    net::destination::{DestinationPattern, EgressRules, MAX_DENIED_NAMES, Target},
    settings::config_reader::{ConfigError, SectionReader},
};
use warren_fs::text_file;
use warren_identity::{SiteKey, tls::check_ca_file};
use warren_net::kubernetes::{DEFAULT_SERVICE_ACCOUNT_DIR, KubernetesApi};
use warren_secrets::{SecretSource, SecretsConfig, VaultConfig, load_site_key};

use super::{
    AgentConfig, AllowListSource, ConfigOverrides, ConfigSource, EgressSection, MAX_TUNNELS,
    QuickStartResource, ReloadableConfig, SiteKeyArgument, approved_targets, commands, folders,
    protected_paths, secrets,
};

/// The smallest `audit_log.max_size`, in bytes.
const MIN_AUDIT_LOG_SIZE: u64 = 64 << 20;

/// Reads and validates the config. On a reload, `running` is the config that the agent started
/// with.
pub(super) fn load(
    source: ConfigSource,
    running: Option<&AgentConfig>,
) -> Result<AgentConfig, ConfigError> {
    let origin = match &source.file {
        Some(path) => path.display().to_string(),
        None => "agent configuration".to_owned(),
    };
    let text = match &source.file {
        Some(path) => text_file::read(path).map_err(|error| {
            ConfigError::for_document(
                &origin,
                format_args!("failed to read the config file: {error}"),
            )
        })?,
        None => String::new(),
    };

    let mut keys = source.overrides.keys.clone();
    keys.add(
        json!({"site_key": source.overrides.site_key.as_ref().and_then(SiteKeyArgument::file)}),
    );

    keys.read_file(&origin, &text, |root| {
        complete_document(root, &source.overrides);
        let config = root.read::<AgentConfig>();
        let reloadable = root.read::<ReloadableConfig>();
        let mut config = AgentConfig {
            reloadable: reloadable?,
            source,
            ..config?
        };

        validate_agent(&mut config, root);
        validate_reloadable(&mut config.reloadable, root);
        config.reloadable.bandwidth = config.limits.bandwidth;
        config.reloadable.log_filter.clone_from(&config.log.filter);

        apply_environment(&mut config, root, running);
        protected_paths::protect_agent_files(&mut config, running, root.problems());
        Some(config)
    })
}

/// Expands the short forms, and takes a missing `kubernetes.api_server` from the environment.
fn complete_document(root: &mut SectionReader<'_>, overrides: &ConfigOverrides) {
    root.expand_short_form("proxy", "url");
    root.expand_labels("labels");
    if let Some(kubernetes @ Value::Object(_)) = root.get_mut("kubernetes")
        && kubernetes["api_server"].is_null()
    {
        kubernetes["api_server"] = json!(overrides.kubernetes_api_server);
    }
}

fn validate_agent(config: &mut AgentConfig, root: &SectionReader<'_>) {
    if config.gateways.is_empty() {
        root.report(
            "gateways",
            "required: at least one gateway URL, such as https://gateway.example.com",
        );
    }

    root.check("ca", check_ca_file);
    root.check("extra_ca", check_ca_file);
    if config.audit_log.max_size.0 < MIN_AUDIT_LOG_SIZE {
        root.report("audit_log.max_size", "must be at least 64MiB");
    }

    root.check("name", check_agent_name);
    if !root.has("name") {
        config.name = default_agent_name();
    }

    config.max_tunnels = config.tunnels;
    if !root.has("tunnels") {
        config.tunnels = config.gateways.len().clamp(config.tunnels, MAX_TUNNELS);
        config.max_tunnels = MAX_TUNNELS;
    }

    if config.labels.len() > MAX_LABELS {
        root.report(
            "labels",
            format!(
                "too many labels ({}); the limit is {MAX_LABELS}",
                config.labels.len()
            ),
        );
    }
    if config.peer_listen.0.is_none() && !config.peer_relay {
        root.report(
            "peer_listen",
            "cannot be `off` while `peer_relay` is false: peers could not reach the agent",
        );
    }

    // The CLI and the API use the slug form.
    let name = match Name::slugify(&config.name) {
        Ok(name) => name,
        Err(error) => return root.report("name", error),
    };
    config.name = name.to_string();

    if let Some(app) = &config.app_section {
        match Target::new(&app.host, app.port) {
            Ok(target) => config.app = Some(QuickStartResource { name, target }),
            Err(error) => root.report("app.host", error),
        }
    }
}

fn validate_reloadable(config: &mut ReloadableConfig, root: &SectionReader<'_>) {
    root.reject_empty_list("egress.allow", EgressRules::EMPTY_ALLOW_ADVICE);
    root.reject_empty_list(
        "egress.peers",
        "list the addresses of the other agents, or remove the key",
    );

    let names = egress_rules(&config.egress_section).denied_names().count();
    if names > MAX_DENIED_NAMES {
        root.report(
            "egress.deny",
            format!(
                "too many hostnames ({names}); the limit is {MAX_DENIED_NAMES}, so use CIDR ranges instead"
            ),
        );
    }

    if config.health_check.timeout > config.health_check.interval {
        root.report(
            "health_check.timeout",
            "must not exceed health_check.interval",
        );
    }

    let ipv4 = config
        .source_addresses
        .iter()
        .filter(|address| address.is_ipv4())
        .count();
    if ipv4 > 1 || config.source_addresses.len() - ipv4 > 1 {
        root.report(
            "source_address",
            "must have at most one IPv4 address and one IPv6 address",
        );
    }

    config.commands = commands::build_command_sets(root, &config.command_sections);
    config.folders = folders::build_folders(root, &config.folder_sections);
    if let Some(vault) = &mut config.vault {
        vault.validate(&root.section("vault"));
    }
}

/// Applies the overrides that do not simply replace a key, and builds the settings that depend on
/// them.
fn apply_environment(
    config: &mut AgentConfig,
    root: &SectionReader<'_>,
    running: Option<&AgentConfig>,
) {
    resolve_egress_policy(config, root);

    let overrides = &config.source.overrides;
    if overrides.require_egress_policy && config.reloadable.egress.allow.is_empty() {
        root.report("egress.allow", EgressRules::CHOICE_ADVICE);
    }

    config.proxy.resolve(root, overrides);

    config.kubernetes_api = match (&config.kubernetes, overrides.kubernetes_api_server.clone()) {
        (Some(section), _) => Some(section.api()),
        (None, server) => server.map(|server| KubernetesApi {
            server,
            service_account_dir: DEFAULT_SERVICE_ACCOUNT_DIR.into(),
        }),
    };
    if config.ca_config_map.is_some() && config.kubernetes_api.is_none() {
        root.report(
            "ca_config_map",
            "requires KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT to be set",
        );
    }

    config.reloadable.secrets = Arc::new(build_secrets_config(config, root, running));
}

fn build_secrets_config(
    config: &mut AgentConfig,
    root: &SectionReader<'_>,
    running: Option<&AgentConfig>,
) -> SecretsConfig {
    let overrides = &config.source.overrides;
    let reloadable = &mut config.reloadable;
    let site_key = read_site_key(reloadable, root, overrides);
    let local = secrets::build_secrets(root, &reloadable.secret_sections);
    if !root.has("vault")
        && local
            .values()
            .any(|secret| matches!(secret.source, SecretSource::Vault(_)))
    {
        root.report(
            "vault",
            "required because `secrets` refers to Vault; set at least vault.address",
        );
    }

    // A new proxy takes effect only after a restart. Giving it to Vault now would drop the cache
    // and leases.
    let proxy = running
        .map_or(&config.proxy, |running| &running.proxy)
        .via_proxy();
    let vault = reloadable
        .vault
        .clone()
        .map(|vault| Arc::new(VaultConfig { proxy, ..vault }));

    SecretsConfig {
        local,
        site_key: site_key.map(Arc::new),
        vault,
    }
}

/// Completes the `egress` section, so that a dump shows the effective policy, and derives the rules
/// from it.
fn resolve_egress_policy(config: &mut AgentConfig, root: &SectionReader<'_>) {
    allow_only_quick_start_target(config);
    allow_only_loopback_for_local_gateways(config);
    add_approved_targets(config, root);

    let reloadable = &mut config.reloadable;
    reloadable.egress = egress_rules(&reloadable.egress_section);
    reloadable.allowed_peers = reloadable.egress_section.peers.clone();
}

fn egress_rules(section: &EgressSection) -> EgressRules {
    EgressRules {
        allow: section.allow.clone(),
        deny: section.deny.clone(),
    }
}

fn builtin_pattern(text: &'static str) -> DestinationPattern {
    text.parse().expect("built-in patterns are valid")
}

/// Limits a quick-start agent to its own target, unless the site has written an allow list.
fn allow_only_quick_start_target(config: &mut AgentConfig) {
    let egress = &mut config.reloadable.egress_section;
    if !egress.allow.is_empty() {
        return;
    }
    let Some(app) = &config.app else {
        return;
    };

    match app.target.to_string().parse() {
        Ok(pattern) => egress.allow.push(pattern),
        Err(_) => egress.deny.push(builtin_pattern("*")),
    }

    // Peers are still dialed at any port, as they are without a policy.
    if egress.peers.is_empty() {
        egress.peers.push(builtin_pattern("*"));
    }
}

/// Without an allow list, gateways on this host can reach only what they could reach anyway.
fn allow_only_loopback_for_local_gateways(config: &mut AgentConfig) {
    let are_gateways_local = config.gateways.iter().all(|url| {
        url.host() == "localhost" || url.host().parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    });

    let allow = &mut config.reloadable.egress_section.allow;
    if allow.is_empty() && are_gateways_local {
        allow.extend(["127.0.0.0/8", "::1"].map(builtin_pattern));
    }
}

/// Adds the site's approvals to an allow list that is not in the config file.
fn add_approved_targets(config: &mut AgentConfig, root: &SectionReader<'_>) {
    let is_overridden = config.source.overrides.keys.0.contains_key("egress.allow");
    if root.has("egress.allow") && !is_overridden {
        return;
    }

    let reloadable = &mut config.reloadable;
    reloadable.allow_list_source = AllowListSource::Startup;
    // Approvals extend the site's choice of a policy. They do not replace it.
    if reloadable.egress_section.allow.is_empty() {
        return;
    }

    match approved_targets::load(&config.data_dir) {
        Ok(approved) => reloadable.egress_section.allow.extend(approved),
        Err(error) => {
            let path = approved_targets::path(&config.data_dir);
            root.report(
                "data_dir",
                format!("failed to read `{}`: {error}", path.display()),
            );
        }
    }
}

fn read_site_key(
    config: &mut ReloadableConfig,
    root: &SectionReader<'_>,
    overrides: &ConfigOverrides,
) -> Option<SiteKey> {
    if let Some(text) = overrides
        .site_key
        .as_ref()
        .and_then(SiteKeyArgument::inline)
    {
        config.site_key_file = None;
        root.problems().mark_overridden("site_key");
        return SiteKey::from_text(text)
            .map_err(|error| root.report("site_key", error))
            .ok();
    }
    load_site_key(config.site_key_file.as_ref()?)
        .map_err(|error| root.report("site_key", error))
        .ok()
}

fn check_agent_name(name: &str) -> Result<(), String> {
    const MAX_NAME_LEN: usize = 253;
    if name.len() > MAX_NAME_LEN {
        return Err(format!("must be 1 to {MAX_NAME_LEN} bytes long"));
    }

    // Dropping letters could give two agents, or their quick-start resources, the same name.
    if let Ok(slug) = Name::slugify(name)
        && count_alphanumeric(slug.as_str()) < count_alphanumeric(name)
    {
        return Err(format!(
            "must be at most {} characters long and use only ASCII letters",
            Name::MAX_LEN
        ));
    }
    Ok(())
}

fn count_alphanumeric(text: &str) -> usize {
    text.chars().filter(|c| c.is_alphanumeric()).count()
}

fn default_agent_name() -> String {
    let hostname = system_hostname()
        .map(|name| name.trim().to_owned())
        .unwrap_or_default();
    if hostname.is_empty() {
        "agent".to_owned()
    } else {
        hostname
    }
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
