//! `warren gateway install` and `uninstall`: manage a gateway as a systemd service.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::{Map, Value};
use warren_gateway::{
    GatewayConfig,
    config::{Overrides, StoreLocation},
};

use super::{
    act::{Acting, Serving},
    found::Found,
    is_agents, leave,
    machine::Machine,
    paths::InstallPaths,
    plan,
    settings::{self, Settings, absolute, changes, header, object, whole_header},
    show, text_of,
};
use crate::{
    exit::Failure,
    output::{self, Format, talk},
    serve::{GatewaySettings, gateway_overrides},
    value_parsers::parse_timeout,
};

#[derive(Debug, Subcommand)]
pub(crate) enum GatewayVerb {
    /// Install the gateway as a systemd service, start it and wait until it is ready
    ///
    /// Creates the `warren` user, writes your settings to /etc/warren/gateway.yaml, and installs the binary and a
    /// hardened systemd unit.
    ///
    /// Run the command again to upgrade or repair the installation. The gateway's keys, database and existing settings
    /// are preserved. Changing an existing setting requires --force.
    Install(Box<InstallArgs>),
    /// Stop and remove the gateway service, keeping its config file, keys and database
    Uninstall(UninstallArgs),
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
pub(crate) struct InstallArgs {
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
    how: How,
}

/// Flags of `warren gateway uninstall`.
#[derive(Debug, Args)]
pub(crate) struct UninstallArgs {
    #[command(flatten)]
    how: How,
}

#[derive(Debug, Args)]
struct How {
    /// Print the planned changes without making them
    #[arg(long)]
    dry_run: bool,
    /// Alternative root directory, for tests
    #[arg(long, hide = true, value_name = "DIR")]
    root: Option<PathBuf>,
}

/// The JSON output of both commands.
#[derive(Debug, Serialize)]
struct Done<'a> {
    unit: &'a str,
    changes: &'a [String],
    ready: bool,
    url: Option<&'a str>,
    ca: Option<&'a str>,
    token: Option<&'a str>,
}

pub(crate) async fn run(verb: GatewayVerb, format: Format) -> anyhow::Result<()> {
    match verb {
        GatewayVerb::Install(args) => install(*args, format).await,
        GatewayVerb::Uninstall(args) => uninstall(args, format).await,
    }
}

async fn install(args: InstallArgs, format: Format) -> anyhow::Result<()> {
    let (machine, paths) = where_it_is(&args.how)?;
    let there = text_of(&machine, &paths.config())?;
    let given = args.config.as_deref().map(settings::read_config).transpose()?;
    let settings = settle(&paths, &gateway_overrides(&args.settings)?, given.as_ref(), there.as_deref())?;
    let data_dir = settings.data_dir.clone();
    let found = Found::gather(&machine, &paths, &data_dir).await?;
    let wish = plan::Wish { settings, token: None, start: !args.no_start, force: args.force, anew: false };
    let plan = plan::install(&paths, &wish, &found)?;
    if args.how.dry_run {
        return output::print(&show::whole(&plan));
    }
    let acting =
        Acting { machine: &machine, paths: &paths, wait: args.wait, data_dir: &data_dir, agent: None };
    let serving = acting.carry_out(&plan).await?;
    told(&paths, &plan.changes, serving.as_ref(), format)
}

fn told(
    paths: &InstallPaths,
    changes: &[String],
    serving: Option<&Serving>,
    format: Format,
) -> anyhow::Result<()> {
    let unit = paths.unit();
    for change in changes {
        talk(format_args!("  changed: {change}"));
    }
    if changes.is_empty() {
        talk("  no changes");
    }
    let fact = |read: fn(&Serving) -> &str| serving.map(read);
    let (url, ca, token) =
        (fact(|serving| &serving.url), fact(|serving| &serving.ca), fact(|serving| &serving.token));
    let text = match (url, ca, token) {
        (Some(url), Some(ca), Some(token)) => format!(
            "The gateway is running at {url}\n  Config file: {}\n  Logs: journalctl -u {unit}\nTo administer it, run as root:\n  export WARREN_API={url} WARREN_CA={ca} WARREN_TOKEN=@{token}",
            paths.config().display()
        ),
        _ => format!("Installed but not started. To start it, run: systemctl start {unit}"),
    };
    format.done(&Done { unit: &unit, changes, ready: serving.is_some(), url, ca, token }, text)
}

async fn uninstall(args: UninstallArgs, format: Format) -> anyhow::Result<()> {
    let (machine, paths) = where_it_is(&args.how)?;
    let data_dir = settings::data_dir(&paths, &text_of(&machine, &paths.config())?.unwrap_or_default())?;
    let found = Found::gather(&machine, &paths, &data_dir).await?;
    let wish = leave::Wish {
        leave: false,
        purge: false,
        data_is_agents: is_agents(&machine.real(&data_dir))?,
        data_dir: data_dir.clone(),
    };
    let plan = leave::uninstall(&paths, &wish, &found)?;
    if args.how.dry_run {
        return output::print(&show::whole(&plan));
    }
    let acting =
        Acting { machine: &machine, paths: &paths, wait: Duration::ZERO, data_dir: &data_dir, agent: None };
    acting.carry_out(&plan).await?;
    for change in &plan.changes {
        talk(format_args!("  changed: {change}"));
    }
    let unit = paths.unit();
    let text = match plan.changes.is_empty() {
        true => format!("{unit} is not installed. No changes made."),
        false => format!(
            "Uninstalled. The data directory ({}) and config file ({}) were kept.",
            data_dir.display(),
            paths.config().display()
        ),
    };
    format.done(
        &Done { unit: &unit, changes: &plan.changes, ready: false, url: None, ca: None, token: None },
        text,
    )
}

fn where_it_is(how: &How) -> anyhow::Result<(Machine, InstallPaths)> {
    let paths = InstallPaths::gateway();
    let machine = Machine::new(how.root.clone(), paths.user());
    if !how.dry_run {
        machine.check()?;
    }
    Ok((machine, paths))
}

/// Merges the flags and the `--config` file into the existing settings, and validates the result.
pub(super) fn settle(
    paths: &InstallPaths,
    overrides: &Overrides,
    file: Option<&(String, String)>,
    there: Option<&str>,
) -> anyhow::Result<Settings> {
    let secret = [
        (overrides.store_password.is_some(), "--store-password-file"),
        (overrides.operator_key.is_some(), "--operator-key-file"),
    ];
    if let Some((_, flag)) = secret.into_iter().find(|(is_given, _)| *is_given) {
        let told = format!("the service does not inherit secrets from your environment; use {flag} FILE");
        return Err(Failure::usage(told).into());
    }
    let origin = paths.config().display().to_string();
    let old = object(&origin, there.unwrap_or_default())?;
    let mut given = flat(&file.map(|(name, text)| object(name, text)).transpose()?.unwrap_or_default());
    given.extend(flags(overrides));
    whole_paths(&mut given);
    let has_password =
        |url: &str| matches!(url.parse(), Ok(StoreLocation::Postgres(url)) if url.has_password());
    if given.get("/store").and_then(Value::as_str).is_some_and(has_password) {
        let told = "the store URL must not contain a password; use --store-password-file FILE";
        return Err(Failure::usage(told).into());
    }
    let mut merged = flat(&old);
    merged.extend(given);
    let merged = nested(merged);
    let yaml = serde_saphyr::to_string(&Value::Object(merged.clone()))
        .context("failed to serialize the configuration")?;
    let checked =
        GatewayConfig::parse("gateway configuration", &yaml, &Overrides::default()).map_err(|error| {
            let flag_paths: Vec<_> =
                flags(overrides).keys().map(|path| path[1..].replace('/', ".")).collect();
            settings::locate(error, file, &origin, there, &flag_paths)
        })?;
    let (changes, conflicts) = if old.is_empty() { Default::default() } else { changes(&old, &merged) };
    let text = match there {
        // Nothing changed, so keep the user's comments and formatting.
        Some(there) if old == merged => there.to_owned(),
        _ => format!("{}{yaml}", header("gateway", "Restart the service to apply changes")),
    };
    Ok(Settings { text, changes, conflicts, data_dir: checked.data_dir, ca: None, site_key: None })
}

/// Returns the settings from flags and environment variables.
fn flags(given: &Overrides) -> Flat {
    let path = |path: &Option<PathBuf>| path.as_deref().map(|path| path.display().to_string());
    let texts = [
        ("/data_dir", path(&given.data_dir)),
        ("/listen", given.listen.clone()),
        ("/public_url", given.public_url.clone()),
        ("/domain", given.domain.clone()),
        ("/caller_cert", path(&given.caller_cert)),
        ("/caller_key", path(&given.caller_key)),
        ("/internal_url", given.internal_url.clone()),
        ("/metrics", given.metrics.clone()),
        ("/store", given.store.clone()),
        ("/store_password_file", path(&given.store_password_file)),
        ("/ingress/host", given.ingress_host.clone()),
        ("/ingress/ports", given.ingress_ports.clone()),
        ("/operator_key_file", path(&given.operator_key_file)),
        ("/drain_timeout", given.drain_timeout.clone()),
        ("/threads", given.threads.clone()),
        ("/log/filter", given.log_filter.clone()),
        ("/log/format", given.log_format.clone()),
        ("/otlp/endpoint", given.otlp.endpoint.clone()),
        ("/otlp/sample_ratio", given.otlp.sample_ratio.clone()),
        ("/otlp/ca", path(&given.otlp.ca)),
    ];
    let number = |text: String| text.parse::<u64>().map_or_else(|_| Value::from(text), Value::from);
    let mut flat: Flat =
        texts.into_iter().filter_map(|(key, text)| Some((key.to_owned(), number(text?)))).collect();
    for (key, list) in [("/aliases", &given.aliases), ("/otlp/headers", &given.otlp.headers)] {
        if !list.is_empty() {
            flat.insert(key.to_owned(), list.clone().into());
        }
    }
    flat
}

/// Makes paths absolute, because the service has a different working directory.
fn whole_paths(flat: &mut Flat) {
    let paths = [
        "/data_dir",
        "/caller_cert",
        "/caller_key",
        "/store_password_file",
        "/operator_key_file",
        "/otlp/ca",
    ];
    for path in paths {
        if let Some(Value::String(path)) = flat.get_mut(path) {
            *path = absolute(Path::new(path)).display().to_string();
        }
    }
    if let Some(Value::String(store)) = flat.get_mut("/store")
        && let Some(path) = store.strip_prefix("sqlite:")
    {
        *store = format!("sqlite:{}", absolute(Path::new(path)).display());
    }
    if let Some(Value::Array(headers)) = flat.get_mut("/otlp/headers") {
        for header in headers {
            *header = header.as_str().map(whole_header).into();
        }
    }
}

/// Settings keyed by path, such as `/ingress/host`.
type Flat = BTreeMap<String, Value>;

fn flat(settings: &Map<String, Value>) -> Flat {
    let mut flat = Flat::new();
    for (key, value) in settings {
        match value {
            Value::Object(inner) => {
                flat.extend(inner.iter().map(|(name, value)| (format!("/{key}/{name}"), value.clone())));
            }
            value => drop(flat.insert(format!("/{key}"), value.clone())),
        }
    }
    flat
}

fn nested(flat: Flat) -> Map<String, Value> {
    let mut settings = Map::new();
    for (path, value) in flat {
        match path.trim_start_matches('/').split_once('/') {
            None => drop(settings.insert(path.trim_start_matches('/').to_owned(), value)),
            Some((key, name)) => {
                let inner = settings.entry(key.to_owned()).or_insert_with(|| Map::new().into());
                if let Value::Object(inner) = inner {
                    inner.insert(name.to_owned(), value);
                }
            }
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settled(overrides: Overrides, there: Option<&str>) -> Settings {
        settle(&InstallPaths::gateway(), &overrides, None, there).unwrap()
    }

    #[test]
    fn only_what_was_given_stands_in_the_file() {
        let given = Overrides {
            public_url: Some("https://gateway.example.com".into()),
            ingress_host: Some("10.0.0.7".into()),
            ready_file: Some("/run/x".into()),
            // An explicit value is written even if it equals the default.
            drain_timeout: Some("30s".into()),
            ..Overrides::default()
        };
        let first = settled(given, None);
        assert!(
            first.text.ends_with(
                "drain_timeout: 30s\ningress:\n  host: \"10.0.0.7\"\npublic_url: https://gateway.example.com\n"
            ),
            "{}",
            first.text
        );
        let same = settled(Overrides::default(), Some(&first.text));
        assert_eq!((same.text, same.changes.len()), (first.text.clone(), 0));
        let other = Overrides {
            public_url: Some("https://other.example.com".into()),
            domain: Some("apps.example.com".into()),
            ..Overrides::default()
        };
        let other = settled(other, Some(&first.text));
        assert_eq!(other.conflicts.len(), 1, "{:?}", other.conflicts);
        assert_eq!(other.changes.len(), 2, "{:?}", other.changes);
        assert!(other.text.contains("10.0.0.7"), "{}", other.text);
    }

    #[test]
    fn the_service_finds_files_that_were_named_from_here() {
        let given = Overrides {
            store: Some("sqlite:own.db".into()),
            operator_key_file: Some("key".into()),
            ..Overrides::default()
        };
        let text = settled(given, None).text;
        let here = std::env::current_dir().unwrap();
        for part in [format!("sqlite:{}/own.db", here.display()), format!("{}/key", here.display())] {
            assert!(text.contains(&part), "{part} in {text}");
        }
    }

    #[test]
    fn errors_name_the_file_and_line_or_the_flag() {
        let flags = Overrides { listen: Some("x".into()), ..Overrides::default() };
        let file = ("new.yaml".to_owned(), "listen: 0.0.0.0:1\ndrain: 1s\n".to_owned());
        let error =
            settle(&InstallPaths::gateway(), &flags, Some(&file), Some("\n\nmetricz: x\n")).unwrap_err();
        for part in ["new.yaml, line 2: drain:", "gateway.yaml, line 3: metricz:", "variable: listen:"] {
            assert!(error.to_string().contains(part), "{error}");
        }
    }

    #[test]
    fn secrets_of_the_shell_are_no_settings() {
        let given = Overrides { store_password: Some("hush".into()), ..Overrides::default() };
        let with_url = Overrides { store: Some("postgres://w:hush@db/w".into()), ..Overrides::default() };
        for given in [given, with_url] {
            let told = settle(&InstallPaths::gateway(), &given, None, None).unwrap_err().to_string();
            assert!(told.contains("--store-password-file") && !told.contains("hush"), "{told}");
        }
    }
}
