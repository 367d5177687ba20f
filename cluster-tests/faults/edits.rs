//! Writes config repeatedly over a persistent connection, so that timings exclude CLI startup.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use warren_testkit::{
    GROUP, Site,
    crew::Crew,
    rpc::{
        Failure, Rpc,
        admin::{Changed, ConfigDocument, GetConfig, SetConfig},
    },
};

/// Longer than the gateway's own timeout for requests to a group.
const CALL_MAX: Duration = Duration::from_secs(10);
/// The resource that is edited.
const MARK: &str = "mark";

/// Writes a different config document on each call.
#[derive(Debug)]
pub(super) struct Editor {
    admin: Rpc,
    /// The document's text before and after its number.
    around: (String, String),
    next: u64,
}

/// The completion time and result of one config write.
#[derive(Debug, Clone)]
pub(super) struct Edit {
    pub(super) ended: Instant,
    pub(super) outcome: Result<(), Failure>,
}

/// Writes config back to back on another thread until `finish` is called.
#[derive(Debug)]
pub(super) struct Editing {
    done: Arc<Mutex<Vec<Edit>>>,
    author: Crew<()>,
}

impl Editor {
    pub(super) fn new(site: &Site) -> Self {
        site.resource(MARK, "127.0.0.1:9");
        let admin = site.admin();
        let told: ConfigDocument = admin
            .call("Config/Get", GetConfig { group: GROUP.to_owned() }, CALL_MAX)
            .expect("config of a healthy group");
        let head = format!("  {MARK}:\n");
        let (before, after) = told.document.split_once(&head).expect("the resource was just created");
        let around = (format!("{before}{head}    description: n"), format!("\n{after}"));
        Self { admin, around, next: 0 }
    }

    pub(super) fn edit(&mut self) -> Edit {
        self.next += 1;
        let (before, after) = &self.around;
        let document = format!("{before}{}{after}", self.next);
        let ask = SetConfig { group: GROUP.to_owned(), document, expected_revision: None };
        let outcome = self.admin.call::<_, Changed>("Config/Set", ask, CALL_MAX).map(drop);
        Edit { ended: Instant::now(), outcome }
    }

    pub(super) fn start(mut self) -> Editing {
        let (all, mut author) = (Arc::new(Mutex::new(Vec::new())), Crew::default());
        let done = all.clone();
        author.spawn(move |stop| {
            while !stop.is_set() {
                let edit = self.edit();
                done.lock().unwrap_or_else(PoisonError::into_inner).push(edit);
            }
        });
        Editing { done: all, author }
    }
}

impl Editing {
    /// Counts the writes that succeeded after `moment`, or all successful writes if it is `None`.
    pub(super) fn made_since(&self, moment: Option<Instant>) -> usize {
        let done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        done.iter().filter(|edit| edit.outcome.is_ok() && moment.is_none_or(|from| edit.ended > from)).count()
    }

    pub(super) fn finish(self) -> Vec<Edit> {
        for author in self.author.finish() {
            author.expect("the writer thread panicked");
        }
        std::mem::take(&mut *self.done.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns when writes resumed: the end of the longest gap between successful writes after `since`.
pub(super) fn writable_again(edits: &[Edit], since: Instant) -> Instant {
    let made: Vec<_> = edits
        .iter()
        .filter(|edit| edit.outcome.is_ok() && edit.ended > since)
        .map(|edit| edit.ended)
        .collect();
    let gaps = [since].into_iter().chain(made.iter().copied()).zip(&made);
    gaps.max_by_key(|(from, until)| **until - *from).map_or(since, |(_, until)| *until)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_answered_on_its_way_is_not_the_recovery() {
        let since = Instant::now();
        let at = |millis| since + Duration::from_millis(millis);
        let edit = |millis, outcome| Edit { ended: at(millis), outcome };
        let lost = || Err(Failure::Silence("gone".to_owned()));
        let edits = [edit(1, Ok(())), edit(5, lost()), edit(350, Ok(())), edit(360, Ok(()))];
        assert_eq!(writable_again(&edits, since), at(350));
        assert_eq!(writable_again(&edits[..2], since), at(1));
    }
}
