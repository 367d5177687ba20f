//! Lets a site stop all access through its agents, in a way that the cloud cannot undo.
//!
//! A gateway can enroll a member, make it the leader or replace the group's state, so that state
//! cannot be trusted to keep a pause. It only carries notices. Each agent keeps the pauses that it
//! has seen in its own [`PauseLedger`], and publishes them again. A pause carries the digest of a
//! key, and ends only when an agent publishes that key.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Maximum number of pauses that an agent adopts from others.
const MAX_ADOPTED: usize = 16;
/// Maximum number of pauses that began at one agent.
const MAX_OWN: usize = 8;
/// How many keys and dismissed pauses an agent remembers.
const MAX_REMEMBERED: usize = 32;
const MAX_TEXT_BYTES: usize = 253;

/// One run of `warren agent pause`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pause {
    /// The SHA-256 digest of the key, in hexadecimal.
    digest: String,
    /// The random text from which the site key derives the key, if the agent had a site key.
    nonce: String,
    /// The name of the agent at which the command ran.
    pub agent: String,
}

/// What one member tells its group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseNotice {
    pauses: Vec<Pause>,
    /// The keys of the latest pauses that have ended, for members that were offline.
    keys: VecDeque<String>,
}

/// What an agent knows about pauses. It is stored in the agent's data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseLedger {
    notice: PauseNotice,
    /// The keys of the pauses that began at this agent. Each is secret until its pause ends.
    own_keys: Vec<String>,
    /// Pauses that have ended for this agent only, because it lacks their keys.
    dismissed: VecDeque<Pause>,
}

impl PauseNotice {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether `other` has this notice's latest pause, or has none if this has none.
    pub fn is_followed_by(&self, other: &Self) -> bool {
        self.pauses
            .last()
            .map_or(other.pauses.is_empty(), |latest| {
                other.pauses.contains(latest)
            })
    }

    /// Returns whether an honest agent could have written this much.
    pub fn is_within_limits(&self) -> bool {
        let texts = self
            .pauses
            .iter()
            .flat_map(|pause| [&pause.digest, &pause.nonce, &pause.agent]);
        self.pauses.len() <= MAX_ADOPTED + MAX_OWN
            && self.keys.len() <= MAX_REMEMBERED
            && texts
                .chain(&self.keys)
                .all(|text| text.len() <= MAX_TEXT_BYTES)
    }
}

impl PauseLedger {
    /// Returns the oldest pause that applies to this agent.
    pub fn current(&self) -> Option<&Pause> {
        self.notice.pauses.first()
    }

    pub const fn notice(&self) -> &PauseNotice {
        &self.notice
    }

    /// Begins a pause that only `key` ends, even if others apply: their keys may be the cloud's or
    /// already published, and another agent may have dismissed them.
    pub fn pause(&mut self, agent: &str, nonce: String, key: String) {
        if self.own_keys.len() == MAX_OWN {
            let oldest = self.own_keys.remove(0);
            self.notice
                .pauses
                .retain(|pause| pause.digest != digest(&oldest));
            remember(&mut self.notice.keys, oldest);
        }
        let agent = agent[..agent.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
        self.notice.pauses.push(Pause {
            digest: digest(&key),
            nonce,
            agent,
        });
        self.own_keys.push(key);
    }

    /// Ends every pause for this agent, and for the group if its key is known. `derive_key` takes a
    /// nonce, and returns `None` without a site key.
    pub fn resume(&mut self, derive_key: impl Fn(&str) -> Option<String>) {
        let own_keys = std::mem::take(&mut self.own_keys);
        let dismissed = std::mem::take(&mut self.dismissed);
        for pause in dismissed
            .into_iter()
            .chain(std::mem::take(&mut self.notice.pauses))
        {
            let mut candidates = own_keys.iter().cloned().chain(derive_key(&pause.nonce));
            match candidates.find(|key| digest(key) == pause.digest) {
                Some(key) => remember(&mut self.notice.keys, key),
                None => remember(&mut self.dismissed, pause),
            }
        }
    }

    /// Learns from the notices that the group has. A pause that is missing there stays in force.
    pub fn merge<'a>(&mut self, notices: impl Iterator<Item = &'a PauseNotice> + Clone) {
        let keys = notices
            .clone()
            .flat_map(|notice| &notice.keys)
            .chain(&self.notice.keys);
        let keys: BTreeMap<_, _> = keys.map(|key| (digest(key), key.clone())).collect();

        for ended in self
            .notice
            .pauses
            .extract_if(.., |pause| keys.contains_key(&pause.digest))
        {
            remember(&mut self.notice.keys, keys[&ended.digest].clone());
        }
        self.own_keys.retain(|key| !keys.contains_key(&digest(key)));
        self.dismissed
            .retain(|pause| !keys.contains_key(&pause.digest));

        for pause in notices.flat_map(|notice| &notice.pauses) {
            let is_known = self
                .notice
                .pauses
                .iter()
                .chain(&self.dismissed)
                .any(|known| known.digest == pause.digest);
            if !is_known
                && !keys.contains_key(&pause.digest)
                && self.notice.pauses.len() < MAX_ADOPTED
            {
                self.notice.pauses.push(pause.clone());
            }
        }
    }
}

fn digest(key: &str) -> String {
    hex::encode(Sha256::digest(key))
}

fn remember<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() == MAX_REMEMBERED {
        list.pop_front();
    }
    list.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paused(nonce: &str) -> PauseLedger {
        let mut ledger = PauseLedger::default();
        ledger.pause("agent-1", nonce.to_owned(), format!("key of {nonce}"));
        ledger
    }

    fn learn(ledger: &mut PauseLedger, from: &PauseLedger) {
        ledger.merge([from.notice()].into_iter());
    }

    fn follower_of(first: &PauseLedger) -> PauseLedger {
        let mut second = PauseLedger::default();
        learn(&mut second, first);
        assert_eq!(second.current(), first.current());
        second
    }

    #[test]
    fn pause_survives_a_lost_state_and_wrong_keys() {
        let mut second = follower_of(&paused("a"));
        let pause = second.current().unwrap().clone();
        let forged = PauseNotice {
            pauses: Vec::new(),
            keys: [pause.digest.clone(), pause.nonce.clone()].into(),
        };
        second.merge([&PauseNotice::default(), &forged].into_iter());
        assert_eq!(second.current(), Some(&pause));
    }

    #[test]
    fn resume_spreads_from_the_first_agent_or_with_the_site_key() {
        let mut first = paused("a");
        let mut second = follower_of(&first);
        let mut third = follower_of(&first);
        let offline = follower_of(&first);
        second.resume(|nonce| Some(format!("key of {nonce}")));
        learn(&mut first, &second);
        assert_eq!(first.current(), None);
        learn(&mut first, &offline);
        assert_eq!(
            first.current(),
            None,
            "a member that returns does not pause the group again"
        );

        first.pause("agent-1", "b".to_owned(), "random".to_owned());
        learn(&mut third, &first);
        assert_eq!(third.current(), first.current());
        first.resume(|_| None);
        learn(&mut third, &first);
        assert_eq!(third.current(), None);
    }

    #[test]
    fn resume_without_the_key_applies_to_one_agent() {
        let mut first = paused("a");
        let mut second = follower_of(&first);
        second.resume(|_| Some("another site's key".to_owned()));
        learn(&mut second, &first);
        learn(&mut first, &second);
        assert!(second.current().is_none() && second.dismissed.len() == 1);
        assert!(first.current().is_some());

        for number in 0..2 * MAX_OWN {
            first.pause("agent-1", String::new(), number.to_string());
            assert!(
                first.notice().is_within_limits()
                    && !first.notice().is_followed_by(second.notice())
            );
            learn(&mut second, &first);
            assert!(
                first.notice().is_followed_by(second.notice()),
                "each pause is a new one"
            );
        }
        first.resume(|_| None);
        learn(&mut second, &first);
        assert_eq!(second.current(), None);
    }

    #[test]
    fn pauses_of_a_rogue_member_cannot_displace_the_sites() {
        let mut rogues: Vec<_> = (0..40).map(|number| paused(&number.to_string())).collect();
        let mut site = PauseLedger::default();
        site.merge(rogues.iter().map(PauseLedger::notice));
        site.pause("agent-2", "own".to_owned(), "secret".to_owned());
        assert!(site.notice().is_within_limits());
        rogues.iter_mut().for_each(|rogue| rogue.resume(|_| None));
        site.merge(rogues.iter().map(PauseLedger::notice));
        assert_eq!(site.current().unwrap().agent, "agent-2");
    }
}
