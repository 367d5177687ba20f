//! The lock table of one folder, and its conflict rules. Performs no I/O and does not read the
//! clock.

use serde::{Deserialize, Serialize};

use super::LockError;

/// Maximum time for which a lock lasts without a refresh, in seconds.
pub(super) const MAX_LOCK_TIMEOUT_S: u64 = 600;
pub(super) const MAX_LOCKS: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LockTable {
    pub(super) locks: Vec<WriteLock>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriteLock {
    pub(super) token: String,
    /// The components of the locked path, relative to the folder.
    pub(super) components: Vec<String>,
    /// The locked path as the client sent it.
    pub(super) url: String,
    pub(super) caller: String,
    /// The client's `owner` XML element.
    pub(super) owner: Option<String>,
    pub(super) is_shared: bool,
    /// Whether the lock has `Depth: infinity`, and so covers all descendants.
    pub(super) is_deep: bool,
    /// The expiry, in seconds since the Unix epoch.
    pub(super) expires_s: u64,
}

/// The kind of write that a request makes to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// Modifies the content or the properties.
    Content,
    /// Creates or removes the file or directory, which also affects its parent and all its
    /// descendants.
    Entry,
}

impl WriteLock {
    pub(super) fn covers(&self, components: &[String]) -> bool {
        self.components == components || self.is_deep && components.starts_with(&self.components)
    }
}

impl LockTable {
    /// Removes expired locks, and those written by an agent whose clock is far ahead.
    pub(super) fn remove_expired(&mut self, now_s: u64) {
        self.locks
            .retain(|lock| (now_s + 1..=now_s + 2 * MAX_LOCK_TIMEOUT_S).contains(&lock.expires_s));
    }

    pub(super) fn grant(&mut self, new: WriteLock) -> Result<(), LockError> {
        let has_conflict = self
            .locks
            .iter()
            .filter(|lock| lock.covers(&new.components) || new.covers(&lock.components))
            .any(|lock| !(lock.is_shared && new.is_shared));
        if has_conflict {
            return Err(LockError::Locked);
        }
        if self.locks.len() >= MAX_LOCKS {
            return Err(LockError::TableFull);
        }

        self.locks.push(new);
        Ok(())
    }

    /// Returns whether the parent directory of `new` has locks, all of which belong to other
    /// callers.
    pub(super) fn is_parent_locked_by_others(&self, new: &WriteLock) -> bool {
        let Some((_, parent)) = new.components.split_last() else {
            return false;
        };
        let mut locks = self
            .locks
            .iter()
            .filter(|lock| lock.covers(parent))
            .peekable();
        locks.peek().is_some() && locks.all(|lock| lock.caller != new.caller)
    }

    /// Removes and returns a lock. Tokens are visible to everyone, so only the caller that created
    /// the lock may use one.
    pub(super) fn remove_lock(
        &mut self,
        components: &[String],
        caller: &str,
        token: &str,
    ) -> Result<WriteLock, LockError> {
        let matched = self
            .locks
            .iter()
            .position(|lock| lock.token == token && lock.covers(components));
        match matched.ok_or(LockError::TokenNotFound)? {
            index if self.locks[index].caller == caller => Ok(self.locks.remove(index)),
            _ => Err(LockError::HeldByOtherCaller),
        }
    }

    /// Returns whether the caller has submitted one of its own lock tokens for every locked path
    /// that the change affects.
    pub(super) fn allows_write(
        &self,
        components: &[String],
        change: WriteKind,
        caller: &str,
        tokens: &[String],
    ) -> bool {
        let held: Vec<_> = self
            .locks
            .iter()
            .filter(|lock| lock.caller == caller && tokens.contains(&lock.token))
            .collect();
        if !self.is_writable(components, &held) {
            return false;
        }
        if change == WriteKind::Content {
            return true;
        }

        // Creating or removing an entry also changes its parent, and everything below it.
        if let Some((_, parent)) = components.split_last()
            && !self.is_writable(parent, &held)
        {
            return false;
        }
        self.locks
            .iter()
            .filter(|lock| lock.components.starts_with(components))
            .all(|descendant| held.iter().any(|lock| lock.covers(&descendant.components)))
    }

    /// Returns whether the path is unlocked, or covered by one of the `held` locks.
    fn is_writable(&self, components: &[String], held: &[&WriteLock]) -> bool {
        held.iter().any(|lock| lock.covers(components))
            || !self.locks.iter().any(|lock| lock.covers(components))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(path: &str) -> WriteLock {
        let components = path.split('/').map(str::to_owned).collect();
        WriteLock {
            token: path.into(),
            components,
            caller: "ann".into(),
            expires_s: 5_000,
            ..WriteLock::default()
        }
    }

    #[test]
    fn parent_lock_blocks_only_other_callers() {
        let mut table = LockTable::default();
        table.grant(lock("a")).unwrap();
        let bobs = |path| WriteLock {
            caller: "bob".into(),
            ..lock(path)
        };
        let matched = [lock("a/x"), bobs("a/x"), bobs("a/b/x")]
            .map(|new| table.is_parent_locked_by_others(&new));
        assert_eq!(matched, [false, true, false]);
    }

    #[test]
    fn lock_blocks_writes_that_affect_its_path() {
        for (is_deep, path, change, is_writable) in [
            (false, "a/b", WriteKind::Content, false),
            (false, "a/bc", WriteKind::Entry, true),
            (false, "a", WriteKind::Content, true),
            (false, "a", WriteKind::Entry, false),
            (false, "a/b/c", WriteKind::Content, true),
            (false, "a/b/c", WriteKind::Entry, false),
            (false, "a/b/c/d", WriteKind::Entry, true),
            (true, "a/b/c/d", WriteKind::Content, false),
        ] {
            let table = LockTable {
                locks: vec![WriteLock {
                    is_deep,
                    ..lock("a/b")
                }],
            };
            let allows = |caller, token: &str| {
                table.allows_write(&lock(path).components, change, caller, &[token.into()])
            };
            let got = [
                allows("ann", "a/b"),
                allows("ann", "other"),
                allows("bob", "a/b"),
            ];
            assert_eq!(got, [true, is_writable, is_writable], "{path} {change:?}");
        }
    }

    #[test]
    fn locks_are_limited_and_expire() {
        let mut table = LockTable::default();
        (0..MAX_LOCKS).for_each(|number| table.grant(lock(&number.to_string())).unwrap());
        assert_eq!(table.grant(lock("7")), Err(LockError::Locked));
        assert_eq!(table.grant(lock("more")), Err(LockError::TableFull));
        for (now_s, remaining) in [(4_999, MAX_LOCKS), (5_000, 0), (0, 0)] {
            let mut table = table.clone();
            table.remove_expired(now_s);
            assert_eq!(table.locks.len(), remaining, "at {now_s}");
        }
    }
}
