//! Appends lines to a file from a background thread.
//!
//! Sessions never wait for the disk. Lines go through a bounded queue, and those that do not fit are dropped
//! and counted.

use std::{
    error::Error,
    fmt,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
};

use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use crate::metrics::{LineResult, session_lines};

/// Maximum number of lines per write.
const BATCH: usize = 1_024;

/// Writes each `T` to a file as one line. Cheap to clone.
pub struct Appender<T>(mpsc::Sender<Message<T>>);

enum Message<T> {
    Line(Box<T>),
    /// Acknowledged once all earlier lines are written.
    Flush(oneshot::Sender<()>),
}

/// How the file is rotated.
#[derive(Debug, Clone, Copy)]
pub(super) enum Growth {
    /// An external program, such as logrotate, renames the file.
    Others,
    /// At this size in bytes, the file is renamed to `NAME.1` and a new one is started.
    Turns(usize),
}

impl Growth {
    /// Returns the capacity of the queue in lines, which amounts to a few megabytes.
    const fn waiting_max(self) -> usize {
        match self {
            Self::Others => 16_384,
            Self::Turns(_) => 1_024,
        }
    }
}

impl<T: Send + 'static> Appender<T> {
    /// Opens the file and starts the writer thread. `format` must append one line, including its newline.
    pub(super) fn begin(
        path: &Path,
        growth: Growth,
        line: impl FnMut(&T, &mut Vec<u8>) + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, waiting) = mpsc::channel(growth.waiting_max());
        let file = open(path)?;
        let text = if let Growth::Turns(_) = growth { fs::read(path)? } else { Vec::new() };
        // An earlier process may have been killed in the middle of a line.
        let torn = text.last().is_some_and(|byte| *byte != b'\n');
        let file = LineFile { path: path.to_owned(), file, torn, failed: false, growth, bytes: text.len() };
        thread::Builder::new().name("session-log".to_owned()).spawn(move || write(file, waiting, line))?;
        Ok(Self(sender))
    }

    pub(super) fn add(&self, line: Box<T>) {
        if self.0.try_send(Message::Line(line)).is_err() {
            session_lines(LineResult::Dropped, 1);
        }
    }

    /// Waits until all earlier lines are written.
    pub(super) async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if self.0.send(Message::Flush(done)).await.is_ok() {
            // An error means that the thread has exited, so there is nothing to wait for.
            drop(written.await);
        }
    }
}

impl<T> Clone for Appender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> fmt::Debug for Appender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Appender").finish_non_exhaustive()
    }
}

/// Runs the writer thread until every sender is dropped.
fn write<T>(
    mut file: LineFile,
    mut waiting: mpsc::Receiver<Message<T>>,
    mut line: impl FnMut(&T, &mut Vec<u8>),
) {
    let (mut text, mut flushed) = (Vec::new(), Vec::new());
    while let Some(first) = waiting.blocking_recv() {
        let (mut next, mut lines) = (Some(first), 0);
        while let Some(message) = next {
            match message {
                Message::Line(content) => {
                    line(&content, &mut text);
                    lines += 1;
                }
                Message::Flush(done) => flushed.push(done),
            }
            next = if lines < BATCH { waiting.try_recv().ok() } else { None };
        }
        let result = if file.append(&text) { LineResult::Written } else { LineResult::Failed };
        session_lines(result, u64::try_from(lines).unwrap_or(u64::MAX));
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
    file: File,
    /// The file may end in the middle of a line.
    torn: bool,
    /// The last write failed.
    failed: bool,
    growth: Growth,
    /// The file's size in bytes, for size-based rotation.
    bytes: usize,
}

impl LineFile {
    fn append(&mut self, text: &[u8]) -> bool {
        if text.is_empty() {
            return true;
        }
        let written = self.follow().and_then(|()| {
            if self.torn {
                self.file.write_all(b"\n")?;
            }
            self.file.write_all(text)
        });
        let failed = written.is_err();
        if let Err(error) = written
            && !self.failed
        {
            warn!(path = %self.path.display(), error = &error as &dyn Error, "failed to write session records");
        }
        (self.failed, self.torn) = (failed, failed);
        // A full disk must not trigger a rotation, which would delete the previous file.
        self.bytes += if failed { 0 } else { text.len() };
        !failed
    }

    fn follow(&mut self) -> io::Result<()> {
        if let Growth::Turns(most) = self.growth
            && self.bytes >= most
        {
            match fs::rename(&self.path, former(&self.path)) {
                // The file has been deleted.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            (self.bytes, self.torn) = (0, false);
        }
        if !is_at(&self.file, &self.path)? {
            self.file = open(&self.path)?;
        }
        Ok(())
    }
}

/// Returns the path that the file at `path` is rotated to.
pub(super) fn former(path: &Path) -> PathBuf {
    path.with_added_extension("1")
}

#[cfg(unix)]
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let Ok(there) = fs::metadata(path) else { return Ok(false) };
    let here = file.metadata()?;
    Ok((here.dev(), here.ino()) == (there.dev(), there.ino()))
}

#[cfg(not(unix))]
fn is_at(_file: &File, path: &Path) -> io::Result<bool> {
    fs::exists(path)
}

/// Opens a file for appending. A new file is group-readable regardless of the umask, which log collectors
/// need. An existing file keeps its permissions.
fn open(path: &Path) -> io::Result<File> {
    let made = OpenOptions::new().create_new(true).append(true).open(path);
    let Ok(file) = made else { return OpenOptions::new().create(true).append(true).open(path) };
    #[cfg(unix)]
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o640))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(path: &Path, growth: Growth) -> Appender<usize> {
        let line = |number: &usize, text: &mut Vec<u8>| text.extend(format!("{number}\n").bytes());
        Appender::begin(path, growth, line).unwrap()
    }

    #[test]
    fn a_queue_that_is_full_holds_up_nobody() {
        let (sender, mut waiting) = mpsc::channel(1);
        let appender = Appender(sender);
        appender.add(Box::new(1));
        appender.add(Box::new(2));
        assert!(matches!(waiting.try_recv(), Ok(Message::Line(line)) if *line == 1));
        assert!(waiting.try_recv().is_err());
    }

    #[tokio::test]
    async fn a_file_that_has_grown_makes_room_for_a_new_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lines.jsonl");
        let appender = numbers(&path, Growth::Turns(4));
        for number in 0..7 {
            appender.add(Box::new(number));
            appender.flush().await;
        }
        assert_eq!(fs::read_to_string(former(&path)).unwrap(), "4\n5\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "6\n");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
        appender.add(Box::new(7));
        appender.flush().await;
        fs::remove_file(&path).unwrap();
        appender.add(Box::new(8));
        appender.flush().await;
        assert_eq!(fs::read_to_string(&path).unwrap(), "8\n", "also when somebody deletes it");
    }

    #[cfg(unix)]
    #[test]
    fn a_new_file_may_be_read_by_its_group_also_under_the_services_umask() {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sessions.jsonl");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        // Files that other tests create meanwhile get this umask too.
        let before = rustix::process::umask(0o077.into());
        let made = open(&path);
        rustix::process::umask(before);
        made.unwrap();
        assert_eq!(mode(), 0o640);
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        open(&path).unwrap();
        assert_eq!(mode(), 0o600, "existing permissions are kept");
    }
}
