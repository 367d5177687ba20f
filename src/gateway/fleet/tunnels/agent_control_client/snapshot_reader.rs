//! Calls `Control/Watch`, and splits the response into snapshots without decoding them.
//!
//! The generated client would buffer and decode each snapshot before any budget could apply. The
//! framing is that of <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::io;

use axum::http::{
    HeaderValue, Method, Request, Uri,
    header::{CONTENT_TYPE, TE},
};
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream::BoxStream};
use http_body_util::{BodyExt, Full};
use tokio_util::{
    codec::{Decoder, FramedRead},
    io::StreamReader,
};
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;
use warren_api::convert::ConvertError;
use warren_core::id::GroupId;

use super::{ControlError, MAX_AGENT_MESSAGE_BYTES};
use crate::registry::{Registry, ReservedBytes, report_budget::reserve_report_bytes};

/// A flag for compression, and the length.
const HEADER_LEN: usize = 5;
/// This much of each snapshot is free, so that an exhausted quota does not stop a customer's
/// ordinary groups.
const FREE_BYTES: usize = 32 << 10;
/// Maximum number of queued snapshots that are skipped at once.
const MAX_SKIPPED: usize = 64;

/// An encoded `GroupSnapshot`.
pub(super) struct RawSnapshot {
    pub(super) bytes: Bytes,
    pub(super) reserved: ReservedBytes,
}

pub(super) struct SnapshotReader(BoxStream<'static, Result<RawSnapshot, ControlError>>);

struct SnapshotFraming {
    registry: Registry,
    group: GroupId,
    /// The reservation for the snapshot that is arriving.
    reserved: Option<ReservedBytes>,
}

impl SnapshotReader {
    pub(super) async fn start(
        channel: Channel,
        registry: &Registry,
        group: GroupId,
    ) -> Result<Self, ControlError> {
        // The body is an empty gRPC message: only a header, with a length of 0.
        let mut request = Request::new(Body::new(Full::new(Bytes::from_static(&[0; HEADER_LEN]))));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static("/warren.v1.Control/Watch");
        request
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request
            .headers_mut()
            .insert(TE, HeaderValue::from_static("trailers"));

        let body = channel
            .oneshot(request)
            .await?
            .into_body()
            .into_data_stream()
            .map_err(io::Error::other);
        let framing = SnapshotFraming {
            registry: registry.clone(),
            group,
            reserved: None,
        };
        Ok(Self(
            FramedRead::new(StreamReader::new(body), framing)
                .fuse()
                .boxed(),
        ))
    }

    /// Waits for a snapshot, and skips those that a queued one has replaced. Returns `None` once
    /// the stream has ended.
    pub(super) async fn read_latest(&mut self) -> Result<Option<RawSnapshot>, ControlError> {
        let Some(mut latest) = self.0.try_next().await? else {
            return Ok(None);
        };
        for _ in 0..MAX_SKIPPED {
            let Some(newer) = self.0.next().now_or_never().flatten() else {
                break;
            };
            latest = newer?;
        }
        Ok(Some(latest))
    }
}

impl Decoder for SnapshotFraming {
    type Item = RawSnapshot;
    type Error = ControlError;

    fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<RawSnapshot>, ControlError> {
        // A gRPC message starts with a compression flag and a big-endian length.
        let Some(&[_, a, b, c, d]) = buffer.first_chunk() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > MAX_AGENT_MESSAGE_BYTES {
            return Err(ConvertError::TooLong {
                what: "a snapshot",
                max: MAX_AGENT_MESSAGE_BYTES,
            }
            .into());
        }

        // The message is reserved as soon as its length is known, and only once however many reads it takes.
        let reserved = match self.reserved.take() {
            Some(reserved) => reserved,
            None => reserve_report_bytes(
                &self.registry,
                self.group,
                len.saturating_sub(FREE_BYTES) as u64,
            )?,
        };

        let end = HEADER_LEN + len;
        if buffer.len() < end {
            self.reserved = Some(reserved);
            return Ok(None);
        }

        // Start a new buffer, so that a large snapshot's memory is freed along with it.
        let rest = BytesMut::from(&buffer[end..]);
        let bytes = std::mem::replace(buffer, rest)
            .freeze()
            .slice(HEADER_LEN..end);
        Ok(Some(RawSnapshot { bytes, reserved }))
    }
}

#[cfg(test)]
mod tests {
    use warren_core::limits::quota::{Quota, Quotas};

    use super::*;
    use crate::registry::{QuotaTable, RegistrySettings};

    #[test]
    fn snapshot_counts_toward_the_quota_from_its_header_until_it_is_dropped() {
        let registry = Registry::new(RegistrySettings {
            quotas: QuotaTable::new(Quotas([(Quota::ReportBytes, 5)].into()), &[]),
            ..RegistrySettings::default()
        });
        let framing = |group| SnapshotFraming {
            registry: registry.clone(),
            group: GroupId::from_random(group),
            reserved: None,
        };
        let header = |len: usize| BytesMut::from(&(len as u64).to_be_bytes()[3..]);
        let start = || header(FREE_BYTES + 3);
        let mut first = framing(1);
        let mut buffer = start();
        assert!(first.decode(&mut buffer).unwrap().is_none());
        assert!(matches!(
            framing(1).decode(&mut start()),
            Err(ControlError::Quota(_))
        ));
        assert!(framing(2).decode(&mut start()).is_ok());
        assert!(framing(1).decode(&mut header(FREE_BYTES)).is_ok());

        buffer.extend([7; FREE_BYTES + 4]);
        let snapshot = first.decode(&mut buffer).unwrap().unwrap();
        assert_eq!(
            (&*snapshot.bytes, &*buffer),
            (&[7; FREE_BYTES + 3][..], &[7][..])
        );
        assert!(framing(1).decode(&mut start()).is_err());
        drop(snapshot);
        assert!(framing(1).decode(&mut start()).is_ok());
    }
}
