//! Child processes that do not outlive their owner.

use std::{
    io,
    ops::{Deref, DerefMut},
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};

use super::usage;

/// A child process. Dropping it kills the process and its descendants.
#[derive(Debug)]
pub struct ChildGuard(Child);

impl ChildGuard {
    /// Starts `command`.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be started.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Self)
    }
}

impl Deref for ChildGuard {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for ChildGuard {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Once the child has been reaped, its ID may belong to another process.
        if let Ok(None) = self.0.try_wait() {
            for pid in usage::with_descendants(&[self.0.id()]) {
                if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
                    // A descendant may have exited already.
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
        }
        let _ = self.0.wait();
    }
}
