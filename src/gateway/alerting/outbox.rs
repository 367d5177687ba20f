//! The messages of one receiver: at most one under way, and one that waits and takes up all further news.
//!
//! ```text
//! news ─▶ waits, for what comes at the same time ─▶ under way ─▶ taken
//!           ▲ or for its turn: few messages in five minutes    │ not taken: again later, under the same id
//!           └ one message, however many groups                 └ after six hours: given up
//! ```
//! So a receiver that is away for long costs no more memory than one that is there, and gets a summary when it
//! is back.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::watch::{News, Told};

/// News wait this long for more.
const GATHER_MS: u64 = 4_000;
/// At most so many messages in [`SPAN_MS`]; what is more waits and goes as one.
const BURST: usize = 6;
const SPAN_MS: u64 = 300_000;
/// A receiver that does not take a message is tried for this long.
const GIVE_UP_MS: u64 = 6 * 3_600_000;
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 900_000;
/// Groups in one message. Further ones are only counted.
pub(crate) const GROUPS_MAX: usize = 200;

/// News of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupNews {
    /// Empty for the gateways themselves.
    pub id: String,
    /// `GROUP` or `CUSTOMER/GROUP`.
    pub label: String,
    #[serde(flatten)]
    pub news: News,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// The same for each try.
    pub id: String,
    pub made_ms: u64,
    pub groups: Vec<GroupNews>,
    /// Groups with news that are not listed.
    #[serde(default)]
    pub left_out: usize,
    /// A person asked for it, to see whether it arrives.
    #[serde(default)]
    pub is_test: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox {
    waiting: BTreeMap<String, GroupNews>,
    #[serde(default)]
    left_out: usize,
    /// When the oldest of these came.
    waiting_ms: u64,
    under_way: Option<UnderWay>,
    /// When the last messages were first sent.
    sent_ms: Vec<u64>,
    pub last_ok_ms: Option<u64>,
    /// Why the last try failed; empty when it did not.
    pub last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UnderWay {
    message: Message,
    tries: u32,
    next_ms: u64,
    /// Addresses that have not taken it yet; empty for all.
    left: Vec<String>,
}

/// How a try ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// `refused` tells what will never be taken, such as a wrong address.
    Taken { refused: Option<String> },
    /// Nobody will ever take it.
    Refused { why: String },
    /// `left` may take it later; empty for all.
    Failed { why: String, left: Vec<String>, wait: Option<Duration> },
}

/// What to do about a message after a try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Then {
    Done,
    Again,
    GivenUp,
}

impl Outbox {
    pub(crate) fn add(&mut self, group: GroupNews, now_ms: u64) {
        if self.waiting.is_empty() && self.left_out == 0 {
            self.waiting_ms = now_ms;
        }
        match self.waiting.remove(&group.id) {
            Some(before) => {
                let news = before.news.followed_by(group.news);
                if !(news.new.is_empty() && news.over.is_empty()) {
                    self.waiting.insert(group.id.clone(), GroupNews { news, ..group });
                }
            }
            None if self.waiting.len() >= GROUPS_MAX => self.left_out += 1,
            None => drop(self.waiting.insert(group.id.clone(), group)),
        }
    }

    /// Puts what waits on its way if it is time. Returns whether something has changed.
    pub(crate) fn advance(&mut self, now_ms: u64, id: impl FnOnce() -> String) -> bool {
        // The clock may be set back.
        self.sent_ms.retain(|sent| now_ms.abs_diff(*sent) < SPAN_MS);
        let is_empty = self.waiting.is_empty() && self.left_out == 0;
        let is_gathered = now_ms.abs_diff(self.waiting_ms) >= GATHER_MS;
        if is_empty || !is_gathered || self.under_way.is_some() || self.sent_ms.len() >= BURST {
            return false;
        }
        let groups = std::mem::take(&mut self.waiting).into_values().collect();
        let left_out = std::mem::take(&mut self.left_out);
        let message = Message { id: id(), made_ms: now_ms, groups, left_out, is_test: false };
        self.under_way = Some(UnderWay { message, tries: 0, next_ms: now_ms, left: Vec::new() });
        self.sent_ms.push(now_ms);
        true
    }

    /// The message that is to be sent now, and to which addresses; none for all.
    pub(crate) fn due(&self, now_ms: u64) -> Option<(&Message, &[String])> {
        let under_way = self.under_way.as_ref()?;
        // No wait is longer than this, unless the clock was set back.
        let is_due = now_ms >= under_way.next_ms || under_way.next_ms - now_ms > 4 * RETRY_MS_MAX;
        is_due.then_some((&under_way.message, &under_way.left))
    }

    /// How many groups have news that this receiver has not got.
    pub(crate) fn waits(&self) -> usize {
        let under_way =
            self.under_way.as_ref().map_or(0, |way| way.message.groups.len() + way.message.left_out);
        self.waiting.len() + self.left_out + under_way
    }

    /// Notes how a try ended. `random` spreads the next ones.
    pub(crate) fn tried(&mut self, outcome: Outcome, now_ms: u64, random: u64) -> Then {
        let Some(under_way) = &mut self.under_way else { return Then::Done };
        match outcome {
            Outcome::Taken { refused } => {
                self.last_ok_ms = Some(now_ms);
                self.last_error = refused.unwrap_or_default();
                self.under_way = None;
                Then::Done
            }
            Outcome::Refused { why } => {
                self.last_error = why;
                self.under_way = None;
                Then::GivenUp
            }
            Outcome::Failed { why, left, wait } => {
                self.last_error = why;
                if now_ms.saturating_sub(under_way.message.made_ms) >= GIVE_UP_MS {
                    self.under_way = None;
                    return Then::GivenUp;
                }
                under_way.left = left;
                // At least half of it, so that the first retries do not come at once.
                let ceiling = (RETRY_MS << under_way.tries.min(12)).min(RETRY_MS_MAX);
                let wait_ms = ceiling / 2 + random % (ceiling / 2 + 1);
                let asked = wait.map_or(0, |wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
                under_way.tries += 1;
                under_way.next_ms = now_ms + wait_ms.max(asked.min(RETRY_MS_MAX));
                Then::Again
            }
        }
    }
}

impl News {
    /// Both as one. What began and ended unheard is told as over, and what ended and began again not at all.
    fn followed_by(mut self, later: Self) -> Self {
        let has = |list: &[Told], told: &Told| {
            let key = told.trouble.key();
            list.iter().any(|other| other.trouble.key() == key)
        };
        self.new.retain(|told| !has(&later.over, told));
        let (again, new): (Vec<_>, Vec<_>) = later.new.into_iter().partition(|told| has(&self.over, told));
        self.over.retain(|told| !has(&again, told));
        self.new.extend(new);
        self.over.extend(later.over);
        let mut still: Vec<_> = later.still.into_iter().chain(again).collect();
        still.retain(|told| !has(&self.new, told));
        Self { new: self.new, over: self.over, still }
    }
}

#[cfg(test)]
mod tests;
