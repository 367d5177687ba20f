//! The lock table of one folder, and its conflict rules. Performs no I/O and does not read the clock.

use serde::{Deserialize, Serialize};

use super::LockError;

/// Maximum time for which a lock lasts without a refresh, in seconds.
pub(super) const LIFE_MAX_S: u64 = 600;
pub(super) const LOCKS_MAX: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) locks: Vec<Lock>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lock {
    pub(super) token: String,
    /// The components of the locked path, relative to the folder.
    pub(super) place: Vec<String>,
    /// The locked path as the client sent it.
    pub(super) url: String,
    pub(super) caller: String,
    /// The client's `owner` XML element.
    pub(super) owner: Option<String>,
    pub(super) is_shared: bool,
    /// Whether the lock has `Depth: infinity`, and so covers all descendants.
    pub(super) is_deep: bool,
    /// The expiry, in seconds since the Unix epoch.
    pub(super) until_s: u64,
}

/// The kind of write that a request makes to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Modifies the content or the properties.
    Content,
    /// Creates or removes the entry, which also affects its parent and all its descendants.
    Name,
}

impl Lock {
    pub(super) fn covers(&self, place: &[String]) -> bool {
        self.place == place || self.is_deep && place.starts_with(&self.place)
    }
}

impl Table {
    /// Removes expired locks, and those written by an agent whose clock is far ahead.
    pub(super) fn expire(&mut self, now_s: u64) {
        self.locks.retain(|lock| (now_s + 1..=now_s + 2 * LIFE_MAX_S).contains(&lock.until_s));
    }

    pub(super) fn grant(&mut self, new: Lock) -> Result<(), LockError> {
        let meets = |lock: &&Lock| lock.covers(&new.place) || new.covers(&lock.place);
        if self.locks.iter().filter(meets).any(|lock| !(lock.is_shared && new.is_shared)) {
            return Err(LockError::Locked);
        }
        if self.locks.len() >= LOCKS_MAX {
            return Err(LockError::Full);
        }
        self.locks.push(new);
        Ok(())
    }

    /// Returns whether the parent of `new` is locked, and only by other callers.
    pub(super) fn is_in_foreign_folder(&self, new: &Lock) -> bool {
        let Some((_, above)) = new.place.split_last() else { return false };
        let mut locks = self.locks.iter().filter(|lock| lock.covers(above)).peekable();
        locks.peek().is_some() && locks.all(|lock| lock.caller != new.caller)
    }

    /// Removes and returns a lock. Tokens are visible to everyone, so only the caller that created the lock
    /// may use one.
    pub(super) fn take(&mut self, place: &[String], caller: &str, token: &str) -> Result<Lock, LockError> {
        let found = self.locks.iter().position(|lock| lock.token == token && lock.covers(place));
        match found.ok_or(LockError::Unknown)? {
            index if self.locks[index].caller == caller => Ok(self.locks.remove(index)),
            _ => Err(LockError::Foreign),
        }
    }

    /// Returns whether the caller has submitted one of its own lock tokens for every locked path that the
    /// change affects.
    pub(super) fn allows(&self, place: &[String], change: Change, caller: &str, tokens: &[String]) -> bool {
        let is_held = |lock: &&Lock| lock.caller == caller && tokens.contains(&lock.token);
        let held: Vec<_> = self.locks.iter().filter(is_held).collect();
        let holds = |place: &[String]| held.iter().any(|lock| lock.covers(place));
        let is_open = |place: &[String]| holds(place) || !self.locks.iter().any(|lock| lock.covers(place));
        if change == Change::Content {
            return is_open(place);
        }
        let mut below = self.locks.iter().filter(|lock| lock.place.starts_with(place));
        is_open(place)
            && place.split_last().is_none_or(|(_, above)| is_open(above))
            && below.all(|lock| holds(&lock.place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(path: &str) -> Lock {
        let place = path.split('/').map(str::to_owned).collect();
        Lock { token: path.into(), place, caller: "ann".into(), until_s: 5_000, ..Lock::default() }
    }

    #[test]
    fn a_locked_folder_is_foreign_to_other_callers() {
        let mut table = Table::default();
        table.grant(lock("a")).unwrap();
        let bobs = |path| Lock { caller: "bob".into(), ..lock(path) };
        let found = [lock("a/x"), bobs("a/x"), bobs("a/b/x")].map(|new| table.is_in_foreign_folder(&new));
        assert_eq!(found, [false, true, false]);
    }

    #[test]
    fn a_lock_holds_off_what_would_change_its_place() {
        for (is_deep, path, change, is_open) in [
            (false, "a/b", Change::Content, false),
            (false, "a/bc", Change::Name, true),
            (false, "a", Change::Content, true),
            (false, "a", Change::Name, false),
            (false, "a/b/c", Change::Content, true),
            (false, "a/b/c", Change::Name, false),
            (false, "a/b/c/d", Change::Name, true),
            (true, "a/b/c/d", Change::Content, false),
        ] {
            let table = Table { locks: vec![Lock { is_deep, ..lock("a/b") }] };
            let allows =
                |caller, token: &str| table.allows(&lock(path).place, change, caller, &[token.into()]);
            let got = [allows("ann", "a/b"), allows("ann", "other"), allows("bob", "a/b")];
            assert_eq!(got, [true, is_open, is_open], "{path} {change:?}");
        }
    }

    #[test]
    fn locks_have_a_bound_and_an_end() {
        let mut table = Table::default();
        (0..LOCKS_MAX).for_each(|number| table.grant(lock(&number.to_string())).unwrap());
        assert_eq!(table.grant(lock("7")), Err(LockError::Locked));
        assert_eq!(table.grant(lock("more")), Err(LockError::Full));
        for (now_s, left) in [(4_999, LOCKS_MAX), (5_000, 0), (0, 0)] {
            let mut table = table.clone();
            table.expire(now_s);
            assert_eq!(table.locks.len(), left, "at {now_s}");
        }
    }
}
