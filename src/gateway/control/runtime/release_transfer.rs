//! Sends an agent the part of a release that it lacks.
//!
//! One part is in flight at a time. The agent's responses therefore set the pace, little is lost
//! with a tunnel, and sessions on a thin link never queue behind much.

use std::{
    error::Error,
    io::{self, SeekFrom},
};

use thiserror::Error;
use tokio::{
    fs::{self, File},
    io::{AsyncReadExt, AsyncSeekExt},
    time::{Instant, timeout},
};
use tonic::{Status, transport::Channel};
use warren_api::v1::{InstallReleaseRequest, control_client::ControlClient};
use warren_core::release::BinaryName;

use super::Releases;
use crate::timeouts::RolloutTimeouts;

const MIN_PART_BYTES: u64 = 16 << 10;
const MAX_PART_BYTES: u64 = 512 << 10;

#[derive(Debug)]
pub(super) struct ReleaseTransfer {
    pub(super) client: ControlClient<Channel>,
    pub(super) attempt: u64,
    pub(super) name: BinaryName,
    pub(super) timeouts: RolloutTimeouts,
}

/// Why the agent was not asked to start its trial. Each cause can pass, so another attempt follows.
#[derive(Debug, Error)]
pub(super) enum TransferError {
    #[error("a gateway cannot read {0} or its signature: {1}")]
    Unreadable(BinaryName, io::Error),
    #[error("the agent did not respond")]
    NoResponse,
    #[error("the agent did not accept the transfer: {0}")]
    Rejected(String),
    /// Both fields are in bytes. `sent` counts only this attempt.
    #[error("the transfer has paused with {} KiB to go", remaining.div_ceil(1 << 10))]
    Incomplete { sent: u64, remaining: u64 },
}

impl From<Status> for TransferError {
    fn from(status: Status) -> Self {
        // A status that the agent has sent has no source, unlike that of a failed connection.
        match status.source() {
            Some(_) => Self::NoResponse,
            None => Self::Rejected(status.message().to_owned()),
        }
    }
}

impl ReleaseTransfer {
    /// Sends the binary for as long as it `is_wanted`, and then asks the agent to try it.
    pub(super) async fn run(
        mut self,
        releases: Releases<'_>,
        is_wanted: impl Fn() -> bool,
    ) -> Result<(), TransferError> {
        let name = self.name.clone();
        let (first, mut file) = self
            .open(releases)
            .await
            .map_err(|error| TransferError::Unreadable(name.clone(), error))?;
        let size = first.size;
        // A modified agent could claim to lack more, and so appear to make progress.
        let missing = self.send(first).await?.min(size);

        let deadline = Instant::now() + self.timeouts.turn_time;
        let mut remaining = missing;
        let mut length = MIN_PART_BYTES;
        while is_wanted() && Instant::now() < deadline {
            if remaining == 0 {
                // Whether or not a response arrives, the agent's report has the outcome.
                drop(self.send(InstallReleaseRequest::default()).await);
                return Ok(());
            }

            length = length.min(remaining);
            let part = read_part(&mut file, size - remaining, length)
                .await
                .map_err(|error| TransferError::Unreadable(name.clone(), error))?;
            let sent_at = Instant::now();
            let Ok(wanted) = self.send(part).await else {
                break;
            };

            // A modified agent cannot ask for the same bytes again.
            remaining = wanted.min(remaining - length);

            // Each part should take about `part_time`, however fast the link is.
            let growth = self
                .timeouts
                .part_time
                .div_duration_f64(sent_at.elapsed())
                .min(2.0);
            length = ((length as f64 * growth) as u64).clamp(MIN_PART_BYTES, MAX_PART_BYTES);
        }

        let sent = missing - remaining;
        Err(TransferError::Incomplete { sent, remaining })
    }

    async fn open(&self, releases: Releases<'_>) -> io::Result<(InstallReleaseRequest, File)> {
        let file = File::open(releases.binary_path(&self.name)).await?;
        let first = InstallReleaseRequest {
            version: self.name.version.to_string(),
            signature: fs::read_to_string(releases.signature_path(&self.name)).await?,
            size: file.metadata().await?.len(),
            ..Default::default()
        };
        Ok((first, file))
    }

    /// Returns how many bytes the agent still wants.
    async fn send(&mut self, mut request: InstallReleaseRequest) -> Result<u64, TransferError> {
        request.attempt = self.attempt;
        let response = timeout(self.timeouts.part, self.client.install_release(request)).await;
        let response = response.map_err(|_| TransferError::NoResponse)??;
        Ok(response.get_ref().remaining)
    }
}

async fn read_part(file: &mut File, offset: u64, length: u64) -> io::Result<InstallReleaseRequest> {
    let mut data = vec![0; length as usize];
    file.seek(SeekFrom::Start(offset)).await?;
    file.read_exact(&mut data).await?;
    Ok(InstallReleaseRequest {
        data: data.into(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_told_apart_from_a_lost_connection() {
        let busy = TransferError::from(Status::unavailable("another update is in progress"));
        assert!(busy.to_string().contains("another update"), "{busy}");

        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        let lost = TransferError::from(Status::from_error(reset.into()));
        assert!(matches!(lost, TransferError::NoResponse), "{lost}");
    }
}
