//! Change requests that a gateway has signed, and their verification on the leader.
//!
//! Members forward the gateway's original bytes and signature, and the leader trusts nothing else. An
//! attacker with one agent's key therefore cannot forge an operator's request.

use std::fmt;

use bytes::Bytes;
use warren_api::convert::{Asked, ConvertError, Request, read_ask};
use warren_core::state::{Proposal, REQUESTS_MAX, Refusal};

use crate::{mandate, member::Member, request::Ask};

/// Authors are truncated to this many bytes.
const AUTHOR_BYTES_MAX: usize = 128;

/// A gateway's encoded change request and its signature. Cheap to clone.
#[derive(Clone)]
pub struct Warrant {
    pub(crate) ask: Bytes,
    pub(crate) signature: Bytes,
    request: Request,
}

impl Warrant {
    /// Decodes a protobuf `ChangeRequest`. The signature is not verified until the request reaches the
    /// leader.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid request.
    pub fn read(ask: Bytes, signature: Bytes) -> Result<Self, ConvertError> {
        let request = read_ask(&ask)?;
        Ok(Self { ask, signature, request })
    }

    /// Returns the decoded request.
    pub const fn request(&self) -> &Request {
        &self.request
    }

    /// Converts this to the request that the leader executes.
    pub(crate) fn ask(&self) -> Ask {
        let Request { id: request, author, command, .. } = self.request.clone();
        let author = cut(&author).to_owned();
        match command {
            Asked::Command(command) => {
                Ask::Propose(Proposal { request, author, through: None, at_ms: 0, command })
            }
            Asked::RemoveMember(member) => Ask::Remove { request, author, member },
        }
    }
}

impl fmt::Debug for Warrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Warrant").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Checks that a gateway signed the request for this group, and that it is recent enough for the state
/// machine to detect a replay.
///
/// A leader that has never received a gateway's keys cannot check the signature, and trusts its members.
pub(crate) fn check(member: &Member, warrant: &Warrant) -> Result<(), Refusal> {
    let last = member.log.last().map_or(0, |last| last.index);
    judge(warrant, &member.options.group.to_string(), last, |ask, signature| {
        member.trust.is_asked(ask, signature).unwrap_or(true)
    })
}

fn judge(
    warrant: &Warrant,
    group: &str,
    last: u64,
    is_asked: impl FnOnce(&[u8], &[u8]) -> bool,
) -> Result<(), Refusal> {
    let Request { group: asked, seen, .. } = &warrant.request;
    if asked.to_string() != group || !is_asked(&warrant.ask, &warrant.signature) {
        return Err(Refusal::NotAsked);
    }
    // Each request takes one log entry, so the state machine remembers every request ID within this window.
    if last.saturating_sub(*seen) >= REQUESTS_MAX as u64 {
        return Err(Refusal::Late);
    }
    Ok(())
}

fn cut(author: &str) -> &str {
    let mut end = author.len().min(AUTHOR_BYTES_MAX);
    while !author.is_char_boundary(end) {
        end -= 1;
    }
    // Only an agent itself may use an agent's name as the author.
    if author.is_empty() || mandate::is_own(author) { "gateway" } else { &author[..end] }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use warren_api::v1;
    use warren_core::{id::GroupId, state::RequestId};

    use super::*;

    fn warrant(seen: u64, author: &str) -> Warrant {
        let remove = v1::RemoveMember { member: "agt-0000000001".into() };
        let ask = v1::ChangeRequest {
            request_id: RequestId(5).to_string(),
            author: author.into(),
            group: GroupId::from_random(1).to_string(),
            known_index: seen,
            command: Some(v1::change_request::Command::Remove(remove)),
        };
        Warrant::read(ask.encode_to_vec().into(), Bytes::new()).unwrap()
    }

    #[test]
    fn an_ask_counts_for_its_group_and_not_for_ever() {
        let group = |number| GroupId::from_random(number).to_string();
        let table = [
            (warrant(0, "ann"), group(1), 7, true, Ok(())),
            (warrant(0, "ann"), group(1), 7, false, Err(Refusal::NotAsked)),
            (warrant(0, "ann"), group(2), 7, true, Err(Refusal::NotAsked)),
            (warrant(100, "ann"), group(1), 99 + REQUESTS_MAX as u64, true, Ok(())),
            (warrant(100, "ann"), group(1), 100 + REQUESTS_MAX as u64, true, Err(Refusal::Late)),
            (warrant(u64::MAX, "ann"), group(1), 7, true, Ok(())),
        ];
        for (warrant, group, last, signed, expected) in table {
            assert_eq!(judge(&warrant, &group, last, |_, _| signed), expected, "{warrant:?} {last}");
        }
    }

    #[test]
    fn a_gateway_does_not_speak_for_a_member() {
        for (author, expected) in [("ann", "ann"), ("", "gateway"), ("agent agt-0000000001", "gateway")] {
            assert!(matches!(warrant(0, author).ask(), Ask::Remove { author, .. } if author == expected));
        }
        let long = "é".repeat(AUTHOR_BYTES_MAX);
        assert!(
            matches!(warrant(0, &long).ask(), Ask::Remove { author, .. } if author.len() == AUTHOR_BYTES_MAX)
        );
    }
}
