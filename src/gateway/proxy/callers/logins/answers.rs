//! What a server of MySQL says to a login, remembered for the next one.
//!
//! A server gives the same answer to everybody who asks for the same: its status, and no more. So a caller whose token is good gets
//! it at once, while its login is still on the way to the site. Its first statement follows right behind. Should the server
//! refuse the login after all, the caller reads that in place of the statement's result, as when a server goes away
//! after a login.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use warren_core::id::{AgentId, GroupId, Name};
use warren_protocols::mysql::{self, Response};
use warren_tunnel::SessionStream;

use crate::sessions::Wanted;

/// How long an answer counts after it was last heard. Settings of a server change now and then.
const LASTS: Duration = Duration::from_secs(60);
/// Answers that are remembered at most.
const ALL_MAX: usize = 1_000;
/// Longest answer that is remembered, and longest wish, bytes.
const LENGTH_MAX: usize = 1_000;
/// Bytes of a caller's first statement that are read at once.
const PIECE: usize = 16 << 10;

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::callers) struct Answers(Arc<Mutex<BTreeMap<Asked, Heard>>>);

/// Who was asked for what: the same member logs in with the same password.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Asked {
    group: GroupId,
    resource: Name,
    member: AgentId,
    wish: Vec<u8>,
}

#[derive(Debug)]
struct Heard {
    answer: Bytes,
    at: Instant,
    /// Heard at least twice in a row.
    is_sure: bool,
}

impl Asked {
    /// `None` if the answer is not remembered.
    pub(super) fn new(wanted: &Wanted, member: Option<AgentId>, response: &Response) -> Option<Self> {
        let (group, resource, wish) = (wanted.group, wanted.resource.clone(), response.wish());
        let short = wish.len() <= LENGTH_MAX;
        member.filter(|_| short).map(|member| Self { group, resource, member, wish })
    }
}

impl Answers {
    /// The answer that the server will give.
    pub(super) fn expected(&self, asked: &Asked, now: Instant) -> Option<Bytes> {
        let all = self.lock();
        let heard = all.get(asked).filter(|heard| heard.is_sure && now.duration_since(heard.at) < LASTS)?;
        Some(heard.answer.clone())
    }

    pub(super) fn heard(&self, asked: Asked, answer: &Bytes, now: Instant) {
        let mut all = self.lock();
        if answer.first() != Some(&0) || answer.len() > LENGTH_MAX {
            all.remove(&asked);
            return;
        }
        if all.len() >= ALL_MAX && !all.contains_key(&asked) {
            all.retain(|_, heard| now.duration_since(heard.at) < LASTS);
            if all.len() >= ALL_MAX {
                return;
            }
        }
        let is_sure = all.get(&asked).is_some_and(|heard| heard.answer == answer);
        all.insert(asked, Heard { answer: answer.clone(), at: now, is_sure });
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Asked, Heard>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for the server's answer, and sends on meanwhile what the caller says already. Also gives what the server said
/// after its answer.
pub(super) async fn await_answer(
    caller: &mut (impl AsyncRead + Unpin),
    agent: &SessionStream,
) -> io::Result<(Bytes, Bytes)> {
    let (mut heard, mut said) = (BytesMut::new(), BytesMut::new());
    let mut is_open = true;
    loop {
        if let Some(answer) = mysql::split(&mut heard) {
            return Ok((answer, heard.freeze()));
        }
        said.reserve(PIECE);
        tokio::select! {
            more = agent.recv_bytes() => match more {
                Ok(Some(more)) => heard.extend_from_slice(&more),
                Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(cut) => return Err(io::Error::other(cut)),
            },
            read = caller.read_buf(&mut said), if is_open => match read? {
                0 => is_open = false,
                _ => agent.send_bytes(said.split().freeze()).await?,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_counts_once_it_was_the_same_twice_and_not_for_long() {
        let (answers, now) = (Answers::default(), Instant::now());
        let wanted = Wanted { group: GroupId::from_random(1), resource: "shop".parse().unwrap() };
        let member = Some(AgentId::from_random(2));
        let asked = || Asked::new(&wanted, member, &Response::of_probe()).unwrap();
        let (fine, other) = (Bytes::from_static(&[0, 0, 0, 2, 0]), Bytes::from_static(&[0, 0, 0, 0, 0]));
        let hear = |answer: &Bytes| answers.heard(asked(), answer, now);
        hear(&fine);
        assert_eq!(answers.expected(&asked(), now), None);
        hear(&fine);
        assert_eq!(answers.expected(&asked(), now), Some(fine));
        assert_eq!(answers.expected(&asked(), now + LASTS), None);
        hear(&other);
        assert_eq!(answers.expected(&asked(), now), None);
        hear(&other);
        hear(&Bytes::from_static(b"\xffrefused"));
        assert_eq!(answers.expected(&asked(), now), None, "an error is told by the server itself");
    }
}
