//! Reads secret values from files, environment variables and commands, and the site key from its file.

use std::{fmt, path::Path, process::Stdio, time::Duration};

use tokio::{process::Command, time::timeout};
use warren_identity::{SiteKey, owner};
use zeroize::Zeroizing;

use crate::config::Place;

/// Longest secret, bytes: a bundle of certificates fits.
const SECRET_MAX: usize = 64 * 1024;
/// How long a source may take.
const READ_WITHIN: Duration = Duration::from_secs(3);

/// Reads the site's key. Refuses a file that everybody on the machine can read. Its group may read it, as in volumes of
/// Kubernetes.
pub fn load_site_key(path: &Path) -> Result<SiteKey, String> {
    let told = |why: &dyn fmt::Display| format!("`{}`: {why}", path.display());
    let text = std::fs::read_to_string(path).map(Zeroizing::new).map_err(|error| told(&error))?;
    let loose = std::fs::metadata(path).ok().and_then(|found| owner::loose(&found));
    if loose.is_some_and(|mode| mode & 0o007 != 0) {
        return Err(told(&"the file is world-readable; restrict it with `chmod o=`"));
    }
    SiteKey::from_text(&text).map_err(|error| told(&error))
}

impl Place {
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::File(_) => "file",
            Self::Env(_) => "the environment",
            Self::Exec(_) => "command output",
            Self::Vault(_) => "Vault",
        }
    }

    pub(crate) async fn read(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        timeout(READ_WITHIN, self.fetch()).await.unwrap_or_else(|_| Err("timed out".to_owned()))
    }

    async fn fetch(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let read = match self {
            Self::File(path) => {
                let read = tokio::fs::read(path).await;
                read.map_err(|error| format!("{}: {error}", path.display()))?
            }
            Self::Env(name) => std::env::var(name).map_err(|_| format!("{name} is not set"))?.into_bytes(),
            Self::Exec(words) => run(words).await?,
            Self::Vault(_) => return Err("this value cannot be read from Vault".to_owned()),
        };
        clean(read)
    }
}

/// A value as it is meant.
pub(crate) fn clean(value: Vec<u8>) -> Result<Zeroizing<Vec<u8>>, String> {
    let mut value = Zeroizing::new(value);
    // Editors and programs end a line that nobody means.
    while value.last().is_some_and(|byte| matches!(byte, b'\n' | b'\r')) {
        value.pop();
    }
    match value.len() {
        0 => Err("the value is empty".to_owned()),
        length if length > SECRET_MAX => Err(format!("the value exceeds {SECRET_MAX} bytes")),
        _ => Ok(value),
    }
}

async fn run(words: &[String]) -> Result<Vec<u8>, String> {
    let (program, arguments) = words.split_first().ok_or("no command specified")?;
    let running = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = running.await.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() { Ok(output.stdout) } else { Err(format!("{program}: {}", output.status)) }
}
