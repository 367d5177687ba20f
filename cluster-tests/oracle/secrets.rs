//! No secret is ever logged. All logs are searched for keys, tokens and the keys that encrypt them.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{Evidence, InvariantResult};

/// Shorter strings could match by chance.
const MIN_SECRET_LEN: usize = 16;
/// Names of the files that hold secrets.
const SECRET_FILES: [&str; 4] = ["admin.token", "operator.key", "agent.key", "token"];

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let summary = "every log, at debug".to_owned();
    InvariantResult::new("no secret is ever logged", summary, evidence.leaks.clone())
}

/// Returns the logs under `dir` that contain one of `tokens` or a secret from a file there.
pub(crate) fn find_leaks(dir: &Path, tokens: &[String]) -> Vec<String> {
    let mut secrets: Vec<(String, String)> = tokens
        .iter()
        .map(|token| ("a registration token".to_owned(), token.clone()))
        .collect();
    let mut logs = Vec::new();
    let read = walk(dir, &mut |path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name == "log" {
            logs.push(path.to_owned());
        } else if SECRET_FILES.contains(&&*name) {
            let text = fs::read(path)?;
            secrets.extend(
                extract_secrets(&String::from_utf8_lossy(&text))
                    .map(|secret| (name.to_string(), secret)),
            );
        }
        Ok(())
    });
    let mut leaks: Vec<String> = read
        .err()
        .map(|error| format!("the site's folders cannot be read: {error}"))
        .into_iter()
        .collect();
    let found = |kind: &str| secrets.iter().any(|(secret_kind, _)| secret_kind == kind);
    for kind in ["a registration token", "admin.token", "agent.key"] {
        if !found(kind) {
            leaks.push(format!("no {kind} found to search for"));
        }
    }
    for log in logs {
        match fs::read(&log) {
            Ok(contents) => leaks.extend(find_secrets_in_log(
                &log,
                &String::from_utf8_lossy(&contents),
                &secrets,
            )),
            Err(error) => leaks.push(format!("{} cannot be read: {error}", log.display())),
        }
    }
    leaks
}

fn find_secrets_in_log(log: &Path, contents: &str, secrets: &[(String, String)]) -> Vec<String> {
    let leaked = secrets
        .iter()
        .filter(|(_, secret)| contents.contains(secret.as_str()));
    leaked
        .map(|(kind, _)| format!("{} holds {kind}", log.display()))
        .collect()
}

/// The secret lines of a PEM file or a text, without the PEM markers. A token's signature alone is
/// a secret, too.
fn extract_secrets(text: &str) -> impl Iterator<Item = String> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with("-----"));
    lines
        .filter(|line| line.len() >= MIN_SECRET_LEN)
        .map(str::to_owned)
}

fn walk(dir: &Path, visit: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path: PathBuf = entry?.path();
        if path.is_dir() {
            walk(&path, visit)?;
        } else {
            visit(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_in_log_is_detected() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAA\n-----END PRIVATE KEY-----\n";
        let secrets: Vec<_> = extract_secrets(pem)
            .map(|secret| ("agent.key".to_owned(), secret))
            .collect();
        assert_eq!(secrets.len(), 1);
        let log = Path::new("log");
        assert!(
            find_secrets_in_log(log, "key MC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAA read", &secrets)[0]
                .contains("agent.key")
        );
        assert!(find_secrets_in_log(log, "nothing to see", &secrets).is_empty());
    }
}
