//! Limits the concurrent calls of each command, and queues the others in order of arrival.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use metrics::{counter, gauge};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{sync::watch, time::timeout};
use warren_core::settings::config_reader::format_duration;

use crate::command_spec::CommandLimits;

/// Name of the gauge of calls that are waiting, labeled by `command`.
pub const COMMAND_QUEUE_LENGTH: &str = "warren_agent_command_queue_length";
/// Name of the counter of calls that arrived at the concurrency limit, labeled by `command` and
/// `result`.
pub const COMMAND_QUEUE_CALLS_TOTAL: &str = "warren_agent_command_queue_calls_total";

/// The calls of every command, by `SET/COMMAND`. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallQueues(Arc<Mutex<BTreeMap<String, watch::Sender<CallQueue>>>>);

/// A call was not started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum QueueError {
    #[error(
        "the command's concurrency limit ({0}) has been reached and its queue is full; try again later"
    )]
    Full(usize),
    #[error("the command was not started within its queue timeout ({}); try again later", format_duration(*.0))]
    Timeout(Duration),
}

/// A call's place among the running and waiting calls. Dropping it lets the next call run.
#[derive(Debug)]
pub(crate) struct CallPermit {
    queue: watch::Sender<CallQueue>,
    ticket: u64,
}

/// The running and waiting calls of one command. The oldest ones run, up to the limit.
///
/// Each call brings its own limits, so a config reload needs no coordination.
#[derive(Debug, Default)]
struct CallQueue {
    last_ticket: u64,
    /// In ascending order.
    tickets: Vec<u64>,
}

/// Reports a call that had to wait, even if its future is dropped because the caller disconnected.
struct WaitReport<'a> {
    command: &'a str,
    outcome: QueueOutcome,
}

/// What became of a call that arrived at the concurrency limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueOutcome {
    Full,
    Started,
    Timeout,
    Canceled,
}

impl QueueOutcome {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Started => "started",
            Self::Timeout => "timeout",
            Self::Canceled => "canceled",
        }
    }
}

/// The places that the calls of another process take up in the queues, until this is dropped.
#[derive(Debug)]
pub struct ExternalCalls {
    queues: CallQueues,
    permits: BTreeMap<String, Vec<CallPermit>>,
}

impl ExternalCalls {
    pub(crate) const fn new(queues: CallQueues) -> Self {
        Self {
            queues,
            permits: BTreeMap::new(),
        }
    }

    /// Takes the other process's [`Executor::count_calls`](crate::Executor::count_calls).
    pub fn update(&mut self, counts: BTreeMap<String, usize>) {
        self.permits
            .retain(|command, _| counts.contains_key(command));

        for (command, count) in counts {
            let queue = self.queues.queue(&command);
            let permits = self.permits.entry(command).or_default();
            permits.resize_with(count, || CallPermit::append(&queue));
        }
    }
}

impl CallQueues {
    fn queue(&self, command: &str) -> watch::Sender<CallQueue> {
        self.0.lock().entry(command.to_owned()).or_default().clone()
    }

    /// Returns the number of running and waiting calls of each command that has any.
    pub(crate) fn count_calls(&self) -> BTreeMap<String, usize> {
        let queues = self.0.lock();
        let counts = queues
            .iter()
            .map(|(command, queue)| (command.clone(), queue.borrow().tickets.len()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Waits until a call of `command` may run. Dropping the future leaves the queue.
    pub(crate) async fn acquire(
        &self,
        command: &str,
        limits: &CommandLimits,
    ) -> Result<CallPermit, QueueError> {
        let CommandLimits {
            max_concurrency,
            max_queued,
            queue_timeout,
            ..
        } = *limits;

        let queue = self.queue(command);
        let mut ticket = None;
        queue.send_if_modified(|queue| {
            ticket = queue.join(max_concurrency + max_queued);
            // An arrival never lets another call run.
            false
        });
        let Some(ticket) = ticket else {
            report(command, QueueOutcome::Full);
            return Err(QueueError::Full(max_concurrency));
        };

        let mut changes = queue.subscribe();
        let permit = CallPermit { queue, ticket };
        if changes.borrow().count_ahead(ticket) < max_concurrency {
            return Ok(permit);
        }

        let mut wait = WaitReport::new(command);
        let is_started = timeout(
            queue_timeout,
            changes.wait_for(|queue| queue.count_ahead(ticket) < max_concurrency),
        )
        .await
        .is_ok();

        if is_started {
            wait.finish(QueueOutcome::Started);
            Ok(permit)
        } else {
            wait.finish(QueueOutcome::Timeout);
            Err(QueueError::Timeout(queue_timeout))
        }
    }
}

impl CallQueue {
    /// Adds a call and returns its ticket, unless there are already `capacity` calls.
    fn join(&mut self, capacity: usize) -> Option<u64> {
        (self.tickets.len() < capacity).then(|| self.append())
    }

    fn append(&mut self) -> u64 {
        self.last_ticket += 1;
        self.tickets.push(self.last_ticket);
        self.last_ticket
    }

    fn count_ahead(&self, ticket: u64) -> usize {
        self.tickets.partition_point(|other| *other < ticket)
    }
}

impl CallPermit {
    /// Takes the last place in `queue`, whatever its limits are.
    fn append(queue: &watch::Sender<CallQueue>) -> Self {
        let mut ticket = 0;
        queue.send_modify(|queue| ticket = queue.append());
        Self {
            queue: queue.clone(),
            ticket,
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        self.queue
            .send_modify(|queue| queue.tickets.retain(|ticket| *ticket != self.ticket));
    }
}

impl<'a> WaitReport<'a> {
    fn new(command: &'a str) -> Self {
        gauge!(COMMAND_QUEUE_LENGTH, "command" => command.to_owned()).increment(1);
        Self {
            command,
            outcome: QueueOutcome::Canceled,
        }
    }

    fn finish(&mut self, outcome: QueueOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for WaitReport<'_> {
    fn drop(&mut self) {
        gauge!(COMMAND_QUEUE_LENGTH, "command" => self.command.to_owned()).decrement(1);
        report(self.command, self.outcome);
    }
}

fn report(command: &str, outcome: QueueOutcome) {
    let result = outcome.as_str();
    counter!(COMMAND_QUEUE_CALLS_TOTAL, "command" => command.to_owned(), "result" => result)
        .increment(1);

    if outcome != QueueOutcome::Started {
        tracing::info!(
            command,
            result,
            "command not started, concurrency limit reached"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn calls_run_in_order_of_arrival_and_leave_when_dropped() {
        let queues = CallQueues::default();
        let limits = CommandLimits {
            max_concurrency: 1,
            max_queued: 3,
            ..CommandLimits::default()
        };
        let running = queues.acquire("a", &limits).await.unwrap();
        let [mut first, mut gone, mut last] =
            [(); 3].map(|()| queues.acquire("a", &limits).boxed());
        assert!(
            [&mut first, &mut gone, &mut last]
                .into_iter()
                .all(|call| call.now_or_never().is_none())
        );
        assert_eq!(
            queues.acquire("a", &limits).await.unwrap_err(),
            QueueError::Full(1)
        );
        assert!(
            queues.acquire("b", &limits).await.is_ok(),
            "each command has its own queue"
        );

        drop((running, gone));
        assert!((&mut last).now_or_never().is_none());
        let running = first.await.unwrap();
        assert!((&mut last).now_or_never().is_none());
        drop(running);
        assert!(last.await.is_ok());
    }

    #[tokio::test]
    async fn call_that_times_out_frees_its_place() {
        let queues = CallQueues::default();
        let queue_timeout = Duration::from_millis(1);
        let limits = CommandLimits {
            max_concurrency: 1,
            max_queued: 1,
            queue_timeout,
            ..CommandLimits::default()
        };
        let _running = queues.acquire("a", &limits).await.unwrap();
        for _ in 0..2 {
            assert_eq!(
                queues.acquire("a", &limits).await.unwrap_err(),
                QueueError::Timeout(queue_timeout)
            );
        }
    }
}
