//! Appends lines to a file from a background thread.
//!
//! Sessions never wait for the disk. Lines go through a bounded queue, and those that do not fit are dropped
//! and counted.

use std::{
    error::Error,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
};

use tokio::sync::{mpsc, oneshot};
use tracing::warn;
use warren_identity::owner_only_file::is_disk_unwritable;

use crate::metrics::{LogWriteResult, count_access_log_entries};

/// Maximum number of lines per write.
const MAX_BATCH_LINES: usize = 1_024;

/// Writes each `T` to a file as one line. Cheap to clone.
#[derive(Debug)]
pub struct LineAppender<T>(mpsc::Sender<AppenderMessage<T>>);

enum AppenderMessage<T> {
    Line(Box<T>),
    /// Asks the writer thread to reply once all earlier lines are written.
    Flush(oneshot::Sender<()>),
}

/// How the file is rotated.
#[derive(Debug, Clone, Copy)]
pub(super) enum LogRotation {
    /// An external program, such as logrotate, renames the file.
    External,
    /// At this size in bytes, the file is renamed to `NAME.1` and a new one is started.
    BySize(usize),
}

impl LogRotation {
    /// Returns the capacity of the queue in lines, which amounts to a few megabytes.
    const fn queue_capacity(self) -> usize {
        match self {
            Self::External => 16_384,
            Self::BySize(_) => 1_024,
        }
    }
}

impl<T: Send + 'static> LineAppender<T> {
    /// Opens the file and starts the writer thread. `format` must append one line, including its newline.
    pub(super) fn start(
        path: &Path,
        rotation: LogRotation,
        format: impl FnMut(&T, &mut Vec<u8>) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, queue) = mpsc::channel(rotation.queue_capacity());
        let file = match open_for_append(path) {
            Ok(file) => Some(file),
            // Each write tries again, and reports the error.
            Err(error) if is_disk_unwritable(&error) => None,
            Err(error) => return Err(error),
        };
        let text = match rotation {
            LogRotation::BySize(_) if path.exists() => fs::read(path)?,
            LogRotation::BySize(_) | LogRotation::External => Vec::new(),
        };
        // An earlier process may have been killed in the middle of a line.
        let has_partial_line = text.last().is_some_and(|byte| *byte != b'\n');
        let file = LineFile {
            path: path.to_owned(),
            file,
            has_partial_line,
            failed: false,
            rotation,
            bytes: text.len(),
        };
        thread::Builder::new()
            .name("session-log".to_owned())
            .spawn(move || run_writer(file, queue, format))?;
        Ok(Self(sender))
    }

    pub(super) fn append(&self, line: Box<T>) {
        if self.0.try_send(AppenderMessage::Line(line)).is_err() {
            count_access_log_entries(LogWriteResult::Dropped, 1);
        }
    }

    /// Waits until all earlier lines are written.
    pub(super) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if self.0.send(AppenderMessage::Flush(done)).await.is_ok() {
            // An error means that the thread has exited, so there is nothing to wait for.
            drop(written.await);
        }
    }
}

impl<T> Clone for LineAppender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// Runs the writer thread until every sender is dropped.
fn run_writer<T>(
    mut file: LineFile,
    mut queue: mpsc::Receiver<AppenderMessage<T>>,
    mut format: impl FnMut(&T, &mut Vec<u8>),
) {
    let (mut text, mut flushed) = (Vec::new(), Vec::new());
    while let Some(first) = queue.blocking_recv() {
        let (mut next, mut lines) = (Some(first), 0);
        while let Some(message) = next {
            match message {
                AppenderMessage::Line(content) => {
                    format(&content, &mut text);
                    lines += 1;
                }
                AppenderMessage::Flush(done) => flushed.push(done),
            }
            next = if lines < MAX_BATCH_LINES { queue.try_recv().ok() } else { None };
        }
        let result = if file.append(&text) { LogWriteResult::Written } else { LogWriteResult::Failed };
        count_access_log_entries(result, u64::try_from(lines).unwrap_or(u64::MAX));
        text.clear();
        for done in flushed.drain(..) {
            // The waiting side may have given up.
            let _ = done.send(());
        }
    }
}

/// An open log file, which is recreated if it gets renamed or deleted.
struct LineFile {
    path: PathBuf,
    /// `None` until the disk allows opening the file.
    file: Option<File>,
    /// The file may end in the middle of a line.
    has_partial_line: bool,
    /// Whether the last write failed.
    failed: bool,
    rotation: LogRotation,
    /// The file's size in bytes, for size-based rotation.
    bytes: usize,
}

impl LineFile {
    fn append(&mut self, text: &[u8]) -> bool {
        if text.is_empty() {
            return true;
        }
        let written = self.rotate_or_reopen().and_then(|mut file| {
            let line_end: &[u8] = if self.has_partial_line { b"\n" } else { b"" };
            let written = file.write_all(line_end).and_then(|()| file.write_all(text));
            self.has_partial_line = written.is_err();
            self.file = Some(file);
            written
        });
        let failed = written.is_err();
        if let Err(error) = written
            && !self.failed
        {
            warn!(path = %self.path.display(), error = &error as &dyn Error, "failed to write session records");
        }
        self.failed = failed;
        // A full disk must not trigger a rotation, which would delete the previous file.
        self.bytes += if failed { 0 } else { text.len() };
        !failed
    }

    /// Takes the file to write to. The caller puts it back.
    fn rotate_or_reopen(&mut self) -> io::Result<File> {
        if let LogRotation::BySize(max_bytes) = self.rotation
            && self.bytes >= max_bytes
        {
            match fs::rename(&self.path, rotated_path(&self.path)) {
                // The file has been deleted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            (self.bytes, self.has_partial_line) = (0, false);
        }
        match self.file.take() {
            Some(file) if is_same_file(&file, &self.path)? => Ok(file),
            _ => open_for_append(&self.path),
        }
    }
}

/// Returns the path that the file at `path` is rotated to.
pub(super) fn rotated_path(path: &Path) -> PathBuf {
    path.with_added_extension("1")
}

#[cfg(unix)]
fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let Ok(there) = fs::metadata(path) else { return Ok(false) };
    let here = file.metadata()?;
    Ok((here.dev(), here.ino()) == (there.dev(), there.ino()))
}

#[cfg(not(unix))]
fn is_same_file(_file: &File, path: &Path) -> io::Result<bool> {
    fs::exists(path)
}

/// Opens a file for appending. A new file is group-readable regardless of the umask, which log collectors
/// need. An existing file keeps its permissions.
fn open_for_append(path: &Path) -> io::Result<File> {
    let created = OpenOptions::new().create_new(true).append(true).open(path);
    let Ok(file) = created else { return OpenOptions::new().create(true).append(true).open(path) };
    #[cfg(unix)]
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o640))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number_appender(path: &Path, rotation: LogRotation) -> LineAppender<usize> {
        let line = |number: &usize, text: &mut Vec<u8>| text.extend(format!("{number}\n").bytes());
        LineAppender::start(path, rotation, line).unwrap()
    }

    #[test]
    fn full_queue_drops_lines_without_blocking() {
        let (sender, mut queue) = mpsc::channel(1);
        let appender = LineAppender(sender);
        appender.append(Box::new(1));
        appender.append(Box::new(2));
        assert!(matches!(queue.try_recv(), Ok(AppenderMessage::Line(line)) if *line == 1));
        assert!(queue.try_recv().is_err());
    }

    #[tokio::test]
    async fn file_rotates_at_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lines.jsonl");
        let appender = number_appender(&path, LogRotation::BySize(4));
        for number in 0..7 {
            appender.append(Box::new(number));
            appender.flush().await;
        }
        assert_eq!(fs::read_to_string(rotated_path(&path)).unwrap(), "4\n5\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "6\n");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        appender.append(Box::new(7));
        appender.flush().await;
        fs::remove_file(&path).unwrap();
        appender.append(Box::new(8));
        appender.flush().await;
        assert_eq!(fs::read_to_string(&path).unwrap(), "8\n", "also when somebody deletes it");
    }

    #[cfg(unix)]
    #[test]
    fn new_file_is_group_readable_despite_umask() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sessions.jsonl");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        // Files that other tests create meanwhile get this umask too.
        let before = rustix::process::umask(0o077.into());
        let created = open_for_append(&path);
        rustix::process::umask(before);
        created.unwrap();
        assert_eq!(mode(), 0o640);
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        open_for_append(&path).unwrap();
        assert_eq!(mode(), 0o600, "existing permissions are kept");
    }
}
