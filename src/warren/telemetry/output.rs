//! A rotating log file for Windows, where a service has no stderr.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::OnceLock,
};

use parking_lot::Mutex;

/// At this size the log is renamed to `FILE.1`, replacing the previous backup.
const LOG_BYTES_MAX: u64 = 16 * 1024 * 1024;

static LOG: OnceLock<Log> = OnceLock::new();

#[derive(Debug)]
struct Log {
    path: PathBuf,
    file: Mutex<(File, u64)>,
}

/// Redirects the log to this file. Call this once, before anything is logged.
pub(crate) fn write_to(path: &Path) -> io::Result<()> {
    let file = Mutex::new(open(path)?);
    if LOG.set(Log { path: path.to_owned(), file }).is_err() {
        return Err(io::Error::other("the log file is already set"));
    }
    Ok(())
}

/// Writes a fatal error directly to the log, bypassing `tracing`.
pub(crate) fn last_words(told: &str) {
    // There is nowhere else to report a failure.
    let _ = writeln!(Lines, "{told}");
}

/// Writes to the log file if one is set, and otherwise to stderr.
#[derive(Debug)]
pub(crate) struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.get().map_or_else(|| io::stderr().write(line), |log| log.write(line))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn write(&self, line: &[u8]) -> io::Result<usize> {
        let mut file = self.file.lock();
        if file.1 >= LOG_BYTES_MAX {
            let mut former = self.path.clone().into_os_string();
            former.push(".1");
            // The rename fails while another process has the backup open. The log then grows until a later
            // attempt succeeds.
            if fs::rename(&self.path, former).is_ok() {
                *file = open(&self.path)?;
            }
        }
        let count = file.0.write(line)?;
        file.1 += count as u64;
        Ok(count)
    }
}

fn open(path: &Path) -> io::Result<(File, u64)> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let size = file.metadata()?.len();
    Ok((file, size))
}
