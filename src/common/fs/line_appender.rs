//! Appends lines to a file from a background thread.
//!
//! Sessions never wait for the disk. Lines go through a bounded queue. Those that do not fit, or
//! that the disk refuses, are counted as a [`Gap`], which the file can get a marker for once it is
//! writable again. The file is synced to disk by each flush, and before it is rotated.

use std::{
    error::Error,
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

/// Maximum number of lines per write.
const MAX_BATCH_LINES: usize = 1_024;
/// How long the thread pauses after a small write. Waking it for each line would cost more than
/// writing the line.
const BATCH_PAUSE: Duration = Duration::from_millis(10);

/// Writes each `T` to a file as one line. Cheap to clone.
#[derive(Debug)]
pub struct LineAppender<T> {
    sender: mpsc::Sender<AppenderMessage<T>>,
    losses: Arc<Losses>,
}

/// How a [`LineAppender`] treats its file.
#[derive(Debug, Clone, Copy)]
pub struct AppenderOptions {
    pub rotation: LogRotation,
    /// The capacity of the queue, in lines.
    pub queue_capacity: usize,
    /// Records the result of a number of lines in a metric.
    pub count: fn(LineResult, u64),
    /// Appends the marker for lost lines, including its newline. It may append nothing.
    pub format_gap: fn(&Gap, &mut Vec<u8>),
}

/// How the file is rotated.
#[derive(Debug, Clone, Copy)]
pub enum LogRotation {
    /// An external program, such as logrotate, renames the file.
    External,
    /// At `max_bytes`, the file is renamed to `NAME.1` and a new one is started. Older files move
    /// up to `NAME.keep`. While that one is younger than `min_age`, the file grows instead, and the
    /// caller must limit what it appends.
    BySize {
        max_bytes: u64,
        keep: u32,
        min_age: Duration,
    },
}

/// What happened to a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LineResult {
    Written,
    /// The queue was full.
    Dropped,
    /// The write failed.
    Failed,
}

/// The lines that were lost since the last successful write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    pub lines: u64,
    pub first: SystemTime,
    pub last: SystemTime,
    /// Why the latest one was lost.
    pub cause: String,
}

enum AppenderMessage<T> {
    Line(Box<T>),
    /// Asks the writer thread to reply once all earlier lines are on disk.
    Flush(oneshot::Sender<()>),
}

#[derive(Debug)]
struct Losses {
    gap: Mutex<Option<Gap>>,
    count: fn(LineResult, u64),
}

/// An open log file, which is recreated if it gets renamed or deleted.
struct LineFile {
    path: PathBuf,
    /// `None` until the disk allows opening the file.
    file: Option<File>,
    /// The file ends in the middle of a line.
    has_partial_line: bool,
    /// How many lines a power loss could still take.
    unsynced_lines: u64,
    options: AppenderOptions,
    losses: Arc<Losses>,
}

impl LineResult {
    pub const ALL: [Self; 3] = [Self::Written, Self::Dropped, Self::Failed];
}

impl<T: Send + 'static> LineAppender<T> {
    /// Opens the file and starts the writer thread. `format` must append one line, including its
    /// newline.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened, unless the disk is full or read-only.
    pub fn start(
        path: &Path,
        options: AppenderOptions,
        format: impl FnMut(&T, &mut Vec<u8>) + Send + 'static,
    ) -> io::Result<Self> {
        use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};

        let file = match open_for_append(path) {
            Ok(file) => Some(file),
            // Each write tries again, and reports the error.
            Err(error)
                if matches!(
                    error.kind(),
                    StorageFull | QuotaExceeded | ReadOnlyFilesystem
                ) =>
            {
                None
            }
            Err(error) => return Err(error),
        };

        // Register every result up front. `rate()` misses the first increment of a new series.
        for result in LineResult::ALL {
            (options.count)(result, 0);
        }
        let losses = Arc::new(Losses {
            gap: Mutex::default(),
            count: options.count,
        });

        // An earlier process may have been killed in the middle of a line.
        let has_partial_line = last_byte(path).is_ok_and(|byte| byte != b'\n');
        let file = LineFile {
            path: path.to_owned(),
            file,
            has_partial_line,
            unsynced_lines: 0,
            options,
            losses: losses.clone(),
        };

        let (sender, queue) = mpsc::channel(options.queue_capacity);
        thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || run_writer(file, queue, format))?;
        Ok(Self { sender, losses })
    }

    pub fn append(&self, line: Box<T>) {
        if self.sender.try_send(AppenderMessage::Line(line)).is_err() {
            self.losses
                .add(LineResult::Dropped, 1, "the disk is too slow");
        }
    }

    /// Waits until all earlier lines, and the marker for a gap, are on disk or have failed.
    pub async fn flush(&self) {
        let (done, written) = oneshot::channel();
        if self.sender.send(AppenderMessage::Flush(done)).await.is_ok() {
            // An error means that the thread has exited, so there is nothing to wait for.
            drop(written.await);
        }
    }

    /// Returns the lines that are lost, and have no marker in the file yet.
    pub fn gap(&self) -> Option<Gap> {
        self.losses.gap.lock().clone()
    }
}

impl<T> Clone for LineAppender<T> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            losses: self.losses.clone(),
        }
    }
}

impl Losses {
    fn add(&self, result: LineResult, lines: u64, cause: &str) {
        (self.count)(result, lines);
        let now = SystemTime::now();
        let mut gap = self.gap.lock();
        let gap = gap.get_or_insert_with(|| Gap {
            lines: 0,
            first: now,
            last: now,
            cause: String::new(),
        });
        gap.lines += lines;
        gap.last = now;
        cause.clone_into(&mut gap.cause);
    }

    /// Forgets the lines that a marker has accounted for.
    fn remove(&self, marked: &Gap) {
        let mut gap = self.gap.lock();
        *gap = gap
            .take()
            .filter(|gap| gap.lines > marked.lines)
            .map(|gap| Gap {
                lines: gap.lines - marked.lines,
                first: marked.last,
                ..gap
            });
    }
}

fn count_lines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// Runs the writer thread until every sender is dropped.
fn run_writer<T>(
    mut file: LineFile,
    mut queue: mpsc::Receiver<AppenderMessage<T>>,
    mut format: impl FnMut(&T, &mut Vec<u8>),
) {
    let mut batch = Vec::new();
    let mut text = Vec::new();
    while queue.blocking_recv_many(&mut batch, MAX_BATCH_LINES) > 0 {
        let is_full = batch.len() == MAX_BATCH_LINES;
        let mut flushes = Vec::new();
        for message in batch.drain(..) {
            match message {
                AppenderMessage::Line(content) => format(&content, &mut text),
                AppenderMessage::Flush(done) => flushes.push(done),
            }
        }

        file.append(&text);
        text.clear();
        if !flushes.is_empty() {
            file.sync();
        }
        for done in flushes {
            // The waiting side may have given up.
            let _ = done.send(());
        }

        if !is_full {
            #[expect(
                clippy::disallowed_methods,
                reason = "this thread does not belong to a runtime"
            )]
            thread::sleep(BATCH_PAUSE);
        }
    }
}

impl LineFile {
    fn append(&mut self, lines: &[u8]) {
        let gap = self.losses.gap.lock().clone();
        let mut rest = lines;
        let result = match &gap {
            Some(gap) => self.mark(gap).and_then(|()| self.write(&mut rest)),
            None => self.write(&mut rest),
        };

        let lost = count_lines(rest);
        let written = count_lines(lines) - lost;
        self.unsynced_lines += written;
        (self.options.count)(LineResult::Written, written);

        if let Err(error) = result
            && lost > 0
        {
            // Only the start of a gap is logged, because every batch fails while the disk is full.
            if gap.is_none() {
                warn!(path = %self.path.display(), error = &error as &dyn Error, "failed to write to a log file");
            }
            self.losses
                .add(LineResult::Failed, lost, &error.to_string());
        }
    }

    /// Counts the lines as lost if the disk does not confirm them.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn sync(&mut self) {
        let lines = std::mem::take(&mut self.unsynced_lines);
        if lines == 0 {
            return;
        }
        let Some(file) = self.file.as_ref() else {
            return;
        };

        // A pipe, a terminal and some file systems cannot be synced.
        if file.metadata().is_ok_and(|file| file.is_file())
            && let Err(error) = file.sync_data()
            && !matches!(
                error.kind(),
                io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
            )
        {
            warn!(path = %self.path.display(), error = &error as &dyn Error, "failed to sync a log file");
            self.losses
                .add(LineResult::Failed, lines, &error.to_string());
        }
    }

    fn mark(&mut self, gap: &Gap) -> io::Result<()> {
        let mut marker = Vec::new();
        (self.options.format_gap)(gap, &mut marker);
        self.write(&mut marker.as_slice())?;
        self.losses.remove(gap);
        Ok(())
    }

    /// Writes `text`, and leaves in it what the disk has refused.
    fn write(&mut self, text: &mut &[u8]) -> io::Result<()> {
        if text.is_empty() {
            return Ok(());
        }
        let mut file = self.rotate_or_reopen()?;
        if self.has_partial_line {
            file.write_all(b"\n")?;
            self.has_partial_line = false;
        }
        while !text.is_empty() {
            let (written, rest) = text.split_at(file.write(text)?);
            self.has_partial_line = *written.last().ok_or(io::ErrorKind::WriteZero)? != b'\n';
            *text = rest;
        }
        self.file = Some(file);
        Ok(())
    }

    /// Takes the file to write to. The caller puts it back.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn rotate_or_reopen(&mut self) -> io::Result<File> {
        if let LogRotation::BySize {
            max_bytes,
            keep,
            min_age,
        } = self.options.rotation
            && fs::metadata(&self.path).is_ok_and(|file| file.len() >= max_bytes)
            && !is_younger_than(&rotated_path(&self.path, keep), min_age)
        {
            self.sync();
            self.file = None;
            for age in (0..keep).rev() {
                match fs::rename(
                    rotated_path(&self.path, age),
                    rotated_path(&self.path, age + 1),
                ) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    renamed => renamed?,
                }
            }
            self.has_partial_line = false;
        }

        match self.file.take() {
            Some(file) if is_same_file(&file, &self.path)? => Ok(file),
            _ => open_for_append(&self.path),
        }
    }
}

/// Returns whether the file exists and was last written within `age`. Blocks on disk I/O.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn is_younger_than(path: &Path, age: Duration) -> bool {
    let modified = fs::metadata(path).and_then(|file| file.modified());
    // A time far in the future is from a wrong clock, and must not stop the rotation for good.
    modified.is_ok_and(|time| time.elapsed().unwrap_or_else(|ahead| ahead.duration()) < age)
}

/// Returns the path that the file at `path` has after `age` rotations.
pub fn rotated_path(path: &Path, age: u32) -> PathBuf {
    if age == 0 {
        path.to_owned()
    } else {
        path.with_added_extension(age.to_string())
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn last_byte(path: &Path) -> io::Result<u8> {
    // Opening a named pipe would block.
    if !path.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut file = File::open(path)?;
    let mut byte = [0];
    file.seek(SeekFrom::End(-1))?;
    file.read_exact(&mut byte)?;
    Ok(byte[0])
}

#[cfg(unix)]
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let Ok(there) = fs::metadata(path) else {
        return Ok(false);
    };
    let here = file.metadata()?;
    Ok((here.dev(), here.ino()) == (there.dev(), there.ino()))
}

#[cfg(not(unix))]
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn is_same_file(_file: &File, path: &Path) -> io::Result<bool> {
    fs::exists(path)
}

/// Opens a file for appending. A new file is group-readable regardless of the umask, which log
/// collectors need. An existing file keeps its permissions.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn open_for_append(path: &Path) -> io::Result<File> {
    let created = OpenOptions::new().create_new(true).append(true).open(path);
    let Ok(file) = created else {
        return OpenOptions::new().create(true).append(true).open(path);
    };
    #[cfg(unix)]
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o640))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number_appender(path: &Path, rotation: LogRotation) -> LineAppender<usize> {
        let line = |number: &usize, text: &mut Vec<u8>| text.extend(format!("{number}\n").bytes());
        let format_gap =
            |gap: &Gap, text: &mut Vec<u8>| text.extend(format!("lost {}\n", gap.lines).bytes());
        let options = AppenderOptions {
            rotation,
            queue_capacity: 64,
            count: |_, _| {},
            format_gap,
        };
        LineAppender::start(path, options, line).unwrap()
    }

    #[test]
    fn full_queue_drops_lines_without_blocking() {
        let (sender, mut queue) = mpsc::channel(1);
        let appender = LineAppender {
            sender,
            losses: Arc::new(Losses {
                gap: Mutex::default(),
                count: |_, _| {},
            }),
        };
        appender.append(Box::new(1));
        appender.append(Box::new(2));
        assert!(matches!(queue.try_recv(), Ok(AppenderMessage::Line(line)) if *line == 1));
        assert!(queue.try_recv().is_err());
        assert_eq!(appender.gap().unwrap().lines, 1);
    }

    #[tokio::test]
    async fn file_rotates_at_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lines.jsonl");
        let appender = number_appender(
            &path,
            LogRotation::BySize {
                max_bytes: 4,
                keep: 2,
                min_age: Duration::ZERO,
            },
        );
        for number in 0..7 {
            appender.append(Box::new(number));
            appender.flush().await;
        }
        assert_eq!(
            fs::read_to_string(rotated_path(&path, 1)).unwrap(),
            "4\n5\n"
        );
        assert_eq!(
            fs::read_to_string(rotated_path(&path, 2)).unwrap(),
            "2\n3\n"
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), "6\n");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        appender.append(Box::new(7));
        appender.flush().await;
        fs::remove_file(&path).unwrap();
        appender.append(Box::new(8));
        appender.flush().await;
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "8\n",
            "also when somebody deletes it"
        );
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

    #[tokio::test]
    async fn lost_lines_get_a_marker_once_the_file_is_writable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lines.jsonl");
        fs::write(&path, "0\nhalf a li").unwrap();
        let appender = number_appender(&path, LogRotation::External);
        let aside = dir.path().join("aside");
        fs::rename(&path, &aside).unwrap();
        fs::create_dir(&path).unwrap();
        (1..=3).for_each(|number| appender.append(Box::new(number)));
        appender.flush().await;
        assert_eq!(appender.gap().unwrap().lines, 3);

        fs::remove_dir(&path).unwrap();
        fs::rename(&aside, &path).unwrap();
        appender.flush().await;
        assert_eq!(appender.gap(), None);
        appender.append(Box::new(4));
        appender.flush().await;
        assert_eq!(
            fs::read_to_string(&path).unwrap(),
            "0\nhalf a li\nlost 3\n4\n"
        );
    }
}
