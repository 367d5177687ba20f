//! The socket on which an agent on Linux answers `warren doctor`.
//!
//! It is in the abstract namespace (see unix(7)), so it needs no setting, works on a full disk, and
//! leaves no special file in a backup. Such a socket has no permissions, so each side checks the
//! other's user.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use tokio::net::{UnixListener, UnixStream};

/// The diagnostics socket of the agent that uses a data directory.
#[derive(Debug)]
pub struct DiagnosticsSocket {
    name: PathBuf,
    data_dir_owner: u32,
}

impl DiagnosticsSocket {
    /// Names the socket after the directory's inode, which is the same by every path.
    pub fn of(data_dir: &Path) -> io::Result<Self> {
        let dir = data_dir.metadata()?;
        Ok(Self {
            name: format!("\0warren-agent/{}/{}", dir.dev(), dir.ino()).into(),
            data_dir_owner: dir.uid(),
        })
    }

    pub fn bind(&self) -> io::Result<UnixListener> {
        UnixListener::bind(&self.name)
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
        let stream = UnixStream::connect(&self.name).await?;
        if !self.is_trusted(&stream) {
            return Err(io::Error::other(
                "another user has taken the agent's socket",
            ));
        }
        Ok(stream)
    }
}
