//! Keeps root from trusting a path that another user controls, such as a data directory.
//!
//! That user can replace any part of the path with a link at any time, so no check would hold.
//! Root takes on that user's identity instead, and the kernel checks each access. This does nothing
//! for other users than root, or on other systems than Linux.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{io, panic::resume_unwind, path::Path, sync::OnceLock, thread};

use crate::{files::absolute, runtime};

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
pub(crate) use linux::find_owner;

/// The first user that root has acted as, and for which path.
static SWITCHED: OnceLock<(u32, String)> = OnceLock::new();

/// Returns a note for an error that may have come from acting as another user.
pub(crate) fn explain(error: &str) -> Option<String> {
    let (uid, path) = SWITCHED.get()?;
    let is_related = error.contains("denied") || error.contains(path);
    is_related.then(|| format!("root has acted as user {uid}, who controls `{path}`"))
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn find_owner(_: &Path) -> io::Result<Option<u32>> {
    Ok(None)
}

/// Permanently switches this thread, and all that it starts afterward, to the user who controls
/// `path`. Call it before starting a runtime.
pub(crate) fn become_owner(path: &Path) -> io::Result<()> {
    let Some(uid) = find_owner(path)? else {
        return Ok(());
    };
    let path = path.display().to_string();
    #[cfg(target_os = "linux")]
    linux::switch_user(uid).map_err(|error| {
        let message = format!("failed to switch to user {uid}, who controls `{path}`: {error}");
        io::Error::other(message)
    })?;
    SWITCHED.get_or_init(|| (uid, path));
    Ok(())
}

/// Runs `work` as the user who controls `path`. The calling thread stays root.
pub(crate) fn as_owner<T: Send, E: From<io::Error> + Send>(
    path: &Path,
    work: impl FnOnce() -> Result<T, E> + Send,
) -> Result<T, E> {
    // As much as the main thread has.
    const STACK_BYTES: usize = 8 << 20;
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(STACK_BYTES);
        let worker = builder.spawn_scoped(scope, || {
            become_owner(path)?;
            work()
        })?;
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Like [`as_owner`], on a runtime of its own.
pub(crate) fn run_as_owner<T: Send>(
    path: &Path,
    work: impl AsyncFnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    as_owner(path, || runtime::run_command_without_joining(work()))
}

/// Calls `work` with `path`, as the user who controls the directory that contains it.
pub(crate) fn as_parent_owner<T: Send>(
    path: impl AsRef<Path>,
    work: impl FnOnce(&Path) -> io::Result<T> + Send,
) -> io::Result<T> {
    let path = path.as_ref();
    as_owner(absolute(path).parent().unwrap_or(path), || work(path))
}

/// Reads a text file that may be in a data directory.
pub(crate) fn read_as_owner(path: impl AsRef<Path>) -> io::Result<String> {
    as_parent_owner(path, |path| warren_net::text_file::read(path))
}
