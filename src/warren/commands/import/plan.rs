//! The result of an import, and its rendering as config files and commands.

use std::{collections::BTreeSet, fmt::Write, path::Path};

use serde::Serialize;
use serde_json::{Map, Value, json};
use warren_core::{config::GroupDocument, id::Name, net::destination::Target};

use super::source::{Finding, ImportError, SourceNode};

/// The operating system of the hosts on which the agents run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum AgentOs {
    Unix,
    Windows,
}

impl AgentOs {
    pub(super) const LOCAL: Self = if cfg!(windows) {
        Self::Windows
    } else {
        Self::Unix
    };

    pub(super) fn is_absolute_path(self, path: &str) -> bool {
        match self {
            Self::Unix => path.starts_with('/'),
            Self::Windows => matches!(
                path.as_bytes(),
                [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\' | b'/', ..] | [b'\\', b'\\', ..] | [b'/', b'/', ..]
            ),
        }
    }
}

/// Everything that an import produces.
#[derive(Debug, Default)]
pub(super) struct ImportPlan {
    pub(super) resources: Vec<ImportedResource>,
    /// The agent's config file.
    pub(super) agent: Value,
    pub(super) sealed_secrets: Vec<SecretToSeal>,
    /// Settings that were left out.
    pub(super) untranslated: Vec<Finding>,
    /// Settings that were translated, but need attention or behave differently.
    pub(super) notes: Vec<Finding>,
}

#[derive(Debug, Serialize)]
pub(super) struct ImportedResource {
    /// The path of the profile that the resource replaces.
    pub(super) profile: String,
    pub(super) name: Name,
    pub(super) r#type: &'static str,
    pub(super) target: Option<String>,
    #[serde(skip)]
    config: Value,
}

/// A secret that the user stores with `warren secrets set`.
#[derive(Debug)]
pub(super) struct SecretToSeal {
    pub(super) name: Name,
    /// The flags that set its policy.
    pub(super) flags: Vec<String>,
}

impl ImportPlan {
    /// Adds a resource for `profile` with these settings. Targets after the first become fallback
    /// targets.
    ///
    /// # Errors
    ///
    /// Fails if the gateway would reject the resource.
    pub(super) fn add_resource(
        &mut self,
        profile: &SourceNode,
        name: Name,
        r#type: &'static str,
        targets: &[Target],
        mut config: Value,
    ) -> Result<(), ImportError> {
        let target = targets.first().map(ToString::to_string);
        config["type"] = json!(r#type);
        if let Some(target) = &target {
            config["target"] = json!(target);
        }
        if targets.len() > 1 {
            config["fallback_targets"] = targets[1..].iter().map(ToString::to_string).collect();
        }
        let document = json!({"resources": {"r": config}});
        if let Err(error) = GroupDocument::parse("resource", &to_yaml("", &document)) {
            let problems = error.problems.iter().map(|problem| {
                format!(
                    "{} {}",
                    problem.path.trim_start_matches("resources.r."),
                    problem.message
                )
            });
            return Err(profile.unsupported(problems.collect::<Vec<_>>().join("; ")));
        }
        if targets.iter().any(Target::is_host_relative) {
            self.notes.push(profile.finding(
                "the target is local to each agent; if the group has several agents, use the server's \
                 network name or set `agents` on the resource",
            ));
        }
        self.resources.push(ImportedResource {
            profile: profile.path.clone(),
            name,
            r#type,
            target,
            config,
        });
        Ok(())
    }

    /// Returns the group config.
    pub(super) fn resources_yaml(&self) -> String {
        let resources = self
            .resources
            .iter()
            .map(|resource| (resource.name.to_string(), resource.config.clone()));
        let document = json!({"resources": resources.collect::<Map<_, _>>()});
        to_yaml("# Group config, for `warren config set`.\n", &document)
    }

    /// Returns the agent's config file.
    pub(super) fn agent_yaml(&self) -> String {
        to_yaml(
            "# Agent config. Pass the gateway, token and site key as flags, or add them here.\n",
            &self.agent,
        )
    }

    /// Returns the shell commands that create the resources and store the secrets.
    pub(super) fn commands(
        &self,
        group: &str,
        site_key: &str,
        resources_file: &Path,
    ) -> Vec<String> {
        let group = quote_argument(group);
        let site_key = quote_argument(site_key);
        let file = quote_argument(&resources_file.display().to_string());
        // The expected revision keeps the command from replacing the resources of a group that is
        // in use.
        let mut commands = vec![format!(
            "warren config set --group {group} --file {file} --expect-revision 0"
        )];
        for SecretToSeal { name, flags } in &self.sealed_secrets {
            let flags = flags
                .iter()
                .map(|flag| quote_argument(flag))
                .collect::<Vec<_>>()
                .join(" ");
            commands.push(format!(
                "warren secrets set {name} --group {group} --site-key {site_key} {flags}"
            ));
        }
        commands
    }
}

/// Converts free text to names that are valid in Warren and distinct from each other.
#[derive(Debug, Default)]
pub(super) struct UniqueNames(BTreeSet<Name>);

impl UniqueNames {
    /// Returns a name for `node` that is based on `text`.
    ///
    /// # Errors
    ///
    /// Fails if `text` has no ASCII letter or digit.
    pub(super) fn allocate(&mut self, node: &SourceNode, text: &str) -> Result<Name, ImportError> {
        let slugify = |text: &str| {
            Name::slugify(text)
                .map_err(|_| node.unsupported("the name needs an ASCII letter or digit"))
        };
        let base = slugify(text)?;
        let mut name = base.clone();
        let mut number = 1;
        while !self.0.insert(name.clone()) {
            number += 1;
            name = slugify(&format!("{:.55}-{number}", base.as_str()))?;
        }
        Ok(name)
    }
}

/// Quotes an argument for this machine's shell.
fn quote_argument(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/._-:".contains(c))
    {
        word.to_owned()
    } else if cfg!(windows) {
        format!("\"{}\"", word.replace('"', "\"\""))
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Writes mappings in block style and all other values as JSON, so that no string is read as
/// another type.
fn to_yaml(header: &str, document: &Value) -> String {
    let mut text = header.to_owned();
    match document.as_object() {
        Some(entries) if !entries.is_empty() => write_mapping(&mut text, entries, 0),
        _ => text.push_str("{}\n"),
    }
    text
}

fn write_mapping(text: &mut String, entries: &Map<String, Value>, indent: usize) {
    for (key, value) in entries {
        let is_plain = key.starts_with(|c: char| c.is_ascii_alphabetic())
            && !["null", "true", "false"].contains(&key.to_ascii_lowercase().as_str());
        let key = if is_plain {
            key.clone()
        } else {
            json!(key).to_string()
        };
        let _ = write!(text, "{:indent$}{key}:", "");
        if let Some(nested) = value.as_object().filter(|nested| !nested.is_empty()) {
            text.push('\n');
            write_mapping(text, nested, indent + 2);
            continue;
        }
        text.push(' ');
        for c in value.to_string().chars() {
            // JSON allows these characters in a string, but YAML does not.
            if c.is_control() || matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
                let _ = write!(text, "\\u{:04x}", u32::from(c));
            } else {
                text.push(c);
            }
        }
        text.push('\n');
    }
}
