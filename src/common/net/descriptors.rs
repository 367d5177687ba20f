//! Reserves file descriptors for tunnels, peers, the store, the admin API and monitoring.
//!
//! The kernel assigns the lowest free descriptor, so a number near the open file limit means that
//! all lower ones were in use. A session that gets such a number is refused. Only Linux has a
//! reserve.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use socket2::{Domain, SockRef, Socket, Type};
use warren_core::condition::ConditionKind;

use crate::{conditions::ProcessConditions, tick::sleep_until_tick};

/// The reserve is a quarter of the limit, up to this many descriptors.
const MAX_RESERVED: usize = 1_024;
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a check has failed since the last report.
static HAS_RUN_OUT: AtomicBool = AtomicBool::new(false);

/// Only reserved descriptors are left.
#[derive(Debug, thiserror::Error)]
#[error("out of file descriptors")]
pub struct OutOfDescriptors;

/// Checks that a session may keep `socket`.
pub fn check_socket<'a>(socket: impl Into<SockRef<'a>>) -> Result<(), OutOfDescriptors> {
    let _socket: SockRef<'a> = socket.into();
    #[cfg(unix)]
    let number = std::os::fd::AsRawFd::as_raw_fd(&*_socket) as usize;
    #[cfg(not(unix))]
    let number = 0;
    if open_file_limit().is_some_and(|limit| number >= limit - (limit / 4).min(MAX_RESERVED)) {
        HAS_RUN_OUT.store(true, Relaxed);
        return Err(OutOfDescriptors);
    }
    Ok(())
}

/// Checks that a session could keep the next descriptor.
pub fn check_available() -> Result<(), OutOfDescriptors> {
    match Socket::new(Domain::IPV4, Type::DGRAM, None) {
        Ok(socket) => check_socket(&socket),
        Err(error) if is_exhausted(&error) => Err(OutOfDescriptors),
        Err(_) => Ok(()),
    }
}

/// Returns whether the error is `ENFILE` or `EMFILE`, which have no `ErrorKind`.
pub fn is_exhausted(error: &io::Error) -> bool {
    cfg!(unix) && matches!(error.raw_os_error(), Some(23 | 24))
}

/// Raises `kind` while sessions are refused. Runs until aborted.
pub async fn report_exhaustion(conditions: ProcessConditions, kind: ConditionKind) {
    loop {
        let is_out = check_available().is_err();
        let was_out = HAS_RUN_OUT.swap(false, Relaxed);
        let limit = if is_out || was_out {
            open_file_limit()
        } else {
            None
        };

        let detail = limit.map(|limit| format!("the open file limit is {limit}"));
        conditions.set(kind, detail.as_deref());
        sleep_until_tick(REPORT_INTERVAL).await;
    }
}

#[cfg(target_os = "linux")]
pub(crate) fn open_file_limit() -> Option<usize> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile)
        .current?
        .try_into()
        .ok()
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn open_file_limit() -> Option<usize> {
    None
}
