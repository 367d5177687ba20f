//! Writes config repeatedly over a persistent connection, so that timings exclude CLI startup.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use warren_testkit::{
    Site,
    rpc::{RpcClient, RpcError},
    thread_group::{ThreadGroup, lock},
};

/// The resource that is edited.
const RESOURCE_NAME: &str = "mark";

/// Writes a different config document on each call.
#[derive(Debug)]
pub(super) struct ConfigWriter {
    admin: RpcClient,
    /// The document's text before and after its number.
    template: (String, String),
    next: u64,
}

/// The completion time and result of one config write.
#[derive(Debug, Clone)]
pub(super) struct WriteAttempt {
    pub(super) finished_at: Instant,
    pub(super) outcome: Result<(), RpcError>,
}

/// Writes config back to back on another thread until `finish` is called.
#[derive(Debug)]
pub(super) struct BackgroundWriter {
    attempts: Arc<Mutex<Vec<WriteAttempt>>>,
    worker: ThreadGroup<()>,
}

impl ConfigWriter {
    pub(super) fn new(site: &Site) -> Self {
        site.create_resource(RESOURCE_NAME, "127.0.0.1:9");
        let admin = site.admin_client();
        let config = admin.get_config().expect("config of a healthy group");
        let head = format!("  {RESOURCE_NAME}:\n");
        let (before, after) = config
            .document
            .split_once(&head)
            .expect("the resource was just created");
        let template = (
            format!("{before}{head}    description: n"),
            format!("\n{after}"),
        );
        Self {
            admin,
            template,
            next: 0,
        }
    }

    pub(super) fn write(&mut self) -> WriteAttempt {
        self.next += 1;
        let (before, after) = &self.template;
        let document = format!("{before}{}{after}", self.next);
        let outcome = self.admin.set_config(document, None).map(drop);
        WriteAttempt {
            finished_at: Instant::now(),
            outcome,
        }
    }

    pub(super) fn start(mut self) -> BackgroundWriter {
        let all = Arc::new(Mutex::new(Vec::new()));
        let mut worker = ThreadGroup::default();
        let attempts = all.clone();
        worker.spawn(move |stop| {
            while !stop.is_set() {
                let edit = self.write();
                lock(&attempts).push(edit);
            }
        });
        BackgroundWriter {
            attempts: all,
            worker,
        }
    }
}

impl BackgroundWriter {
    /// Counts the writes that succeeded after `moment`.
    pub(super) fn successes_since(&self, moment: Instant) -> usize {
        let attempts = lock(&self.attempts);
        attempts
            .iter()
            .filter(|edit| edit.outcome.is_ok() && edit.finished_at > moment)
            .count()
    }

    pub(super) fn finish(self) -> Vec<WriteAttempt> {
        for worker in self.worker.stop_and_join() {
            worker.expect("the writer thread panicked");
        }
        std::mem::take(&mut *lock(&self.attempts))
    }
}

/// Returns when the first write that started after `since` succeeded.
pub(super) fn writes_resumed_at(attempts: &[WriteAttempt], since: Instant) -> Option<Instant> {
    // Writes are sequential, so only the first one to finish was already in flight.
    let mut later = attempts
        .iter()
        .filter(|edit| edit.finished_at > since)
        .skip(1);
    later
        .find(|edit| edit.outcome.is_ok())
        .map(|edit| edit.finished_at)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn in_flight_success_does_not_count_as_recovery() {
        let since = Instant::now();
        let at = |millis| since + Duration::from_millis(millis);
        let edit = |millis, outcome| WriteAttempt {
            finished_at: at(millis),
            outcome,
        };
        let no_response = || Err(RpcError::NoResponse("gone".to_owned()));
        let attempts = [
            edit(1, Ok(())),
            edit(5, no_response()),
            edit(350, Ok(())),
            edit(900, Ok(())),
        ];
        assert_eq!(writes_resumed_at(&attempts, since), Some(at(350)));
        assert_eq!(writes_resumed_at(&attempts[..2], since), None);
    }
}
