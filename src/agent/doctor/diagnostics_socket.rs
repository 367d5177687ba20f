//! The socket on which an agent on Linux answers `warren doctor`.
//!
//! It is in the abstract namespace (see unix(7)), so it needs no setting, works on a full disk, and
//! leaves no special file in a backup. Such a socket has no permissions, so each side checks the
//! other's user. Its name has a random part, so that no other user can take it first.
//!
//! It serves the agent's conditions, metrics, status and log, to root and the agent's own user
//! only, so `warren doctor` needs no metrics address.

use std::{io, os::unix::fs::MetadataExt, path::Path};

use tokio::net::{UnixListener, UnixStream};

/// The diagnostics socket of the agent that uses a data directory.
#[derive(Debug)]
pub struct DiagnosticsSocket {
    suffix: String,
    data_dir_owner: u32,
}

impl DiagnosticsSocket {
    /// Names the socket after the directory's inode, which is the same by every path.
    pub fn of(data_dir: &Path) -> io::Result<Self> {
        let dir = data_dir.metadata()?;
        Ok(Self {
            suffix: format!("/{}/{}", dir.dev(), dir.ino()),
            data_dir_owner: dir.uid(),
        })
    }

    pub fn bind(&self) -> io::Result<UnixListener> {
        let random: u64 = rand::random();
        UnixListener::bind(format!("\0warren-agent/{random:x}{}", self.suffix))
    }

    /// Returns whether the other end runs as root, as this process's user, or as the owner of the
    /// data directory.
    pub fn is_trusted(&self, stream: &UnixStream) -> bool {
        let trusted = [0, rustix::process::geteuid().as_raw(), self.data_dir_owner];
        stream
            .peer_cred()
            .is_ok_and(|peer| trusted.contains(&peer.uid()))
    }

    pub(super) async fn connect(&self) -> io::Result<UnixStream> {
        let table = tokio::fs::read("/proc/net/unix").await?;
        for line in String::from_utf8_lossy(&table).lines() {
            if let Some((_, name)) = line.split_once(" @")
                && name.ends_with(&self.suffix)
                && let Ok(stream) = UnixStream::connect(format!("\0{name}")).await
                && self.is_trusted(&stream)
            {
                return Ok(stream);
            }
        }
        Err(io::ErrorKind::ConnectionRefused.into())
    }
}
