//! Keeps files and folders private to their owner, and makes file names durable: the parts that differ by
//! system.
//!
//! Unix uses file modes, and a sync of the folder. Windows has neither. There a new file inherits the access
//! list of its folder, so the folder's list decides. The Windows functions do not pretend to set a mode.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::{close_folder, loose, make_folder, open_to_readers, private, sync_name};
#[cfg(windows)]
pub use windows::{close_folder, loose, make_folder, open_to_readers, private, sync_name};
