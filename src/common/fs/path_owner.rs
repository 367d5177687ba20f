//! Keeps root from trusting a path that another user controls, such as a data directory.
//!
//! That user can replace any part of the path with a link at any time, so no check would hold.
//! Root takes on that user's identity instead, and the kernel checks each access. This does nothing
//! for other users than root, or on other systems than Linux.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    fs, io,
    panic::resume_unwind,
    path::{self, Path, PathBuf},
    sync::OnceLock,
    thread,
};

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
pub use linux::find_owner;

/// The ID of the user and the group that have no privileges.
pub const NOBODY: u32 = 65_534;

/// The first user that root has acted as, and for which path.
static SWITCHED: OnceLock<(u32, String)> = OnceLock::new();

/// Returns a note for an error that may have come from acting as another user.
pub fn explain(error: &str) -> Option<String> {
    let (uid, path) = SWITCHED.get()?;
    let is_related = error.contains("denied") || error.contains(path);
    is_related.then(|| format!("root has acted as user {uid}, who controls `{path}`; give that user the files that the command needs, or use a path that only root can change"))
}

#[cfg(not(target_os = "linux"))]
pub fn find_owner(_: &Path) -> io::Result<Option<u32>> {
    Ok(None)
}

/// Permanently switches this thread, and all that it starts afterward, to the user who controls
/// `path`. Call it before starting a runtime.
pub fn become_owner(path: &Path) -> io::Result<()> {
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
pub fn as_owner<T: Send, E: From<io::Error> + Send>(
    path: &Path,
    work: impl FnOnce() -> Result<T, E> + Send,
) -> Result<T, E> {
    run_on_thread(|| {
        become_owner(path)?;
        work()
    })
}

fn run_on_thread<T: Send, E: From<io::Error> + Send>(
    work: impl FnOnce() -> Result<T, E> + Send,
) -> Result<T, E> {
    // As much as the main thread has.
    const STACK_BYTES: usize = 8 << 20;
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(STACK_BYTES);
        let worker = builder.spawn_scoped(scope, work)?;
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Calls `work` with `path`, as the user who controls the directory that contains it.
pub fn as_parent_owner<T: Send>(
    path: impl AsRef<Path>,
    work: impl FnOnce(&Path) -> io::Result<T> + Send,
) -> io::Result<T> {
    let path = path.as_ref();
    as_owner(absolute(path).parent().unwrap_or(path), || work(path))
}

/// Reads a file as the user who controls the directory that contains it.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    match find_owner(absolute(path).parent().unwrap_or(path)) {
        Ok(None) => fs::read(path),
        // Several users control it, as in many CI checkouts. A public file is still safe to read.
        #[cfg(target_os = "linux")]
        Err(refusal) => run_on_thread(|| {
            linux::switch_user(NOBODY)?;
            fs::read(path)
        })
        .map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => refusal,
            _ => error,
        }),
        _ => as_parent_owner(path, |path| fs::read(path)),
    }
}

fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
