//! Encodes and decodes config checkpoints and lineages.

use prost::Message;
use warren_core::{
    config_checkpoint::{ConfigCheckpoint, ContentDigest},
    quorum_view::VoterSet,
    state::{ConfigLineage, ConfigVersion, MAX_REPORTED_VERSIONS},
};

use super::ConvertError;
use crate::v1;

/// Maximum size of an encoded checkpoint with its signature, in bytes.
const MAX_CHECKPOINT_BYTES: usize = 4_096;

/// A checkpoint, and the bytes that a gateway has signed. Decoding does not verify the signature.
#[derive(Debug, Clone, PartialEq)]
pub struct DecodedCheckpoint {
    pub checkpoint: ConfigCheckpoint,
    pub signed: v1::SignedCheckpoint,
}

/// What an agent reports about the ancestry of its config.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConfigReport {
    pub lineage: ConfigLineage,
    /// Digest of the exported config, or `None` if the agent does not report it.
    pub digest: Option<ContentDigest>,
    /// The checkpoint that the agent has saved.
    pub saved: Option<DecodedCheckpoint>,
}

impl DecodedCheckpoint {
    /// Encodes `checkpoint`, and signs the bytes with `sign`.
    pub fn sign(checkpoint: ConfigCheckpoint, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> Self {
        let encoded = v1::Checkpoint {
            group: checkpoint.group.to_string(),
            issued_at_ms: checkpoint.issued_at_ms,
            revision: checkpoint.revision,
            lineage: Some(lineage_to_proto(&checkpoint.lineage)),
            epoch: checkpoint.voter_set.epoch,
            applied: checkpoint.voter_set.applied,
            voters: checkpoint.voter_set.voters.iter().map(ToString::to_string).collect(),
            config_digest: checkpoint.config_digest.to_vec().into(),
            listeners_digest: checkpoint.listeners_digest.to_vec().into(),
        }
        .encode_to_vec();
        let signature = sign(&encoded).into();
        Self { checkpoint, signed: v1::SignedCheckpoint { checkpoint: encoded.into(), signature } }
    }

    /// Decodes a signed checkpoint.
    ///
    /// # Errors
    ///
    /// Fails if the checkpoint is too large or a field is invalid.
    pub fn decode(signed: &v1::SignedCheckpoint) -> Result<Self, ConvertError> {
        if signed.encoded_len() > MAX_CHECKPOINT_BYTES {
            return Err(ConvertError::TooLong { what: "a config checkpoint", max: MAX_CHECKPOINT_BYTES });
        }
        let wire = v1::Checkpoint::decode(&signed.checkpoint[..])?;
        let voters = wire.voters.iter().map(|id| id.parse()).collect::<Result<_, _>>()?;
        let checkpoint = ConfigCheckpoint {
            group: wire.group.parse()?,
            issued_at_ms: wire.issued_at_ms,
            revision: wire.revision,
            lineage: lineage_from_proto(wire.lineage.as_ref())?,
            voter_set: VoterSet { epoch: wire.epoch, applied: wire.applied, voters },
            config_digest: digest(&wire.config_digest).ok_or(ConvertError::MissingField("config_digest"))?,
            listeners_digest: digest(&wire.listeners_digest)
                .ok_or(ConvertError::MissingField("listeners_digest"))?,
        };
        // Copy the bytes, which would otherwise keep the whole received message in memory.
        let (encoded, signature) = (signed.checkpoint.to_vec().into(), signed.signature.to_vec().into());
        Ok(Self { checkpoint, signed: v1::SignedCheckpoint { checkpoint: encoded, signature } })
    }
}

impl ConfigReport {
    /// Reads the report in a snapshot. An unreadable checkpoint is ignored, so that it can be replaced.
    pub(super) fn from_snapshot(snapshot: &v1::GroupSnapshot) -> Result<Self, ConvertError> {
        Ok(Self {
            lineage: lineage_from_proto(snapshot.lineage.as_ref())?,
            digest: digest(&snapshot.config_digest),
            saved: snapshot.checkpoint.as_ref().and_then(|signed| DecodedCheckpoint::decode(signed).ok()),
        })
    }
}

pub const fn config_version_to_proto(version: ConfigVersion) -> v1::ConfigVersion {
    v1::ConfigVersion { number: version.number, stamp: version.stamp }
}

pub(super) const fn config_version_from_proto(version: v1::ConfigVersion) -> ConfigVersion {
    ConfigVersion { number: version.number, stamp: version.stamp }
}

pub(super) fn lineage_to_proto(lineage: &ConfigLineage) -> v1::ConfigLineage {
    let ConfigLineage { forgotten, versions } = lineage.recent();
    v1::ConfigLineage { forgotten, versions: versions.into_iter().map(config_version_to_proto).collect() }
}

fn lineage_from_proto(lineage: Option<&v1::ConfigLineage>) -> Result<ConfigLineage, ConvertError> {
    let Some(lineage) = lineage else { return Ok(ConfigLineage::default()) };
    let found = lineage.versions.len();
    if found > MAX_REPORTED_VERSIONS {
        return Err(ConvertError::TooMany { what: "config versions", found, max: MAX_REPORTED_VERSIONS });
    }
    let versions = lineage.versions.iter().copied().map(config_version_from_proto).collect();
    Ok(ConfigLineage { forgotten: lineage.forgotten, versions })
}

fn digest(bytes: &[u8]) -> Option<ContentDigest> {
    bytes.try_into().ok()
}
