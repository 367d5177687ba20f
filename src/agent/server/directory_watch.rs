//! Waits for the files with which commands leave requests in a data directory.

use std::{path::Path, time::Duration};

use tokio::time::{Instant, sleep_until};
use warren_net::tick::sleep_until_tick;

/// Notifications do not cover a file that another host creates on a network file system.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);

/// Tells when a directory may have a new file. It uses inotify on Linux, and polls elsewhere and if
/// the user has run out of inotify instances.
#[derive(Debug)]
pub(crate) struct DirectoryWatch {
    notifications: Option<system::Notifications>,
    poll_interval: Duration,
    /// The end of the pause after a notification.
    quiet_until: Instant,
}

impl DirectoryWatch {
    /// Starts watching. Look at the directory afterward, so that no file is missed.
    pub(crate) async fn new(directory: &Path, poll_interval: Duration) -> Self {
        let notifications = system::Notifications::subscribe(directory).await;
        if let Err(error) = &notifications {
            tracing::debug!(%error, "failed to watch the data directory, polling it instead");
        }

        Self {
            notifications: notifications.ok(),
            poll_interval,
            quiet_until: Instant::now(),
        }
    }

    /// Waits until a file may have been created since the last call. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        let Some(notifications) = &mut self.notifications else {
            return sleep_until_tick(self.poll_interval).await;
        };

        // The caller's own files are announced too, such as those of a write that it keeps retrying.
        if Instant::now() < self.quiet_until {
            sleep_until(self.quiet_until).await;
        }

        tokio::select! {
            result = notifications.next() => {
                self.quiet_until = Instant::now() + self.poll_interval;
                if result.is_err() {
                    self.notifications = None;
                }
            }
            () = sleep_until_tick(BACKUP_INTERVAL) => {}
        }
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{io, os::fd::OwnedFd, path::Path};

    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
    use tokio::{io::AsyncReadExt, net::unix::pipe};

    /// An inotify descriptor is read like a pipe.
    #[derive(Debug)]
    pub(super) struct Notifications(pipe::Receiver);

    impl Notifications {
        pub(super) async fn subscribe(directory: &Path) -> io::Result<Self> {
            let directory = directory.to_owned();
            let inotify = warren_net::offload!(Self::watch_creations(&directory)).await?;
            pipe::Receiver::from_owned_fd_unchecked(inotify).map(Self)
        }

        /// Returns an inotify descriptor that reports the files created in `directory`.
        fn watch_creations(directory: &Path) -> io::Result<OwnedFd> {
            let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            inotify::add_watch(&inotify, directory, WatchFlags::CREATE)?;
            Ok(inotify)
        }

        /// Waits for events, and discards them.
        pub(super) async fn next(&mut self) -> io::Result<()> {
            self.0.read(&mut [0; 1024]).await.map(drop)
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{future, io, path::Path};

    #[derive(Debug)]
    pub(super) enum Notifications {}

    impl Notifications {
        pub(super) fn subscribe(_: &Path) -> future::Ready<io::Result<Self>> {
            future::ready(Err(io::ErrorKind::Unsupported.into()))
        }

        pub(super) fn next(&mut self) -> future::Pending<io::Result<()>> {
            match *self {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn new_file_is_announced() {
        let directory = tempfile::tempdir().unwrap();
        let mut notifications = system::Notifications::subscribe(directory.path())
            .await
            .unwrap();
        assert!(futures_util::FutureExt::now_or_never(notifications.next()).is_none());

        std::fs::write(directory.path().join("request"), "").unwrap();
        let announced = tokio::time::timeout(Duration::from_secs(60), notifications.next());
        announced.await.unwrap().unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn notifications_are_no_more_frequent_than_polls() {
        let directory = tempfile::tempdir().unwrap();
        let mut watch = DirectoryWatch::new(directory.path(), Duration::from_secs(3_600)).await;
        let start = watch.quiet_until;
        std::fs::write(directory.path().join("first"), "").unwrap();
        while watch.quiet_until == start {
            watch.changed().await;
        }

        std::fs::write(directory.path().join("second"), "").unwrap();
        let early = tokio::time::timeout(Duration::from_millis(100), watch.changed());
        assert!(early.await.is_err());
    }

    #[tokio::test]
    async fn directory_that_cannot_be_watched_is_polled() {
        let mut watch = DirectoryWatch::new(Path::new("/missing"), Duration::from_millis(1)).await;
        assert!(watch.notifications.is_none());
        watch.changed().await;
    }
}
