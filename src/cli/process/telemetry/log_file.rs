//! A rotating log file for Windows, where a service has no stderr.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

use parking_lot::Mutex;
use warren_fs::line_appender::is_younger_than;
use warren_net::log_sampling::LogSampler;

/// At this size the log is renamed to `FILE.1`, replacing the previous backup.
const MAX_LOG_BYTES: u64 = 16 * 1024 * 1024;
/// A younger backup is not replaced. The log takes one line per second meanwhile.
const MIN_BACKUP_AGE: Duration = Duration::from_hours(24);

static OVERFLOW: LogSampler = LogSampler::new();
static LOG: OnceLock<RotatingLog> = OnceLock::new();

#[derive(Debug)]
struct RotatingLog {
    path: PathBuf,
    file: Mutex<OpenLog>,
}

#[derive(Debug)]
struct OpenLog {
    file: File,
    /// The file's length in bytes.
    size: u64,
}

/// Redirects the log to this file. Call this once, before anything is logged.
pub fn redirect_to(path: &Path) -> io::Result<()> {
    let file = match open(path) {
        Ok(file) => Mutex::new(file),
        // Serving without a log is better than not starting.
        Err(error) if warren_identity::owner_only_file::is_disk_unwritable(&error) => return Ok(()),
        Err(error) => return Err(error),
    };
    if LOG
        .set(RotatingLog {
            path: path.to_owned(),
            file,
        })
        .is_err()
    {
        return Err(io::Error::other("the log file is already set"));
    }
    Ok(())
}

/// Writes a fatal error directly to the log, bypassing `tracing`.
pub fn write_fatal_error(message: &str) {
    // There is nowhere else to report a failure.
    let _ = writeln!(LogFileWriter, "{message}");
}

/// Writes to the log file if one is set, and otherwise to stderr.
#[derive(Debug)]
pub(crate) struct LogFileWriter;

impl Write for LogFileWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LOG.get()
            .map_or_else(|| io::stderr().write(line), |log| log.write(line))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl RotatingLog {
    fn write(&self, line: &[u8]) -> io::Result<usize> {
        let mut log = self.file.lock();
        if log.size >= MAX_LOG_BYTES {
            let mut backup = self.path.clone().into_os_string();
            backup.push(".1");
            // The rename fails while another process has the backup open. The log then grows until
            // a later attempt succeeds.
            if is_younger_than(Path::new(&backup), MIN_BACKUP_AGE) {
                if OVERFLOW.sample().is_none() {
                    return Ok(line.len());
                }
            } else if fs::rename(&self.path, backup).is_ok() {
                *log = open(&self.path)?;
            }
        }

        let count = log.file.write(line)?;
        log.size += count as u64;
        Ok(count)
    }
}

fn open(path: &Path) -> io::Result<OpenLog> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let size = file.metadata()?.len();
    Ok(OpenLog { file, size })
}
