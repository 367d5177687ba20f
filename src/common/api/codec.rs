//! Decodes protobuf messages with a bound on the memory that they can take.
//!
//! A limit on a message's size is not enough. An empty item of a list takes two bytes on the wire,
//! but hundreds in memory.

use std::marker::PhantomData;

use prost::{
    Message,
    bytes::{Buf, Bytes},
};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder},
};
use tonic_prost::{ProstCodec, ProstEncoder};

/// Maximum number of reads in one message. A field takes two or three, and the largest valid
/// snapshot about 800,000.
const MAX_READS: usize = 1_000_000;
/// Not a valid varint, however much of it is read.
const POISON: &[u8] = &[0xff; 16];

/// The codec of all generated clients and servers. It encodes `T`, and decodes `U` with [`decode`].
#[derive(Debug)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

/// The decoder of [`BoundedCodec`].
#[derive(Debug)]
pub struct BoundedDecoder<U>(PhantomData<U>);

/// Makes the decoder fail after [`MAX_READS`], by replacing the remaining bytes with [`POISON`].
struct CountingBuf {
    bytes: Bytes,
    reads: usize,
}

/// Decodes one message.
///
/// # Errors
///
/// Fails with `INTERNAL` if the message is malformed, and with `OUT_OF_RANGE` if it has too many
/// fields.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    let mut buffer = CountingBuf { bytes, reads: 0 };
    let result = M::decode(&mut buffer);
    if buffer.is_exhausted() {
        return Err(Status::out_of_range("message has too many fields"));
    }
    result.map_err(|error| Status::internal(error.to_string()))
}

impl CountingBuf {
    const fn is_exhausted(&self) -> bool {
        self.reads > MAX_READS
    }
}

impl Buf for CountingBuf {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        if self.is_exhausted() {
            &POISON[..POISON.len().min(self.bytes.len())]
        } else {
            &self.bytes
        }
    }

    fn advance(&mut self, len: usize) {
        self.reads += 1;
        self.bytes.advance(len);
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.bytes.split_to(len)
    }
}

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::default().encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

impl<U: Message + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{GroupSnapshot, Member, SelfReport};

    #[test]
    fn nested_lists_count_toward_the_limit() {
        let with_peers = |count| {
            let report = SelfReport {
                relayed_peers: vec![String::new(); count],
                ..Default::default()
            };
            let snapshot = GroupSnapshot {
                term: 7,
                self_: Some(report),
                ..Default::default()
            };
            decode::<GroupSnapshot>(snapshot.encode_to_vec().into())
                .map(drop)
                .map_err(|status| status.code())
        };
        assert_eq!(with_peers(MAX_READS / 2 - 9), Ok(()));
        assert_eq!(with_peers(MAX_READS / 2), Err(tonic::Code::OutOfRange));
    }

    #[test]
    fn decoding_stops_at_the_limit() {
        let snapshot = GroupSnapshot {
            members: vec![Member::default(); MAX_READS / 2],
            ..Default::default()
        };
        let mut buffer = CountingBuf {
            bytes: snapshot.encode_to_vec().into(),
            reads: MAX_READS - 20,
        };
        let mut decoded = GroupSnapshot::default();
        assert!(decoded.merge(&mut buffer).is_err());
        assert_eq!(decoded.members.len(), 10);
    }
}
