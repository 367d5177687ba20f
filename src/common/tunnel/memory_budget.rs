//! Memory budgets for session data, per tunnel and per process.
//!
//! | Scope | Limit on buffered data |
//! |---|---|
//! | Session | 252 KiB initially, growing to 32 MiB |
//! | Tunnel | 128 MiB |
//! | Agent | 256 MiB |
//! | Gateway | 1 GiB |
//!
//! At a memory limit, flow control windows shrink and new sessions are rejected.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// A limit on session memory. Clones share their counters, and a child also counts against its
/// parent.
///
/// The budget tracks two quantities. *Held* bytes are the data that is buffered now. Once they
/// reach the limit, existing sessions continue but new ones are rejected. *Grown* bytes are the
/// total growth of receive windows beyond their initial size, which is capped at half of the limit.
#[derive(Debug, Clone)]
pub struct Budget(Arc<BudgetInner>);

#[derive(Debug)]
struct BudgetInner {
    limit: usize,
    held: AtomicUsize,
    grown: AtomicUsize,
    parent: Option<Budget>,
}

impl Budget {
    /// Creates a process-wide budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self::build(limit, None)
    }

    /// Creates a budget of `limit` bytes for one tunnel, which also counts against this one.
    pub fn child(&self, limit: usize) -> Self {
        Self::build(limit, Some(self.clone()))
    }

    /// Bytes currently in memory.
    pub fn held_bytes(&self) -> usize {
        self.0.held.load(Relaxed)
    }

    /// Bytes by which windows have grown above their initial size.
    pub fn window_growth(&self) -> usize {
        self.0.grown.load(Relaxed)
    }

    /// Whether this budget or its parent is used up, so that no new session may start.
    pub fn is_exhausted(&self) -> bool {
        self.held_bytes() >= self.0.limit || self.0.parent.as_ref().is_some_and(Self::is_exhausted)
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.0.held.fetch_add(bytes, Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.charge(bytes);
        }
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.0.held.fetch_sub(bytes, Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.release(bytes);
        }
    }

    /// Reserves `bytes` of window growth. Returns `false` and reserves nothing if that exceeds a
    /// limit.
    pub(crate) fn try_reserve_growth(&self, bytes: usize) -> bool {
        let half = self.0.limit / 2;
        if self.held_bytes() >= half {
            return false;
        }

        let reserved = self.0.grown.try_update(Relaxed, Relaxed, |grown| {
            grown.checked_add(bytes).filter(|sum| *sum <= half)
        });
        if reserved.is_err() {
            return false;
        }

        if let Some(parent) = &self.0.parent
            && !parent.try_reserve_growth(bytes)
        {
            self.0.grown.fetch_sub(bytes, Relaxed);
            return false;
        }
        true
    }

    /// Adds `bytes` of window growth without checking the limit, for a session that moves in from
    /// another tunnel.
    pub(crate) fn transfer_growth(&self, bytes: usize) {
        self.0.grown.fetch_add(bytes, Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.transfer_growth(bytes);
        }
    }

    pub(crate) fn release_growth(&self, bytes: usize) {
        self.0.grown.fetch_sub(bytes, Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.release_growth(bytes);
        }
    }

    fn build(limit: usize, parent: Option<Self>) -> Self {
        Self(Arc::new(BudgetInner {
            limit,
            held: AtomicUsize::new(0),
            grown: AtomicUsize::new(0),
            parent,
        }))
    }
}

impl Default for Budget {
    /// Creates a budget of 256 MiB.
    fn default() -> Self {
        Self::new(256 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_count_against_the_parent() {
        let process = Budget::new(100);
        let a = process.child(80);
        let b = process.child(80);
        a.charge(60);
        assert!(!a.is_exhausted() && !b.is_exhausted());
        b.charge(40);
        assert!(a.is_exhausted(), "the process is full");
        b.release(40);
        assert!(!a.is_exhausted());
        assert_eq!(process.held_bytes(), 60);
    }

    #[test]
    fn window_growth_is_capped_at_half_the_limit() {
        let process = Budget::new(100);
        let a = process.child(80);
        let b = process.child(80);
        assert!(a.try_reserve_growth(40));
        assert!(!a.try_reserve_growth(1), "half of the tunnel's limit");
        assert!(!b.try_reserve_growth(20), "half of the process's limit");
        assert_eq!(b.window_growth(), 0, "refused growth reserves nothing");
        a.release_growth(40);
        assert!(b.try_reserve_growth(20));
    }
}
