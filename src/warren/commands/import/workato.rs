//! Translates the `config.yml` file of a Workato on-prem agent.
//!
//! Every key is translated, reported with a reason, or reported as unknown.

use std::fmt;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use warren_core::{
    id::Name,
    settings::config_reader::{ConfigError, ConfigProblem, ProblemLocation},
};

use super::{
    credentials::{KnownSecrets, embeds_credential},
    plan::{AgentOs, ImportPlan, UniqueNames},
    source::{self, Finding, ImportError, SourceNode},
};

mod address;
mod forwarded;
mod logins;
mod scripts;

/// Translates one profile or section.
type TranslateFn = fn(&mut Translator, &SourceNode) -> Result<(), ImportError>;

/// The sections that hold settings. `secrets` must be read before the profiles that refer to it.
const SETTINGS_SECTIONS: [(&str, TranslateFn); 6] = [
    ("secrets", logins::secrets_manager),
    ("proxy", proxy),
    ("logging", logging),
    ("http", http),
    ("server", server),
    ("config", config),
];

/// The sections that hold named profiles.
const PROFILE_SECTIONS: [(&str, TranslateFn); 13] = [
    ("database", logins::database),
    ("jdbc", logins::database),
    ("ldap", logins::ldap),
    ("ntlm", logins::ntlm),
    ("files", folder),
    ("command_line_scripts", scripts::command_set),
    ("ftp", forwarded::ftp),
    ("sftp", |translator, profile| {
        forwarded::host_and_port(translator, profile, 22)
    }),
    ("smb", |translator, profile| {
        forwarded::host_and_port(translator, profile, 445)
    }),
    ("sap", forwarded::sap),
    ("jms", forwarded::jms),
    ("kafka", forwarded::kafka),
    ("extensions", |_, profile| {
        Err(profile
            .unsupported("Warren does not run Java extensions; use a command or an HTTP service"))
    }),
];

/// The state of one import.
struct Translator {
    plan: ImportPlan,
    errors: Vec<Finding>,
    /// The names of resources and secrets.
    names: UniqueNames,
    secrets: KnownSecrets,
    secrets_manager: Option<logins::SecretsManager>,
    os: AgentOs,
}

/// Translates `text`, the content of the file `origin`.
///
/// # Errors
///
/// Fails if the file is malformed. Each problem has a line number, and none quotes a value.
pub(super) fn translate(origin: &str, text: &str, os: AgentOs) -> Result<ImportPlan, ConfigError> {
    let (root, secrets) = source::parse(text).map_err(|finding| to_error(origin, vec![finding]))?;
    let plan = ImportPlan::default();
    let names = UniqueNames::default();
    let mut translator = Translator {
        plan,
        errors: Vec::new(),
        names,
        secrets,
        secrets_manager: None,
        os,
    };
    translator.attempt(&root, translate_sections);
    let Translator {
        mut plan, errors, ..
    } = translator;
    if !errors.is_empty() {
        return Err(to_error(origin, errors));
    }
    plan.untranslated.extend(
        root.unread()
            .into_iter()
            .map(|node| node.finding("unknown key")),
    );
    plan.untranslated.sort_by_key(|finding| finding.line);
    plan.notes.sort_by_key(|finding| finding.line);
    Ok(plan)
}

fn to_error(origin: &str, mut findings: Vec<Finding>) -> ConfigError {
    findings.sort_by_key(|finding| finding.line);
    let problems = findings
        .into_iter()
        .map(|Finding { line, key, message }| ConfigProblem {
            path: key,
            message,
            location: ProblemLocation::Line {
                file: origin.to_owned(),
                line,
            },
        });
    ConfigError {
        origin: origin.to_owned(),
        problems: problems.collect(),
    }
}

fn translate_sections(translator: &mut Translator, root: &SourceNode) -> Result<(), ImportError> {
    for (key, translate) in SETTINGS_SECTIONS {
        if let Some(section) = root.get(key) {
            translator.attempt(section, translate);
        }
    }
    for (key, translate) in PROFILE_SECTIONS {
        let Some(section) = root.get(key) else {
            continue;
        };
        translator.attempt(section, |translator, section| {
            for profile in section.entries()? {
                translator.attempt(profile, translate);
            }
            Ok(())
        });
    }
    Ok(())
}

impl Translator {
    /// Translates the mapping `node`. If that fails, records the reason instead of any partial
    /// findings.
    fn attempt(
        &mut self,
        node: &SourceNode,
        translate: impl FnOnce(&mut Self, &SourceNode) -> Result<(), ImportError>,
    ) {
        let notes = self.plan.notes.len();
        let untranslated = self.plan.untranslated.len();
        match node.mapping().and_then(|node| translate(self, node)) {
            Ok(()) => {}
            Err(ImportError::Malformed(finding)) => self.errors.push(finding),
            Err(ImportError::Unsupported(finding)) => {
                self.plan.notes.truncate(notes);
                self.plan.untranslated.truncate(untranslated);
                let key = finding
                    .key
                    .strip_prefix(&node.path)
                    .and_then(|rest| rest.strip_prefix('.'));
                let key = key.map(|key| format!("{key}: ")).unwrap_or_default();
                let skipped = node
                    .settle()
                    .finding(format_args!("skipped: {key}{}", finding.message));
                self.plan.untranslated.push(Finding {
                    line: finding.line,
                    ..skipped
                });
            }
        }
    }

    fn name_for(&mut self, profile: &SourceNode) -> Result<Name, ImportError> {
        self.names.allocate(profile, &profile.label)
    }

    fn note(&mut self, node: &SourceNode, message: impl fmt::Display) {
        self.plan.notes.push(node.finding(message));
    }

    /// Reports that `node` is not translated.
    fn omit(&mut self, node: &SourceNode, reason: impl fmt::Display) {
        self.plan.untranslated.push(node.settle().finding(reason));
    }

    /// Reports those of `keys` that `parent` has as not translated.
    fn omit_keys(&mut self, parent: &SourceNode, keys: &[&str], reason: &str) {
        for node in keys.iter().filter_map(|key| parent.get(key)) {
            self.omit(node, reason);
        }
    }
}

/// Returns `text`, an account or database name from `node`, if it is safe to copy.
fn check_name<'a>(node: &SourceNode, text: &'a str) -> Result<&'a str, ImportError> {
    if embeds_credential(text) || text.contains([':', ';', '/']) {
        return Err(node.unsupported("the user or database name may contain a credential"));
    }
    Ok(text)
}

fn folder(translator: &mut Translator, profile: &SourceNode) -> Result<(), ImportError> {
    let base = profile.require("base")?;
    let path = base.text()?;
    // A space ends a word on a command line, but not a password in a path.
    if embeds_credential(&path.replace(char::is_whitespace, "_")) {
        return Err(base.unsupported("the path may contain a credential"));
    }
    if !translator.os.is_absolute_path(path) {
        return Err(base
            .unsupported("not an absolute path on the agents' operating system (see --agent-os)"));
    }
    let name = translator.name_for(profile)?;
    translator.plan.add_resource(
        profile,
        name.clone(),
        "folder",
        &[],
        json!({"folder": {"name": name}}),
    )?;
    translator.plan.agent["folders"][name.as_str()] = json!({"path": path, "writable": true});
    translator.note(
        profile,
        "the folder is writable; a systemd service needs `ReadWritePaths` for it",
    );
    Ok(())
}

fn proxy(translator: &mut Translator, section: &SourceNode) -> Result<(), ImportError> {
    let target = address::from_keys(section, "host", None)?;
    let user = section
        .text_of("username")?
        .map(|user| check_name(section, user))
        .transpose()?;
    let prefix = user.map(|user| format!("{}@", utf8_percent_encode(user, NON_ALPHANUMERIC)));
    let mut proxy = json!({"url": format!("http://{}{target}", prefix.unwrap_or_default())});
    if let Some(password) = user.and_then(|_| section.get("password")) {
        let path = match translator.os {
            AgentOs::Unix => "/etc/warren/proxy.password",
            AgentOs::Windows => r"C:\ProgramData\Warren\proxy.password",
        };
        proxy["password_file"] = json!(path);
        translator.note(
            password.settle(),
            format_args!("save the password in {path} before starting an agent"),
        );
    }
    translator.plan.agent["proxy"] = proxy;
    Ok(())
}

fn logging(translator: &mut Translator, section: &SourceNode) -> Result<(), ImportError> {
    if let Some(is_remote) = section.flag("cloud")? {
        translator.plan.agent["remote_logs"] = json!(is_remote);
    }
    for logger in section
        .entries()?
        .into_iter()
        .filter(|node| !node.key.eq_ignore_ascii_case("cloud"))
    {
        let level = logger.text().unwrap_or_default().to_ascii_lowercase();
        if logger.key == "workato"
            && ["error", "warn", "info", "debug", "trace"].contains(&level.as_str())
        {
            translator.plan.agent["log"]["filter"] = json!(level);
        } else {
            translator.omit(
                logger,
                "Warren has no such logger or level; see `log.filter`",
            );
        }
    }
    Ok(())
}

fn http(translator: &mut Translator, section: &SourceNode) -> Result<(), ImportError> {
    translator.plan.untranslated.push(section.finding(
        "the file does not name the HTTP servers; create an `http` resource for each one",
    ));
    translator.omit_keys(
        section,
        &["ssl", "trustAll", "verifyHost"],
        "set TLS on each `http` resource",
    );
    translator.omit_keys(
        section,
        &["connectTimeout"],
        "`dial_timeout` is similar, but affects all targets",
    );
    translator.omit_keys(
        section,
        &["keepAlive"],
        "not needed, because agents reuse HTTP connections",
    );
    Ok(())
}

fn server(translator: &mut Translator, section: &SourceNode) -> Result<(), ImportError> {
    translator.omit_keys(
        section,
        &["classpath"],
        "not needed, because drivers run in the client",
    );
    translator.omit_keys(
        section,
        &["staging"],
        "not needed, because agents do not stage data on disk",
    );
    Ok(())
}

fn config(translator: &mut Translator, section: &SourceNode) -> Result<(), ImportError> {
    translator.omit_keys(
        section,
        &["autoReload"],
        "agents reload their config file on SIGHUP",
    );
    Ok(())
}
