//! The thread that performs all disk writes. It commits queued jobs in batches, one transaction each, and
//! then acknowledges them.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use openraft::storage::LogFlushed;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use super::disk::{Disk, DiskError, Step};
use crate::{metrics::RAFT_APPEND_DURATION, pace::Pace, raft::Types};

/// Maximum number of queued jobs. A full queue applies backpressure to Raft.
const QUEUE_MAX: usize = 1_024;
/// Maximum number of jobs per transaction.
const BATCH_MAX: usize = 256;
/// The commit index is written with the next job, or on its own after this delay.
const COMMITTED_IDLE: Duration = Duration::from_millis(100);
/// Delay before a write to a full disk is retried.
const SPACE_RETRY: Duration = Duration::from_millis(500);

/// A handle to the writer thread. The file is closed by [`LogWriter::close`], or when the last handle is
/// dropped.
#[derive(Debug, Clone)]
pub(crate) struct Writer {
    queue: Queue,
    room: Arc<Semaphore>,
    /// Interrupts the wait for disk space.
    closing: Sender<()>,
    kept: watch::Receiver<Kept>,
    trouble: watch::Receiver<Option<Arc<str>>>,
    busy: Arc<Mutex<Busy>>,
}

#[derive(Debug, Default)]
struct Busy {
    /// When the current write started.
    since: Option<Instant>,
    pace: Pace,
}

/// The last index of the snapshot on disk, or the error that stopped the writer.
type Kept = Result<Option<u64>, Arc<DiskError>>;

#[derive(Debug, Clone)]
enum Queue {
    Thread(Sender<Job>),
    /// Runs jobs on the caller's thread. Holds `None` once the file is closed.
    #[cfg(test)]
    Here(Arc<Mutex<Option<Desk>>>),
}

#[derive(Debug)]
struct Job {
    work: Work,
    done: Done,
    _room: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Work {
    Step(Step),
    GiveUp(Arc<DiskError>),
    Close,
}

type Outcome = Result<(), Arc<DiskError>>;

enum Done {
    Flushed(LogFlushed<Types>),
    Told(oneshot::Sender<Outcome>),
    Nobody,
}

impl std::fmt::Debug for Done {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Flushed(_) => "Flushed",
            Self::Told(_) => "Told",
            Self::Nobody => "Nobody",
        })
    }
}

impl Writer {
    pub(super) fn spawn(disk: Disk, snapshot: Option<u64>) -> io::Result<Self> {
        Self::with(disk, snapshot, |desk| {
            let (queue, jobs) = mpsc::channel();
            thread::Builder::new().name("group-log".to_owned()).spawn(move || desk.run(&jobs))?;
            Ok(Queue::Thread(queue))
        })
    }

    #[cfg(test)]
    pub(super) fn here(disk: Disk, snapshot: Option<u64>) -> io::Result<Self> {
        Self::with(disk, snapshot, |desk| Ok(Queue::Here(Arc::new(Mutex::new(Some(desk))))))
    }

    fn with(
        disk: Disk,
        snapshot: Option<u64>,
        start: impl FnOnce(Desk) -> io::Result<Queue>,
    ) -> io::Result<Self> {
        let (closing, closed) = mpsc::channel();
        let (told, trouble) = watch::channel(None);
        let (keeping, kept) = watch::channel(Ok(snapshot));
        let busy = Arc::default();
        let desk =
            Desk { disk, kept: keeping, committed: None, closed, trouble: told, busy: Arc::clone(&busy) };
        let queue = start(desk)?;
        Ok(Self { queue, room: Arc::new(Semaphore::new(QUEUE_MAX)), closing, kept, trouble, busy })
    }

    /// Returns why writes are paused or have stopped, if they are.
    pub(crate) fn trouble(&self) -> Option<Arc<str>> {
        self.trouble.borrow().clone()
    }

    /// Returns how long the current write has been running, or zero if there is none.
    pub(crate) fn busy_for(&self) -> Duration {
        let since = self.busy.lock().since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the disk's recent write latency.
    pub(crate) fn pace(&self) -> Duration {
        self.busy.lock().pace.slow(Instant::now())
    }

    /// Queues an append, and calls `flushed` once it is durable.
    pub(super) async fn append(&self, step: Step, flushed: LogFlushed<Types>) -> Outcome {
        self.send(Work::Step(step), Done::Flushed(flushed)).await
    }

    /// Queues an operation and waits until it is durable.
    pub(super) async fn durable(&self, step: Step) -> Outcome {
        let (told, outcome) = oneshot::channel();
        self.send(Work::Step(step), Done::Told(told)).await?;
        outcome.await.unwrap_or_else(|_| Err(Arc::new(DiskError::Closed)))
    }

    /// Queues an operation without waiting for it to be written.
    pub(super) async fn eventually(&self, step: Step) -> Outcome {
        self.send(Work::Step(step), Done::Nobody).await
    }

    /// Waits until a snapshot that covers `index` is on disk.
    pub(super) async fn covered(&self, index: u64) -> Outcome {
        let mut kept = self.kept.clone();
        let reached = kept.wait_for(|kept| !matches!(kept, Ok(to) if *to < Some(index))).await;
        reached.map_err(|_| Arc::new(DiskError::Closed))?.clone().map(drop)
    }

    /// Makes all later writes fail with `error`, which did not come from the disk.
    pub(super) async fn give_up(&self, error: Arc<DiskError>) -> Outcome {
        self.send(Work::GiveUp(error), Done::Nobody).await
    }

    /// Writes the queued jobs and closes the file, so that it can be opened again.
    pub(crate) async fn close(&self) {
        let (told, outcome) = oneshot::channel();
        // An error means that the thread has ended.
        let _ = self.closing.send(());
        if self.send(Work::Close, Done::Told(told)).await.is_ok() {
            // An error means that the thread has ended and the file is closed.
            let _ = outcome.await;
        }
    }

    async fn send(&self, work: Work, done: Done) -> Outcome {
        let room = self.room.clone().acquire_owned().await.ok();
        let job = Job { work, done, _room: room };
        match &self.queue {
            Queue::Thread(queue) => queue.send(job).map_err(|_| Arc::new(DiskError::Closed)),
            #[cfg(test)]
            Queue::Here(desk) => {
                let mut place = desk.lock();
                let Some(desk) = place.as_mut() else { return Err(Arc::new(DiskError::Closed)) };
                if let Some(closed) = desk.serve(vec![job]) {
                    *place = None;
                    let _ = closed.send(Ok(()));
                }
                Ok(())
            }
        }
    }
}

/// The state that the writer thread owns.
#[derive(Debug)]
struct Desk {
    disk: Disk,
    kept: watch::Sender<Kept>,
    /// A commit index that is not on disk yet.
    committed: Option<Step>,
    closed: Receiver<()>,
    trouble: watch::Sender<Option<Arc<str>>>,
    busy: Arc<Mutex<Busy>>,
}

impl Desk {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let first = if self.committed.is_some() {
                jobs.recv_timeout(COMMITTED_IDLE)
            } else {
                jobs.recv().map_err(|_| RecvTimeoutError::Disconnected)
            };
            let first = match first {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => {
                    let _ = self.write(Vec::new());
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => {
                    let _ = self.write(Vec::new());
                    return;
                }
            };
            let batch: Vec<Job> = std::iter::once(first).chain(jobs.try_iter().take(BATCH_MAX - 1)).collect();
            if let Some(closed) = self.serve(batch) {
                drop(self);
                let _ = closed.send(Ok(()));
                return;
            }
        }
    }

    /// Writes a batch of jobs. If one of them closes the file, drops the jobs after it and returns its
    /// completion sender.
    fn serve(&mut self, batch: Vec<Job>) -> Option<oneshot::Sender<Outcome>> {
        let (mut steps, mut waiting, mut closing) = (Vec::new(), Vec::new(), None);
        let snapshot = self.kept.borrow().clone().ok().flatten();
        for job in batch {
            match (job.work, job.done) {
                (Work::Close, Done::Told(told)) => {
                    closing = Some(told);
                    break;
                }
                (Work::Close, _) => break,
                (Work::GiveUp(error), _) => self.fail(error),
                (Work::Step(step @ Step::Committed(_)), _) => self.committed = Some(step),
                (Work::Step(Step::Snapshot(_, index)), done) if index < snapshot => waiting.push(done),
                (Work::Step(step), done) => {
                    steps.push(step);
                    waiting.push(done);
                }
            }
        }
        let outcome = if steps.is_empty() && closing.is_none() { self.standing() } else { self.write(steps) };
        for done in waiting {
            match done {
                Done::Flushed(flushed) => flushed.log_io_completed(outcome.clone().map_err(io::Error::other)),
                // The caller may have stopped waiting.
                Done::Told(told) => drop(told.send(outcome.clone())),
                Done::Nobody => {}
            }
        }
        closing
    }

    fn standing(&self) -> Outcome {
        self.kept.borrow().clone().map(drop)
    }

    fn write(&mut self, steps: Vec<Step>) -> Outcome {
        self.standing()?;
        if steps.is_empty() && self.committed.is_none() {
            return Ok(());
        }
        let started = Instant::now();
        self.busy.lock().since = Some(started);
        let written = self.persist(&steps);
        let took = started.elapsed();
        let mut busy = self.busy.lock();
        busy.since = None;
        busy.pace.wrote(took, Instant::now());
        drop(busy);
        metrics::histogram!(RAFT_APPEND_DURATION).record(took);
        self.committed = None;
        if let Err(error) = written {
            let error = Arc::new(error);
            self.fail(error.clone());
            return Err(error);
        }
        let newest = steps.iter().filter_map(|step| match step {
            Step::Snapshot(_, index) => *index,
            _ => None,
        });
        if let Some(newest) = newest.max() {
            self.kept.send_modify(|kept| {
                if let Ok(to) = kept {
                    *to = (*to).max(Some(newest));
                }
            });
        }
        Ok(())
    }

    fn fail(&self, error: Arc<DiskError>) {
        let told = with_cause(&error);
        tracing::error!(error = told, "stopping Raft because the Raft log could not be written");
        self.trouble.send_replace(Some(told.into()));
        drop(self.kept.send_replace(Err(error)));
    }

    /// Commits the operations, retrying for as long as the disk is full.
    fn persist(&mut self, steps: &[Step]) -> Result<(), DiskError> {
        loop {
            match self.disk.write(steps.iter().chain(&self.committed)) {
                Err(error @ DiskError::Full(_)) => {
                    if self.trouble.borrow().is_none() {
                        let told = with_cause(&error);
                        tracing::error!(error = told, "pausing Raft until disk space is available");
                        self.trouble.send_replace(Some(told.into()));
                    }
                    match self.closed.recv_timeout(SPACE_RETRY) {
                        Err(RecvTimeoutError::Timeout) => {}
                        Ok(()) | Err(RecvTimeoutError::Disconnected) => return Err(error),
                    }
                }
                Ok(()) => {
                    if self.trouble.send_replace(None).is_some() {
                        tracing::info!("disk space is available again, resuming Raft");
                    }
                    return Ok(());
                }
                failed => return failed,
            }
        }
    }
}

fn with_cause(error: &DiskError) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
