//! The messages of `proto/peer.proto` that the tests need.

use prost::{Message, Oneof};

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Envelope {
    #[prost(string, tag = "1")]
    pub group: String,
    #[prost(string, tag = "2")]
    pub from: String,
    #[prost(string, tag = "3")]
    pub to: String,
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}

/// `Peer/Propose`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProposeRequest {
    #[prost(message, optional, tag = "1")]
    pub envelope: Option<Envelope>,
    /// JSON.
    #[prost(bytes = "vec", tag = "2")]
    pub proposal: Vec<u8>,
    #[prost(uint32, tag = "3")]
    pub timeout_ms: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ProposeResponse {
    #[prost(oneof = "ProposeOutcome", tags = "1, 2")]
    pub outcome: Option<ProposeOutcome>,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum ProposeOutcome {
    /// JSON.
    #[prost(bytes, tag = "1")]
    Decided(Vec<u8>),
    /// Why the leader could not commit the proposal.
    #[prost(string, tag = "2")]
    Failed(String),
}
