//! The snapshot format: Raft's metadata, the group's state as JSON, and a SHA-256 checksum of the
//! state.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_core::group::state::GroupState;

use super::database::{DiskError, from_json, to_json};
use crate::raft::types::{LogId, RaftSnapshot, SnapshotMeta, StoredMembership};

/// A snapshot as stored on disk.
#[derive(Debug, Clone)]
pub(super) struct EncodedSnapshot {
    /// A [`SnapshotHeader`] as JSON.
    pub(super) header: Vec<u8>,
    pub(super) data: Bytes,
}

/// A decoded snapshot with a valid checksum.
#[derive(Debug, Clone)]
pub(super) struct VerifiedSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) state: Arc<GroupState>,
    pub(super) data: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
struct SnapshotHeader {
    meta: SnapshotMeta,
    sha256: Vec<u8>,
}

impl EncodedSnapshot {
    pub(super) fn new(meta: &SnapshotMeta, data: Bytes) -> Result<Self, DiskError> {
        let header = SnapshotHeader {
            meta: meta.clone(),
            sha256: sha256(&data),
        };
        Ok(Self {
            header: to_json("snapshot", &header)?,
            data,
        })
    }

    pub(super) fn verify(self) -> Result<VerifiedSnapshot, DiskError> {
        let header: SnapshotHeader = from_json("snapshot", &self.header)?;
        if header.sha256 != sha256(&self.data) {
            return Err(DiskError::ChecksumMismatch);
        }
        let state = Arc::new(decode_state(&self.data)?);
        Ok(VerifiedSnapshot {
            meta: header.meta,
            state,
            data: self.data,
        })
    }
}

impl VerifiedSnapshot {
    /// Takes a snapshot of `state` as of `applied`.
    pub(super) fn from_state(
        state: &Arc<GroupState>,
        applied: Option<LogId>,
        membership: &StoredMembership,
    ) -> Result<Self, DiskError> {
        let meta = SnapshotMeta {
            last_log_id: applied,
            last_membership: membership.clone(),
        };
        Ok(Self {
            meta,
            state: state.clone(),
            data: to_json("state", state.as_ref())?.into(),
        })
    }

    /// Returns the index of the last entry that the snapshot covers.
    pub(super) fn last_index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|id| id.index)
    }

    pub(super) fn encode(&self) -> Result<EncodedSnapshot, DiskError> {
        EncodedSnapshot::new(&self.meta, self.data.clone())
    }

    pub(super) fn to_raft_snapshot(&self) -> RaftSnapshot {
        RaftSnapshot {
            meta: self.meta.clone(),
            snapshot: self.data.clone(),
        }
    }
}

pub(crate) fn decode_state(data: &[u8]) -> Result<GroupState, DiskError> {
    from_json("state", data)
}

pub(crate) fn sha256(data: &[u8]) -> Vec<u8> {
    digest(&SHA256, data).as_ref().to_vec()
}
