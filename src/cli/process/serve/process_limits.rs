//! Process limits that the gateway and the agent set at startup.

#[cfg(unix)]
mod unix;

#[cfg(unix)]
pub(crate) use unix::{keep_memory_private, raise_open_files};

/// Does nothing: Windows has no practical limit on open files.
#[cfg(windows)]
pub(crate) fn raise_open_files() {}

/// Does nothing: Windows writes no crash dumps unless an administrator enables them.
#[cfg(windows)]
pub(crate) fn keep_memory_private() {}
