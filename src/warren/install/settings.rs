//! Merges the installer's flags and `--config` file into the service's existing config file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde_json::{Map, Value};
use warren_agent::{AgentConfig, Overrides};
use warren_core::fields::{ConfigError, parse_yaml};
use zeroize::Zeroizing;

use super::{
    flags::InstallArgs,
    paths::{InstallPaths, RELOAD_NOTE},
};
use crate::exit::Failure;

/// The settings that the service will run with.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) text: String,
    /// A description of each changed key, with its old and new value. Empty on a first installation.
    #[cfg_attr(all(windows, not(test)), expect(dead_code, reason = "only the plan for systemd shows them"))]
    pub(super) changes: Vec<String>,
    /// The changes that overwrite an existing value, and therefore require `--force`.
    pub(super) conflicts: Vec<String>,
    pub(super) data_dir: PathBuf,
    /// The contents of the `--ca` file, if it must be copied.
    pub(super) ca: Option<Vec<u8>>,
    /// The contents of the `--site-key` file.
    pub(super) site_key: Option<Zeroizing<String>>,
}

/// Merges the flags and the `--config` file into the existing settings, and validates the result.
pub(super) fn settle(
    paths: &InstallPaths,
    args: &InstallArgs,
    there: Option<&str>,
) -> anyhow::Result<Settings> {
    let origin = paths.config().display().to_string();
    let old = object(&origin, there.unwrap_or_default())?;
    let file = args.config.as_deref().map(read_config).transpose()?;
    let mut given = file.as_ref().map(|(name, text)| object(name, text)).transpose()?.unwrap_or_default();
    whole_paths(&mut given);
    overlay(&mut given, args, &old);
    let ca = ca(paths, args, &old, &mut given)?;
    let site_key = site_key(paths, args, &mut given)?;
    let mut merged = old.clone();
    merged.extend(given);
    if paths.instance.is_some() {
        merged.entry("data_dir").or_insert_with(|| paths.data_dir().display().to_string().into());
        if !merged.contains_key("peer_listen") {
            let told =
                "--instance requires --peer-listen, because each agent on a machine needs its own peer port";
            return Err(Failure::usage(told).into());
        }
    }
    let originals = [
        ("ca", args.site.ca.as_deref().filter(|_| ca.is_some())),
        ("site_key", args.site.site_key.as_deref()),
    ];
    let checked = check(&merged, originals)?
        .map_err(|error| locate(error, file.as_ref(), &origin, there, &flag_paths(args)))?;
    if args.site.token.as_ref().is_some_and(|token| !token.is_empty()) {
        merged.insert("token".to_owned(), format!("@{}", paths.token().display()).into());
    }
    let (changes, conflicts) = if old.is_empty() { Default::default() } else { changes(&old, &merged) };
    let text = match there {
        // Nothing changed, so keep the user's comments and formatting.
        Some(there) if old == merged => there.to_owned(),
        _ => {
            let yaml = serde_saphyr::to_string(&Value::Object(merged))
                .context("failed to serialize the configuration")?;
            format!("{}{yaml}", header("agent", RELOAD_NOTE))
        }
    };
    Ok(Settings { text, changes, conflicts, data_dir: checked.data_dir, ca, site_key })
}

/// Returns the name and the text of the `--config` file.
pub(super) fn read_config(path: &Path) -> anyhow::Result<(String, String)> {
    let name = path.display().to_string();
    let text = fs::read_to_string(path).with_context(|| format!("failed to read config file `{name}`"))?;
    Ok((name, text))
}

/// Traces errors in the merged configuration back to a flag, the `--config` file or the installed file.
pub(super) fn locate(
    error: ConfigError,
    given: Option<&(String, String)>,
    installed_name: &str,
    installed_text: Option<&str>,
    flag_paths: &[String],
) -> ConfigError {
    let given = given.map(|(name, text)| (name.as_str(), text.as_str()));
    let files: Vec<_> = given.into_iter().chain(installed_text.map(|text| (installed_name, text))).collect();
    error.locate_in(&files, flag_paths)
}

/// Returns the config keys that are set by flags.
fn flag_paths(args: &InstallArgs) -> Vec<String> {
    let mut set = Map::new();
    overlay(&mut set, args, &Map::new());
    let site = &args.site;
    let others = [
        ("ca", site.ca.is_some()),
        ("site_key", site.site_key.is_some()),
        ("app.host", site.app_host.is_some()),
        ("app.port", site.app_port.is_some()),
    ];
    let others = others.into_iter().filter(|(_, is_set)| *is_set).map(|(path, _)| path.to_owned());
    set.into_iter().map(|(key, _)| key).chain(others).collect()
}

/// Returns the comment at the top of a generated config file. `role` is `agent` or `gateway`.
pub(super) fn header(what: &str, counts: &str) -> String {
    format!(
        "\
# Warren {what} configuration. See docs/reference/configuration.md for all settings.
# You can edit this file: `warren {what} install` changes only the settings that you pass to it.
# {counts}.
"
    )
}

/// Returns the data directory configured in `text`, or the default.
pub(super) fn data_dir(paths: &InstallPaths, text: &str) -> anyhow::Result<PathBuf> {
    let settings = object(&paths.config().display().to_string(), text)?;
    let named = settings.get("data_dir").and_then(Value::as_str).map(PathBuf::from);
    Ok(named.unwrap_or_else(|| paths.data_dir()))
}

fn overlay(given: &mut Map<String, Value>, args: &InstallArgs, old: &Map<String, Value>) {
    let texts = [
        ("name", args.site.name.clone()),
        ("proxy", args.site.proxy.clone().filter(|url| !url.is_empty())),
        ("data_dir", args.site.data_dir.as_deref().map(absolute).map(|path| path.display().to_string())),
        ("peer_listen", args.site.peer_listen.clone()),
        ("peer_advertise", args.site.peer_advertise.clone()),
        ("metrics", args.site.metrics.clone()),
    ];
    given.extend(texts.into_iter().filter_map(|(key, text)| Some((key.to_owned(), text?.into()))));
    if !args.site.gateways.is_empty() {
        given.insert("gateways".to_owned(), args.site.gateways.clone().into());
    }
    if !args.egress_allow.is_empty() {
        let known = given.get("egress").or_else(|| old.get("egress"));
        let mut egress = known.and_then(Value::as_object).cloned().unwrap_or_default();
        egress.insert("allow".to_owned(), args.egress_allow.iter().map(ToString::to_string).collect());
        given.insert("egress".to_owned(), egress.into());
    }
    let port = args.site.app_port.as_ref();
    let port = port.map(|port| port.parse::<u64>().map_or_else(|_| port.clone().into(), Value::from));
    let app = [("host", args.site.app_host.clone().map(Value::from)), ("port", port)];
    let app: Map<_, _> = app.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    if !app.is_empty() {
        let known = given.get("app").or_else(|| old.get("app"));
        let mut whole = known.and_then(Value::as_object).cloned().unwrap_or_default();
        whole.extend(app);
        given.insert("app".to_owned(), whole.into());
    }
}

/// Makes the path in a `NAME=@FILE` header absolute. Other headers are returned unchanged.
pub(super) fn whole_header(text: &str) -> String {
    let file = text.split_once('=').and_then(|(name, value)| Some((name, value.trim().strip_prefix('@')?)));
    let whole = |(name, path)| format!("{name}=@{}", absolute(Path::new(path)).display());
    file.map_or_else(|| text.to_owned(), whole)
}

/// Makes paths absolute, because the service has a different working directory.
fn whole_paths(given: &mut Map<String, Value>) {
    let whole = |path: &str| absolute(Path::new(path)).display().to_string();
    let change = |value: &mut Value, is_header: bool| {
        if let Value::String(text) = value {
            *text = if is_header { whole_header(text) } else { whole(text) };
        }
    };
    let places = [
        ("extra_ca", "", false),
        ("site_key", "", false),
        ("proxy", "/password_file", false),
        ("otlp", "/ca", false),
        ("otlp", "/headers", true),
    ];
    for (key, inner, is_header) in places {
        match given.get_mut(key).and_then(|value| value.pointer_mut(inner)) {
            Some(Value::Array(items)) => items.iter_mut().for_each(|item| change(item, is_header)),
            Some(single) => change(single, is_header),
            None => {}
        }
    }
}

/// Reads the `--ca` file and points the settings at its future copy. Returns `None` if the flag is absent or
/// names the file that is already configured.
fn ca(
    paths: &InstallPaths,
    args: &InstallArgs,
    old: &Map<String, Value>,
    given: &mut Map<String, Value>,
) -> anyhow::Result<Option<Vec<u8>>> {
    let Some(path) = args.site.ca.as_deref() else { return Ok(None) };
    let named = old.get("ca").and_then(Value::as_str).map(Path::new);
    if named == Some(&absolute(path)) {
        return Ok(None);
    }
    let text = fs::read(path).with_context(|| format!("failed to read `{}`", path.display()))?;
    given.insert("ca".to_owned(), paths.ca().display().to_string().into());
    Ok(Some(text))
}

/// Reads the `--site-key` file and points the settings at its future copy, which only the service can read.
fn site_key(
    paths: &InstallPaths,
    args: &InstallArgs,
    given: &mut Map<String, Value>,
) -> anyhow::Result<Option<Zeroizing<String>>> {
    let Some(path) = args.site.site_key.as_deref() else { return Ok(None) };
    let text = fs::read_to_string(path).with_context(|| format!("failed to read `{}`", path.display()))?;
    given.insert("site_key".to_owned(), paths.site_key().display().to_string().into());
    Ok(Some(Zeroizing::new(text)))
}

/// Validates the settings with the agent's config loader. `originals` replace the paths of copies that do not
/// exist yet.
fn check(
    settings: &Map<String, Value>,
    originals: [(&str, Option<&Path>); 2],
) -> anyhow::Result<Result<AgentConfig, ConfigError>> {
    let mut settings = settings.clone();
    for (key, path) in originals {
        settings.extend(path.map(|path| (key.to_owned(), path.display().to_string().into())));
    }
    let yaml =
        serde_saphyr::to_string(&Value::Object(settings)).context("failed to serialize the configuration")?;
    let draft = tempfile::NamedTempFile::new().context("failed to create a temporary file")?;
    fs::write(draft.path(), yaml).context("failed to write a temporary file")?;
    let read = AgentConfig::load(Some(draft.path()), Overrides::default());
    // Do not show the temporary file's name in errors.
    Ok(read.map_err(|error| ConfigError { origin: "agent configuration".to_owned(), ..error }))
}

/// Returns descriptions of all changed keys, and of the subset that overwrites an existing value.
pub(super) fn changes(old: &Map<String, Value>, new: &Map<String, Value>) -> (Vec<String>, Vec<String>) {
    let shown = |key: &str, value: Option<&Value>| match value {
        None => "(unset)".to_owned(),
        // The value may contain a password.
        Some(_) if matches!(key, "proxy" | "token" | "store") => "(redacted)".to_owned(),
        Some(value) if value.get("headers").is_some() => "(redacted)".to_owned(),
        Some(value) => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    };
    let differing = new.iter().filter(|(key, value)| *key != "token" && old.get(*key) != Some(*value));
    let (mut changes, mut conflicts) = (Vec::new(), Vec::new());
    for (key, value) in differing {
        let change = format!("{key}: {} -> {}", shown(key, old.get(key)), shown(key, Some(value)));
        // Setting `data_dir` always conflicts, because the default directory may hold the agent's identity.
        if old.contains_key(key) || key == "data_dir" {
            conflicts.push(change.clone());
        }
        changes.push(change);
    }
    (changes, conflicts)
}

pub(super) fn object(origin: &str, text: &str) -> anyhow::Result<Map<String, Value>> {
    match parse_yaml(origin, text)? {
        Value::Object(map) => Ok(map),
        _ => Err(Failure::usage(format!("{origin}: invalid config file; expected a YAML mapping")).into()),
    }
}

pub(super) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
