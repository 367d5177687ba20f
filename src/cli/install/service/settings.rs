//! Merges the installer's flags and `--config` file into the service's existing config file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use schemars::{JsonSchema, generate::SchemaSettings};
use serde_json::{Map, Value, json};
use warren_agent_config::{AgentConfig, ConfigOverrides, ReloadableConfig};
use warren_core::settings::config_reader::{ConfigError, KeyOverrides, parse_yaml};
use warren_fs::text_file;
use warren_gateway::config::AccessLogTarget;
use warren_terminal::{exit::CliError, files::absolute};
use zeroize::Zeroizing;

use super::{
    flags::AgentInstallArgs,
    paths::{InstallPaths, RELOAD_NOTE},
};

/// A config file's text, and its name for error messages.
#[derive(Debug)]
pub(super) struct ConfigFile {
    pub(super) name: String,
    pub(super) text: String,
}

/// Descriptions of the keys that differ between two configurations.
#[derive(Debug, Default)]
struct SettingsDiff {
    changes: Vec<String>,
    /// The changes that overwrite an existing value.
    conflicts: Vec<String>,
}

/// The settings that the service will run with.
#[derive(Debug)]
pub(super) struct MergedSettings {
    pub(super) text: String,
    /// A description of each changed key, with its old and new value. Empty on a first
    /// installation.
    #[cfg_attr(
        all(windows, not(test)),
        expect(dead_code, reason = "only the plan for systemd shows them")
    )]
    pub(super) changes: Vec<String>,
    /// The changes that overwrite an existing value, and therefore require `--force`.
    pub(super) conflicts: Vec<String>,
    pub(super) data_dir: PathBuf,
    /// The `token` key: a registration token, or `@FILE`.
    #[cfg_attr(
        all(windows, not(test)),
        expect(dead_code, reason = "only the plan for systemd checks it")
    )]
    pub(super) token: Option<Zeroizing<String>>,
    /// The contents of the `--ca` file, if it must be copied.
    pub(super) ca: Option<Vec<u8>>,
    /// The contents of the `--site-key` file.
    pub(super) site_key: Option<Zeroizing<String>>,
    /// The path and contents of the copy of each secret file that the service could not access.
    #[cfg_attr(
        all(windows, not(test)),
        expect(dead_code, reason = "only a gateway has them")
    )]
    pub(super) secret_copies: Vec<(PathBuf, Zeroizing<String>)>,
}

impl MergedSettings {
    /// Renders and describes the change from `old`, the settings in the `existing` file, to
    /// `merged`. `role` is `agent` or `gateway`.
    pub(super) fn new(
        role: &str,
        existing: Option<&str>,
        old: &Map<String, Value>,
        merged: &Map<String, Value>,
        data_dir: PathBuf,
    ) -> anyhow::Result<Self> {
        let SettingsDiff { changes, conflicts } = if old.is_empty() {
            SettingsDiff::default()
        } else {
            diff_settings(old, merged)
        };
        let text = match existing {
            // Nothing changed, so keep the user's comments and formatting.
            Some(existing) if old == merged => existing.to_owned(),
            _ => format!("{}{}", file_header(role), to_yaml(merged)?),
        };
        let token = merged.get("token").and_then(Value::as_str);

        Ok(Self {
            text,
            token: token.map(|token| Zeroizing::new(token.to_owned())),
            changes,
            conflicts,
            data_dir,
            ca: None,
            site_key: None,
            secret_copies: Vec::new(),
        })
    }
}

/// Merges the flags and the `--config` file into the existing settings, and validates the result.
pub(super) fn merge_settings(
    paths: &InstallPaths,
    args: &AgentInstallArgs,
    existing: Option<&str>,
) -> anyhow::Result<MergedSettings> {
    let origin = paths.config().display().to_string();
    let old = parse_mapping(&origin, existing.unwrap_or_default())?;

    let file = args.config.as_deref().map(read_config).transpose()?;
    let mut incoming = parse_incoming(file.as_ref())?;
    make_paths_absolute::<AgentConfig>(&mut incoming);
    make_paths_absolute::<ReloadableConfig>(&mut incoming);

    let flags = installed_flags(args);
    let mut incoming = apply_flags(incoming, &flags, &old);
    let ca = load_ca(paths, args, &old, &mut incoming)?;
    let site_key = load_site_key(paths, args, &mut incoming)?;

    let mut merged = old.clone();
    merged.extend(incoming);
    if paths.instance.is_some() {
        merged
            .entry("data_dir")
            .or_insert_with(|| paths.data_dir().display().to_string().into());
        if !merged.contains_key("peer_listen") {
            let message = "--instance requires --peer-listen, because each agent on a machine needs its own peer port";
            return Err(CliError::usage(message).into());
        }
    }

    let original_ca = if ca.is_some() {
        args.site.ca.as_ref()
    } else {
        None
    };
    let originals = ConfigOverrides {
        site_key: args.site.site_key.clone(),
        ..ConfigOverrides::default()
    }
    .with(json!({"ca": original_ca}));
    let checked = validate(&merged, originals)?
        .map_err(|error| locate_errors(error, file.as_ref(), &origin, existing, flags))?;

    if args
        .site
        .token
        .as_ref()
        .is_some_and(|token| !token.is_empty())
    {
        merged.insert(
            "token".to_owned(),
            format!("@{}", paths.token().display()).into(),
        );
    }

    let settings = MergedSettings::new("agent", existing, &old, &merged, checked.data_dir)?;
    Ok(MergedSettings {
        ca,
        site_key,
        ..settings
    })
}

/// Reads the `--config` file.
pub(super) fn read_config(path: &Path) -> anyhow::Result<ConfigFile> {
    let name = path.display().to_string();
    let text =
        text_file::read(path).with_context(|| format!("failed to read config file `{name}`"))?;
    Ok(ConfigFile { name, text })
}

/// Returns the settings in the `--config` file, as an object.
pub(super) fn parse_incoming(file: Option<&ConfigFile>) -> anyhow::Result<Value> {
    match file {
        Some(file) => Ok(parse_mapping(&file.name, &file.text)?.into()),
        None => Ok(json!({})),
    }
}

pub(super) fn to_yaml(settings: &Map<String, Value>) -> anyhow::Result<String> {
    serde_saphyr::to_string(settings).context("failed to serialize the configuration")
}

/// Traces errors in the merged configuration back to a flag, the `--config` file or the installed
/// file.
pub(super) fn locate_errors(
    error: ConfigError,
    incoming: Option<&ConfigFile>,
    installed_name: &str,
    installed_text: Option<&str>,
    flags: KeyOverrides,
) -> ConfigError {
    let incoming = incoming.map(|file| (file.name.as_str(), file.text.as_str()));
    let files: Vec<_> = incoming
        .into_iter()
        .chain(installed_text.map(|text| (installed_name, text)))
        .collect();
    let flag_paths: Vec<_> = flags.0.into_keys().collect();
    error.with_line_numbers_in(&files, &flag_paths)
}

/// Returns the comment at the top of a generated config file.
fn file_header(role: &str) -> String {
    format!(
        "\
# Warren {role} configuration. See docs/reference/configuration.md for all settings.
# You can edit this file: `warren {role} install` changes only the settings that you pass to it.
# {RELOAD_NOTE}.
"
    )
}

/// Returns the data directory configured in `text`, or the default.
pub(super) fn data_dir(paths: &InstallPaths, text: &str) -> anyhow::Result<PathBuf> {
    let settings = parse_mapping(&paths.config().display().to_string(), text)?;
    let configured = settings
        .get("data_dir")
        .and_then(Value::as_str)
        .map(PathBuf::from);
    Ok(configured.unwrap_or_else(|| paths.data_dir()))
}

/// Returns the flags whose values are written to the config file.
fn installed_flags(args: &AgentInstallArgs) -> KeyOverrides {
    let mut flags = args.site.keys();
    // These are copied to files, to which the config then refers.
    flags.0.retain(|key, _| key != "ca" && key != "token");
    flags.add(json!({
        "proxy": args.site.proxy.as_ref().filter(|url| !url.is_empty()),
        "data_dir": args.site.data_dir.as_deref().map(absolute),
    }));
    flags
}

fn apply_flags(
    mut incoming: Value,
    flags: &KeyOverrides,
    old: &Map<String, Value>,
) -> Map<String, Value> {
    // A flag changes one key of a section, and keeps the others.
    for (section, _) in flags.0.keys().filter_map(|key| key.split_once('.')) {
        if incoming.get(section).is_none() {
            incoming[section] = json!(old.get(section));
        }
    }
    flags.apply_to(&mut incoming);
    incoming.as_object().cloned().unwrap_or_default()
}

/// Makes every path among the keys of `T` absolute, because the service has a different working
/// directory.
pub(super) fn make_paths_absolute<T: JsonSchema>(settings: &mut Value) {
    let options = SchemaSettings::draft07().with(|options| options.inline_subschemas = true);
    let schema = options.into_generator().into_root_schema_for::<T>();
    resolve_paths(settings, schema.as_value());
}

fn resolve_paths(settings: &mut Value, schema: &Value) {
    match settings {
        Value::String(text) => {
            let path = schema["format"]
                .as_str()
                .and_then(|format| find_path(format, text));
            if let Some(path) = path
                && let Some(prefix) = text.trim_end().strip_suffix(path)
            {
                *text = format!("{prefix}{}", absolute(path).display());
            }
        }
        Value::Array(items) => {
            for item in items {
                // The format of a list applies to its strings.
                let schema = if item.is_string() {
                    schema
                } else {
                    &schema["items"]
                };
                resolve_paths(item, schema);
            }
        }
        Value::Object(entries) => {
            for (key, value) in entries {
                let declared = schema["properties"].get(key);
                resolve_paths(value, declared.unwrap_or(&schema["additionalProperties"]));
            }
        }
        _ => {}
    }
}

/// Returns the file path at the end of `text`, which has the JSON Schema `format`.
fn find_path<'a>(format: &str, text: &'a str) -> Option<&'a str> {
    match format {
        "path" => Some(text),
        "token" => text.strip_prefix('@'),
        "secret-source" => text.strip_prefix("file:"),
        "store" => text.strip_prefix("sqlite:"),
        "access-log" => matches!(text.parse(), Ok(AccessLogTarget::File(_))).then_some(text),
        _ => None,
    }
}

/// Reads the `--ca` file, and sets `ca` in `incoming` to the path where it will be installed.
/// Returns `None` if the flag is absent or names the file that is already configured.
fn load_ca(
    paths: &InstallPaths,
    args: &AgentInstallArgs,
    old: &Map<String, Value>,
    incoming: &mut Map<String, Value>,
) -> anyhow::Result<Option<Vec<u8>>> {
    let Some(path) = args.site.ca.as_deref() else {
        return Ok(None);
    };
    let configured = old.get("ca").and_then(Value::as_str).map(Path::new);
    if configured == Some(&absolute(path)) {
        return Ok(None);
    }
    let text =
        text_file::read(path).with_context(|| format!("failed to read `{}`", path.display()))?;
    incoming.insert("ca".to_owned(), paths.ca().display().to_string().into());
    Ok(Some(text.into_bytes()))
}

/// Reads the `--site-key` value, and sets `site_key` in `incoming` to the path where it will be
/// installed.
fn load_site_key(
    paths: &InstallPaths,
    args: &AgentInstallArgs,
    incoming: &mut Map<String, Value>,
) -> anyhow::Result<Option<Zeroizing<String>>> {
    let Some(key) = &args.site.site_key else {
        return Ok(None);
    };
    let text = match key.file() {
        Some(path) => {
            text_file::read(path).with_context(|| format!("failed to read `{}`", path.display()))?
        }
        None => format!("{}\n", key.inline().unwrap_or_default()),
    };
    incoming.insert(
        "site_key".to_owned(),
        paths.site_key().display().to_string().into(),
    );
    Ok(Some(Zeroizing::new(text)))
}

/// Validates the settings with the agent's config loader. `originals` has the sources of the files
/// to validate, because their installed copies do not exist yet.
fn validate(
    settings: &Map<String, Value>,
    originals: ConfigOverrides,
) -> anyhow::Result<Result<AgentConfig, ConfigError>> {
    let yaml = to_yaml(settings)?;
    let temp_file = tempfile::NamedTempFile::new().context("failed to create a temporary file")?;
    fs::write(temp_file.path(), yaml).context("failed to write a temporary file")?;
    let read = AgentConfig::load(Some(temp_file.path()), originals);
    // Do not show the temporary file's name in errors.
    Ok(read.map_err(|error| ConfigError {
        origin: "agent configuration".to_owned(),
        ..error
    }))
}

fn diff_settings(old: &Map<String, Value>, new: &Map<String, Value>) -> SettingsDiff {
    let differing = new
        .iter()
        .filter(|(key, value)| *key != "token" && old.get(*key) != Some(*value));

    let mut changes = Vec::new();
    let mut conflicts = Vec::new();
    for (key, value) in differing {
        let change = format!(
            "{key}: {} -> {}",
            display_setting(key, old.get(key)),
            display_setting(key, Some(value))
        );

        // Setting `data_dir` always conflicts, because the default directory may hold the agent's
        // identity.
        if old.contains_key(key) || key == "data_dir" {
            conflicts.push(change.clone());
        }
        changes.push(change);
    }

    SettingsDiff { changes, conflicts }
}

fn display_setting(key: &str, value: Option<&Value>) -> String {
    match value {
        None => "(unset)".to_owned(),
        // The value may contain a password.
        Some(_) if matches!(key, "proxy" | "token" | "store") => "(redacted)".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(value) => value.to_string(),
    }
}

pub(super) fn parse_mapping(origin: &str, text: &str) -> anyhow::Result<Map<String, Value>> {
    match parse_yaml(origin, text)? {
        Value::Object(map) => Ok(map),
        _ => Err(CliError::usage(format!(
            "{origin}: invalid config file; expected a YAML mapping"
        ))
        .into()),
    }
}
