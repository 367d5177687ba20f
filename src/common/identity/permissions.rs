//! Platform-specific file permissions and durability.
//!
//! Unix uses file modes and directory syncs. Windows has neither: a new file inherits the ACL of
//! its directory, so the Windows functions that would set a mode do nothing.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;
