//! Change requests that a gateway has signed, and their verification on the leader.
//!
//! Members forward the gateway's original bytes and signature, and the leader trusts nothing else. An
//! attacker with one agent's key therefore cannot forge an operator's request.

use std::fmt;

use bytes::Bytes;
use warren_api::convert::{ConvertError, GroupChangeRequest, GroupOperation, decode_change_request};
use warren_core::state::{GroupState, MAX_CACHED_RESULTS, Proposal, ProposalRejection};

use crate::{
    authorize_proposal, error::ProposeError, leader_message_types::LeaderRequest,
    local_member_state::LocalMember,
};

/// Authors are truncated to this many bytes.
const MAX_AUTHOR_BYTES: usize = 128;

/// A gateway's encoded change request and its signature. Cheap to clone.
#[derive(Clone)]
pub struct SignedRequest {
    pub(crate) encoded: Bytes,
    pub(crate) signature: Bytes,
    request: GroupChangeRequest,
}

impl SignedRequest {
    /// Decodes a protobuf `ChangeRequest`. The signature is not verified until the request reaches the
    /// leader.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid request.
    pub fn decode(encoded: Bytes, signature: Bytes) -> Result<Self, ConvertError> {
        let request = decode_change_request(&encoded)?;
        Ok(Self { encoded, signature, request })
    }

    /// Returns the decoded request.
    pub const fn request(&self) -> &GroupChangeRequest {
        &self.request
    }

    /// Checks that the request is meant for `own`, this member's epoch. A member without a log has none.
    pub(crate) const fn check_epoch(&self, own: u64) -> Result<(), ProposeError> {
        let requested = self.request.epoch;
        if requested == own || requested == 0 || own == 0 {
            return Ok(());
        }
        Err(ProposeError::WrongEpoch { own, requested })
    }

    /// Checks that `state` has every change that gateways have acknowledged. A group that has gone back in
    /// time must not answer from its outdated config.
    pub(crate) fn check_acknowledged(&self, state: &GroupState) -> Result<(), ProposalRejection> {
        if state.lineage.includes(self.request.acknowledged) {
            Ok(())
        } else {
            Err(ProposalRejection::RolledBack)
        }
    }

    /// Converts this to the request that the leader executes.
    pub(crate) fn to_leader_request(&self) -> LeaderRequest {
        let GroupChangeRequest { id: request, author, command, .. } = self.request.clone();
        let author = sanitize_author(&author).to_owned();
        match command {
            GroupOperation::Command(command) => {
                LeaderRequest::Propose(Proposal { request, author, via_agent: None, at_ms: 0, command })
            }
            GroupOperation::RemoveMember(member) => LeaderRequest::Remove { request, author, member },
        }
    }
}

impl fmt::Debug for SignedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SignedRequest").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Checks that a gateway signed the request for this group, and that it is recent enough for the state
/// machine to detect a replay. Also checks that the leader has every change that gateways have acknowledged.
///
/// A leader that has never received a gateway's keys cannot check the signature, and trusts its members.
pub(crate) fn verify_signature_and_age(
    member: &LocalMember,
    signed: &SignedRequest,
) -> Result<(), ProposalRejection> {
    let last = member.log.last_log_id().map_or(0, |last| last.index);
    verify_with(signed, &member.options.group.to_string(), last, |message, signature| {
        member.trust.verify_gateway_signature(message, signature).unwrap_or(true)
    })?;
    signed.check_acknowledged(&member.state())
}

fn verify_with(
    signed: &SignedRequest,
    group: &str,
    last: u64,
    verify_signature: impl FnOnce(&[u8], &[u8]) -> bool,
) -> Result<(), ProposalRejection> {
    let GroupChangeRequest { group: request_group, known_index, .. } = &signed.request;
    if request_group.to_string() != group || !verify_signature(&signed.encoded, &signed.signature) {
        return Err(ProposalRejection::BadGatewaySignature);
    }
    // Each request takes one log entry, so the state machine remembers every request ID within this window.
    if last.saturating_sub(*known_index) >= MAX_CACHED_RESULTS as u64 {
        return Err(ProposalRejection::RequestExpired);
    }
    Ok(())
}

fn sanitize_author(author: &str) -> &str {
    let end = author.floor_char_boundary(MAX_AUTHOR_BYTES);
    // Only an agent itself may use an agent's name as the author.
    if author.is_empty() || authorize_proposal::is_agent_author(author) { "gateway" } else { &author[..end] }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use warren_api::v1;
    use warren_core::{id::GroupId, state::RequestId};

    use super::*;

    fn remove_request(seen: u64, author: &str) -> SignedRequest {
        let remove = v1::RemoveMember { member: "agt-0000000001".into() };
        let request = v1::ChangeRequest {
            request_id: RequestId(5).to_string(),
            author: author.into(),
            group: GroupId::from_random(1).to_string(),
            known_index: seen,
            epoch: 0,
            acknowledged: None,
            command: Some(v1::change_request::Command::Remove(remove)),
        };
        SignedRequest::decode(request.encode_to_vec().into(), Bytes::new()).unwrap()
    }

    #[test]
    fn request_must_be_signed_recent_and_for_this_group() {
        let group = |number| GroupId::from_random(number).to_string();
        let table = [
            (remove_request(0, "ann"), group(1), 7, true, Ok(())),
            (remove_request(0, "ann"), group(1), 7, false, Err(ProposalRejection::BadGatewaySignature)),
            (remove_request(0, "ann"), group(2), 7, true, Err(ProposalRejection::BadGatewaySignature)),
            (remove_request(100, "ann"), group(1), 99 + MAX_CACHED_RESULTS as u64, true, Ok(())),
            (
                remove_request(100, "ann"),
                group(1),
                100 + MAX_CACHED_RESULTS as u64,
                true,
                Err(ProposalRejection::RequestExpired),
            ),
            (remove_request(u64::MAX, "ann"), group(1), 7, true, Ok(())),
        ];
        for (signed_request, group, last, signed, expected) in table {
            assert_eq!(
                verify_with(&signed_request, &group, last, |_, _| signed),
                expected,
                "{signed_request:?} {last}"
            );
        }
    }

    #[test]
    fn author_is_truncated_and_cannot_impersonate_agent() {
        for (author, expected) in [("ann", "ann"), ("", "gateway"), ("agent agt-0000000001", "gateway")] {
            assert!(
                matches!(remove_request(0, author).to_leader_request(), LeaderRequest::Remove { author, .. } if author == expected)
            );
        }
        let long = "é".repeat(MAX_AUTHOR_BYTES);
        assert!(
            matches!(remove_request(0, &long).to_leader_request(), LeaderRequest::Remove { author, .. } if author.len() == MAX_AUTHOR_BYTES)
        );
    }
}
