//! `warren gateway install` and `uninstall`: manage a gateway as a systemd service.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::{Map, Value};
use warren_fs::text_file;
use warren_gateway::{
    GatewayConfig,
    config::{GatewayOverrides, StoreLocation},
};
use warren_process::serve::{GatewaySettings, gateway_overrides};
use warren_terminal::{
    exit::CliError,
    files::shell_quote,
    output::{self, OutputFormat, print_stderr},
    value_parsers::parse_timeout,
};
use zeroize::Zeroizing;

use super::{
    apply::{Installer, ServiceReadyFile},
    describe,
    detect::HostState,
    paths::InstallPaths,
    plan,
    settings::{self, MergedSettings, parse_mapping},
    uninstall_plan::{UninstallOptions, plan_uninstall},
};

mod doctor;

#[derive(Debug, Subcommand)]
pub enum GatewayServiceCommand {
    /// Install the gateway as a systemd service, start it and wait until it is ready
    ///
    /// Creates the `warren` user, writes your settings to /etc/warren/gateway.yaml, and installs
    /// the binary and a hardened systemd unit. An operator key or a store password in a home
    /// directory or a temporary directory is copied to /etc/warren.
    ///
    /// Run the command again to upgrade or repair the installation. The gateway's keys, database
    /// and existing settings are preserved. Changing an existing setting requires --force.
    Install(Box<GatewayInstallArgs>),
    /// Switch the running gateway to its current binary and config file without interrupting a
    /// session
    ///
    /// Replace the binary first, at the path from which the gateway was started. A new process
    /// takes over, and the old one exits when its sessions have ended, after 24 hours at most. If
    /// the new process does not become ready, the old one carries on and this command fails.
    /// SIGUSR2 does the same.
    #[command(
        after_help = "Examples:\n  sudo warren gateway upgrade\n  warren gateway upgrade --data-dir ./gateway"
    )]
    Upgrade(warren_process::serve::hot_restart::command::UpgradeArgs),
    /// Check that callers can resolve the gateway's names and verify its certificate
    ///
    /// Run this on the gateway's host. It connects to the running gateway as a caller would, once
    /// for each name, and exits with code 1 if a check fails.
    #[command(after_help = "Example:\n  sudo warren gateway doctor")]
    Doctor(doctor::GatewayDoctorArgs),
    /// Stop and remove the gateway service, keeping its config file, keys and database
    Uninstall(InstallMode),
}

/// Flags of `warren gateway install`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  warren gateway install --public-url https://gateway.example.com
  warren gateway install

Exit codes:
  0  Success
  1  An installation step failed
  2  Invalid configuration
  3  Refused (not run as root, or conflicting installation)
  4  The service is running but not ready, or systemd is not available")]
pub struct GatewayInstallArgs {
    #[command(flatten)]
    settings: GatewaySettings,
    /// YAML file with additional settings; flags take precedence
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Install the service without starting it
    #[arg(long)]
    no_start: bool,
    /// How long to wait for the service to become ready [default: 60s]
    #[arg(long, value_name = "DURATION", default_value = "60s", hide_default_value = true, value_parser = parse_timeout)]
    wait: Duration,
    /// Overwrite a conflicting installation; settings that you do not specify are kept
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    mode: InstallMode,
}

#[derive(Debug, Args)]
pub struct InstallMode {
    /// Print the planned changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Alternative root directory, for tests
    #[arg(long, hide = true, value_name = "DIR")]
    root: Option<PathBuf>,
}

/// The JSON output of `gateway install` and `gateway uninstall`.
#[derive(Debug, Default, Serialize)]
struct GatewayInstallOutput<'a> {
    unit: &'a str,
    changes: &'a [String],
    ready: bool,
    url: Option<&'a str>,
    ca: Option<&'a str>,
    token: Option<&'a str>,
}

pub async fn run(command: GatewayServiceCommand, format: OutputFormat) -> anyhow::Result<()> {
    match command {
        GatewayServiceCommand::Install(args) => install(*args, format).await,
        GatewayServiceCommand::Upgrade(args) => {
            let default_dir = GatewayConfig::default().data_dir;
            warren_process::serve::hot_restart::command::run(&args, "gateway", &default_dir, format)
        }
        GatewayServiceCommand::Doctor(args) => doctor::run(&args, format).await,
        GatewayServiceCommand::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(args: GatewayInstallArgs, format: OutputFormat) -> anyhow::Result<()> {
    let installer = Installer::new(InstallPaths::gateway(), args.mode.root, args.mode.dry_run)?;
    let Installer { machine, paths } = &installer;

    let existing = installer.read_config()?;
    let file = args
        .config
        .as_deref()
        .map(settings::read_config)
        .transpose()?;
    let settings = merge_settings(
        paths,
        &gateway_overrides(&args.settings)?,
        file.as_ref(),
        existing.as_deref(),
    )?;
    let config =
        GatewayConfig::parse("gateway configuration", &settings.text, &Default::default())?;
    doctor::print_warnings(&config);

    let host = HostState::detect(machine, paths, &settings.data_dir).await?;
    let options = plan::InstallOptions {
        settings,
        token: None,
        start: !args.no_start,
        force: args.force,
        re_enroll: false,
    };
    let plan = plan::plan_install(paths, &options, &host)?;
    if args.mode.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }

    let ready = installer.apply(&plan, args.wait).await?;
    print_install_result(paths, &plan.changes, ready.as_ref(), format)
}

fn print_install_result(
    paths: &InstallPaths,
    changes: &[String],
    ready: Option<&ServiceReadyFile>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let unit = paths.unit();
    if changes.is_empty() {
        print_stderr("  no changes");
    }

    let text = match ready {
        Some(ready) => describe_running_gateway(paths, ready),
        None => format!("Installed but not started. To start it, run: systemctl start {unit}"),
    };

    let view = GatewayInstallOutput {
        unit: &unit,
        changes,
        ready: ready.is_some(),
        url: ready.map(|ready| ready.url.as_str()),
        ca: ready.map(|ready| ready.ca.as_str()),
        token: ready.map(|ready| ready.token.as_str()),
    };
    format.show_result(&view, text)
}

fn describe_running_gateway(paths: &InstallPaths, ready: &ServiceReadyFile) -> String {
    let ServiceReadyFile { url, ca, token, .. } = ready;

    let admin_advice = if Path::new(token).exists() {
        // The service has written these, and root will paste them.
        format!(
            "To administer it, run as root:\n  export WARREN_API={} WARREN_CA={} WARREN_TOKEN=@{}",
            shell_quote(url),
            shell_quote(ca),
            shell_quote(token)
        )
    } else {
        "The admin token is on the first gateway of this store.".to_owned()
    };

    format!(
        "The gateway is running at {url}\n  Config file: {}\n  Logs: journalctl -u {}\n{admin_advice}",
        paths.config().display(),
        paths.unit()
    )
}

async fn uninstall(mode: InstallMode, format: OutputFormat) -> anyhow::Result<()> {
    let installer = Installer::new(InstallPaths::gateway(), mode.root, mode.dry_run)?;
    let Installer { machine, paths } = &installer;

    let data_dir = installer.data_dir()?;
    let host = HostState::detect(machine, paths, &data_dir).await?;
    let plan = plan_uninstall(paths, &UninstallOptions::default(), &host)?;
    if mode.dry_run {
        return output::print(&describe::describe_plan(&plan));
    }

    installer.apply(&plan, Duration::ZERO).await?;
    let unit = paths.unit();
    let text = if plan.changes.is_empty() {
        format!("{unit} is not installed. No changes made.")
    } else {
        format!(
            "Uninstalled. The data directory ({}) and config file ({}) were kept.",
            data_dir.display(),
            paths.config().display()
        )
    };

    let view = GatewayInstallOutput {
        unit: &unit,
        changes: &plan.changes,
        ..Default::default()
    };
    format.show_result(&view, text)
}

/// Merges the flags and the `--config` file into the existing settings, and validates the result.
pub(super) fn merge_settings(
    paths: &InstallPaths,
    overrides: &GatewayOverrides,
    file: Option<&settings::ConfigFile>,
    existing: Option<&str>,
) -> anyhow::Result<MergedSettings> {
    if overrides.store_password.is_some() {
        return Err(inherited_secret_error("--store-password-file").into());
    }
    if overrides.operator_key.is_some() {
        return Err(inherited_secret_error("--operator-key-file").into());
    }

    let origin = paths.config().display().to_string();
    let old = parse_mapping(&origin, existing.unwrap_or_default())?;
    let flags = overrides.keys.clone();
    let mut incoming = settings::parse_incoming(file)?;
    flags.apply_to(&mut incoming);
    settings::make_paths_absolute::<GatewayConfig>(&mut incoming);

    let secret_copies = copy_hidden_secrets(paths, &mut incoming)?;
    if let Some(store) = incoming["store"].as_str()
        && let Ok(StoreLocation::Postgres(url)) = store.parse()
        && url.has_password()
    {
        let message = "the store URL must not contain a password; use --store-password-file FILE";
        return Err(CliError::usage(message).into());
    }

    let merged = merge_sections(old.clone(), incoming);
    let yaml = settings::to_yaml(&merged)?;
    let checked =
        GatewayConfig::parse("gateway configuration", &yaml, &GatewayOverrides::default())
            .map_err(|error| settings::locate_errors(error, file, &origin, existing, flags))?;

    let settings = MergedSettings::new("gateway", existing, &old, &merged, checked.data_dir)?;
    Ok(MergedSettings {
        secret_copies,
        ..settings
    })
}

fn inherited_secret_error(flag: &str) -> CliError {
    CliError::usage(format!(
        "the service does not inherit secrets from your environment; use {flag} FILE"
    ))
}

/// Reads the secret files that the service could not access, such as those in a home directory,
/// and makes `settings` refer to their copies.
fn copy_hidden_secrets(
    paths: &InstallPaths,
    settings: &mut Value,
) -> anyhow::Result<Vec<(PathBuf, Zeroizing<String>)>> {
    let mut copies = Vec::new();
    for (key, copy) in [
        ("/operator_key_file", paths.operator_key()),
        ("/store_password_file", paths.store_password()),
    ] {
        if let Some(Value::String(path)) = settings.pointer_mut(key)
            && plan::is_hidden_from_service(Path::new(path))
        {
            let text = text_file::read(Path::new(path));
            let text = text.with_context(|| format!("failed to read `{path}`"))?;
            *path = copy.display().to_string();
            copies.push((copy, Zeroizing::new(text)));
        }
    }
    Ok(copies)
}

/// Adds the settings in `incoming`. A section that both have is merged key by key.
fn merge_sections(mut settings: Map<String, Value>, incoming: Value) -> Map<String, Value> {
    let Value::Object(incoming) = incoming else {
        return settings;
    };
    for (key, value) in incoming {
        match (settings.entry(key).or_insert(Value::Null), value) {
            (Value::Object(section), Value::Object(new)) => section.extend(new),
            (old, new) => *old = new,
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn merged_settings(overrides: GatewayOverrides, existing: Option<&str>) -> MergedSettings {
        merge_settings(&InstallPaths::gateway(), &overrides, None, existing).unwrap()
    }

    #[test]
    fn config_file_contains_only_explicit_settings() {
        // An explicit value is written even if it equals the default.
        let flags = GatewayOverrides::default().with(json!({
            "public_url": "https://gateway.example.com",
            "ingress.host": "10.0.0.7",
            "drain_timeout": "30s",
        }));
        let first = merged_settings(flags, None);
        assert!(
            first.text.ends_with(
                "drain_timeout: 30s\ningress:\n  host: \"10.0.0.7\"\npublic_url: https://gateway.example.com\n"
            ),
            "{}",
            first.text
        );
        let same = merged_settings(GatewayOverrides::default(), Some(&first.text));
        assert_eq!((same.text, same.changes.len()), (first.text.clone(), 0));
        let other = GatewayOverrides::default()
            .with(json!({"public_url": "https://other.example.com", "domain": "apps.example.com"}));
        let other = merged_settings(other, Some(&first.text));
        assert_eq!(other.conflicts.len(), 1, "{:?}", other.conflicts);
        assert_eq!(other.changes.len(), 2, "{:?}", other.changes);
        assert!(other.text.contains("10.0.0.7"), "{}", other.text);
    }

    #[test]
    fn relative_paths_are_made_absolute() {
        let flags = GatewayOverrides::default()
            .with(json!({"store": "sqlite:own.db", "caller_cert": "key"}))
            .with(json!({"audit_log": "audit", "access_log": "access", "apply.file": "setup"}));
        let text = merged_settings(flags, None).text;
        let cwd = std::env::current_dir().unwrap();
        for part in [
            format!("sqlite:{}/own.db", cwd.display()),
            format!("{}/key", cwd.display()),
            format!("{}/audit", cwd.display()),
            format!("{}/access", cwd.display()),
            format!("{}/setup", cwd.display()),
        ] {
            assert!(text.contains(&part), "{part} in {text}");
        }
    }

    #[test]
    fn only_secrets_that_the_service_cannot_access_are_copied() {
        let key = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        std::fs::write(&key, "hush").unwrap();
        let flags = GatewayOverrides::default().with(json!({
            "store": "postgres://warren@db/warren",
            "store_password_file": "/run/secrets/db",
            "operator_key_file": key.path(),
        }));
        let settings = merged_settings(flags, None);
        let copy = "/etc/warren/gateway.operator-key";
        assert_eq!(
            settings.secret_copies,
            [(copy.into(), Zeroizing::new("hush".to_owned()))]
        );
        assert!(settings.text.contains(copy), "{}", settings.text);
        assert!(settings.text.contains("/run/secrets/db"));
    }

    #[test]
    fn errors_name_the_file_and_line_or_the_flag() {
        let flags = GatewayOverrides::default().with(json!({"listen": "x"}));
        let file = settings::ConfigFile {
            name: "new.yaml".to_owned(),
            text: "listen: 0.0.0.0:1\ndrain: 1s\n".to_owned(),
        };
        let error = merge_settings(
            &InstallPaths::gateway(),
            &flags,
            Some(&file),
            Some("\n\nmetricz: x\n"),
        )
        .unwrap_err();
        for part in [
            "new.yaml, line 2: drain:",
            "gateway.yaml, line 3: metricz:",
            "variable: listen:",
        ] {
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn inline_secrets_are_rejected() {
        let flags = GatewayOverrides {
            store_password: Some("hush".into()),
            ..GatewayOverrides::default()
        };
        let with_url = GatewayOverrides::default().with(json!({"store": "postgres://w:hush@db/w"}));
        for flags in [flags, with_url] {
            let message = merge_settings(&InstallPaths::gateway(), &flags, None, None)
                .unwrap_err()
                .to_string();
            assert!(
                message.contains("--store-password-file") && !message.contains("hush"),
                "{message}"
            );
        }
    }
}
