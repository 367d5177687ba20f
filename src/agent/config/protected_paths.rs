//! Lists the agent's own files, and rejects folders that would expose them.

use std::{env, path::Path, sync::mpsc, thread, time::Duration};

use warren_core::settings::config_reader::ProblemCollector;
use warren_files::ProtectedPath;
use warren_secrets::SecretSource;

use super::{AgentConfig, RegistrationToken};

/// How long the check may take. A network file system can hang.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Sets the protected paths of each folder in `config`, and reports the folders that overlap one.
///
/// On a reload, the paths of the `running` config stay protected, because some changes need a
/// restart.
pub(super) fn protect_agent_files(
    config: &mut AgentConfig,
    running: Option<&AgentConfig>,
    problems: &ProblemCollector,
) {
    if config.reloadable.folders.is_empty() {
        return;
    }

    let mut protected = protected_paths(config);
    for path in running.map(protected_paths).unwrap_or_default() {
        if !protected.contains(&path) {
            protected.push(path);
        }
    }
    for folder in config.reloadable.folders.values_mut() {
        folder.protected.clone_from(&protected);
    }

    let folders = config.reloadable.folders.clone();
    let (sender, overlaps) = mpsc::channel();
    // A folder that is not checked in time is still checked whenever it is opened.
    let _ = thread::Builder::new().spawn(move || {
        // A relative path has been reported already.
        for (name, folder) in folders
            .into_iter()
            .filter(|(_, folder)| folder.path.is_absolute())
        {
            if let Err(error) = folder.check_overlap() {
                let _ = sender.send((name, error));
            }
        }
    });

    while let Ok((name, error)) = overlaps.recv_timeout(CHECK_TIMEOUT) {
        problems.report(format!("folders.{name}.path"), error);
    }
}

/// Lists the files that hold credentials, and those whose replacement would give a caller control
/// of the agent.
fn protected_paths(config: &AgentConfig) -> Vec<ProtectedPath> {
    let live = &config.reloadable;
    let mut paths = PathList::default();

    let token = config.token.as_ref().and_then(RegistrationToken::file);
    paths.add_private("the site key", live.site_key_file.as_deref());
    paths.add_private("the data directory", Some(config.data_dir.as_path()));
    paths.add_private("the config file", config.source.file.as_deref());
    paths.add_private("the registration token", token);
    if cfg!(target_os = "linux") {
        paths.add_private("the agent's environment", Some(Path::new("/proc")));
    }
    if let Some(proxy) = &config.proxy.proxy {
        paths.add_private(
            "the proxy password",
            proxy.password_file().map(|path| path.as_path()),
        );
    }
    if let Some(kubernetes) = &config.kubernetes {
        let account = kubernetes.service_account_dir.as_path();
        paths.add_private("the Kubernetes service account", Some(account));
    }

    let vault = live.secrets.vault.as_deref();
    for (name, secret) in &live.secrets.local {
        paths.add_secret_source(&format!("secret `{name}`"), &secret.source);
    }
    if let Some(source) = vault.and_then(|vault| vault.credential.as_ref()) {
        paths.add_secret_source("the Vault credential", source);
    }

    let vault_ca = vault.and_then(|vault| vault.ca.as_ref());
    let server_cas = live
        .secrets
        .local
        .values()
        .filter_map(|secret| secret.server_ca_path.as_ref());
    for path in config
        .ca
        .iter()
        .chain(&config.extra_ca)
        .chain(vault_ca)
        .chain(server_cas)
    {
        paths.add_public("a CA certificate", Some(path.as_path()));
    }

    for (name, command) in live.commands.values().flatten() {
        let executable = Path::new(command.executable());
        paths.add_public(
            &format!("the executable of command `{name}`"),
            Some(executable),
        );
    }
    paths.add_public("the agent's binary", env::current_exe().ok().as_deref());

    paths.0
}

/// Collects protected paths. Adding `None` does nothing.
#[derive(Default)]
struct PathList(Vec<ProtectedPath>);

impl PathList {
    /// Adds a path that callers may neither read nor replace.
    fn add_private(&mut self, description: &str, path: Option<&Path>) {
        self.0.extend(path.map(|path| ProtectedPath {
            description: description.to_owned(),
            path: path.to_owned(),
            is_public: false,
        }));
    }

    /// Adds a path that callers may read, but not replace.
    fn add_public(&mut self, description: &str, path: Option<&Path>) {
        self.0.extend(path.map(|path| ProtectedPath {
            description: description.to_owned(),
            path: path.to_owned(),
            is_public: true,
        }));
    }

    /// Adds the file or the executable that the secret `name` comes from.
    fn add_secret_source(&mut self, name: &str, source: &SecretSource) {
        match source {
            SecretSource::File(path) => self.add_private(name, Some(path.as_path())),
            SecretSource::Exec(argv) => {
                let program = argv
                    .first()
                    .map(Path::new)
                    .filter(|program| program.is_absolute());
                self.add_public(&format!("the executable for {name}"), program);
            }
            SecretSource::Env(_) | SecretSource::Vault(_) => {}
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::{super::ConfigOverrides, *};

    #[test]
    fn folders_that_expose_the_agents_files_are_rejected() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("agent.yaml");
        let share = root.path().join("share");
        fs::create_dir(&share).unwrap();
        let write = |folder: &Path, extra_yaml: &str| {
            let folders = format!(
                "folders: {{f: {{path: '{}', writable: true}}}}",
                folder.display()
            );
            let extra_yaml = extra_yaml.replace("SHARE", share.to_str().unwrap());
            fs::write(
                &file,
                format!("gateways: [https://gateway]\n{folders}\n{extra_yaml}"),
            )
            .unwrap();
        };
        let load = || AgentConfig::load(Some(&file), ConfigOverrides::default());
        for (folder, extra_yaml, expected) in [
            (root.path(), "", "the config file"),
            (
                share.as_path(),
                "data_dir: SHARE/data",
                "the data directory",
            ),
            (
                share.join("raft").as_path(),
                "data_dir: SHARE",
                "the data directory",
            ),
            (share.as_path(), "site_key: SHARE/site.key", "the site key"),
            (
                share.as_path(),
                "token: '@SHARE/token'",
                "the registration token",
            ),
            (
                share.as_path(),
                "secrets: {db: {source: 'file:SHARE/db', for: 'db:1'}}",
                "secret `db`",
            ),
            (
                share.as_path(),
                "commands: {tools: {a: {user: inherit, run: [SHARE/a]}}}",
                "the executable of command `a`",
            ),
        ] {
            write(folder, extra_yaml);
            let error = load().unwrap_err().to_string();
            assert!(
                error.contains(&format!("folders.f.path: the folder overlaps {expected}")),
                "{error}"
            );
        }

        // The running agent keeps using its old data directory.
        write(&root.path().join("other"), "data_dir: SHARE/data");
        let running = load().unwrap();
        write(&share, "");
        assert!(load().is_ok() && running.reload().is_err());

        // A link that appears later is found when the folder is opened.
        let folder = running.reloadable.folders.values().next().unwrap();
        assert!(folder.check_overlap().is_ok());
        std::os::unix::fs::symlink(&share, root.path().join("other")).unwrap();
        assert!(folder.check_overlap().is_err());
    }
}
