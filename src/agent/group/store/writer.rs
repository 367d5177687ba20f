//! The thread that performs all disk writes. It commits queued jobs in batches, one transaction
//! each, and then acknowledges them.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use warren_core::message_formatting::error_chain;

use super::database::{DiskError, RaftDatabase, WriteOp};
use crate::{
    metrics::RAFT_APPEND_DURATION, raft::types::Types, store::disk_latency::DiskLatency,
    timeouts::LogWriterTimeouts,
};

/// Maximum number of queued jobs. A full queue applies backpressure to Raft.
const MAX_QUEUED_JOBS: usize = 1_024;
/// Maximum number of jobs per transaction.
const MAX_BATCH_JOBS: usize = 256;

/// A write that takes longer counts as failed until it completes, so that the group continues
/// without this member.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The failure that is reported after [`STALL_TIMEOUT`].
pub(crate) const STALLED_MESSAGE: &str = "the disk is not completing writes to the Raft log";

/// A handle to the writer thread. The file is closed by [`LogWriter::close`], or when the last
/// handle is dropped.
#[derive(Debug, Clone)]
pub(crate) struct LogWriter {
    queue: JobQueue,
    queue_permits: Arc<Semaphore>,
    /// Tells the writer thread to stop waiting for free disk space, so that the file can be closed.
    closing: Sender<()>,
    progress: watch::Receiver<WriterProgress>,
    failure: watch::Receiver<Option<Arc<str>>>,
    timing: Arc<Mutex<WriteTiming>>,
}

#[derive(Debug, Default)]
struct WriteTiming {
    /// When the current write started.
    since: Option<Instant>,
    latency: DiskLatency,
}

/// The last index of the snapshot on disk, or the error that stopped the writer.
type WriterProgress = Result<Option<u64>, Arc<DiskError>>;

#[derive(Debug, Clone)]
enum JobQueue {
    Thread(Sender<WriteJob>),
    /// Runs jobs on the caller's thread. Holds `None` once the file is closed.
    #[cfg(test)]
    Inline(Arc<Mutex<Option<WriterThread>>>),
}

struct WriteJob {
    work: JobKind,
    _permit: Option<OwnedSemaphorePermit>,
}

enum JobKind {
    Write(WriteOp, Completion),
    Fail(Arc<DiskError>),
    /// Closes the file, and then replies.
    Close(oneshot::Sender<WriteResult>),
}

type WriteResult = Result<(), Arc<DiskError>>;

enum Completion {
    Flushed(IOFlushed<Types>),
    Reply(oneshot::Sender<WriteResult>),
    Detached,
}

impl LogWriter {
    pub(super) fn spawn(disk: RaftDatabase, snapshot: Option<u64>) -> io::Result<Self> {
        Self::start_with(disk, snapshot, |worker| {
            let (queue, jobs) = mpsc::channel();
            thread::Builder::new()
                .name("group-log".to_owned())
                .spawn(move || worker.run(&jobs))?;
            Ok(JobQueue::Thread(queue))
        })
    }

    #[cfg(test)]
    pub(super) fn without_thread(disk: RaftDatabase, snapshot: Option<u64>) -> io::Result<Self> {
        Self::start_with(disk, snapshot, |worker| {
            Ok(JobQueue::Inline(Arc::new(Mutex::new(Some(worker)))))
        })
    }

    fn start_with(
        disk: RaftDatabase,
        snapshot: Option<u64>,
        start: impl FnOnce(WriterThread) -> io::Result<JobQueue>,
    ) -> io::Result<Self> {
        let (closing, closed) = mpsc::channel();
        let (failure_tx, failure) = watch::channel(None);
        let (progress_tx, progress) = watch::channel(Ok(snapshot));
        let timing = Arc::default();
        let worker = WriterThread {
            disk,
            progress: progress_tx,
            committed: None,
            closed,
            failure: failure_tx,
            timing: Arc::clone(&timing),
            timeouts: LogWriterTimeouts::DEFAULT,
        };

        let queue = start(worker)?;
        let queue_permits = Arc::new(Semaphore::new(MAX_QUEUED_JOBS));
        Ok(Self {
            queue,
            queue_permits,
            closing,
            progress,
            failure,
            timing,
        })
    }

    /// Returns why writes are paused or have stopped, if they are.
    pub(crate) fn write_failure(&self) -> Option<Arc<str>> {
        let failure = self.failure.borrow().clone();
        failure.or_else(|| {
            (self.current_write_duration() > STALL_TIMEOUT).then(|| STALLED_MESSAGE.into())
        })
    }

    /// Returns the error that has stopped the writer for good, if there is one.
    pub(crate) fn fatal_error(&self) -> Option<Arc<DiskError>> {
        let error = self.progress.borrow().clone().err();
        // The sender is dropped when the file is closed or the thread panics.
        error.or_else(|| {
            self.progress
                .has_changed()
                .is_err()
                .then(|| Arc::new(DiskError::Closed))
        })
    }

    /// Makes the next write that finds the disk full fail instead of waiting.
    pub(crate) fn stop_waiting_for_space(&self) {
        // An error means that the thread has ended.
        let _ = self.closing.send(());
    }

    /// Returns how long the current write has been running, or zero if there is none.
    pub(crate) fn current_write_duration(&self) -> Duration {
        let since = self.timing.lock().since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the disk's recent write latency.
    pub(crate) fn write_latency(&self) -> Duration {
        self.timing.lock().latency.estimate(Instant::now())
    }

    /// Queues an append, and calls `flushed` once it is durable.
    pub(super) async fn append(&self, op: WriteOp, flushed: IOFlushed<Types>) -> WriteResult {
        self.enqueue(JobKind::Write(op, Completion::Flushed(flushed)))
            .await
    }

    /// Queues an operation and waits until it is durable.
    pub(super) async fn write_and_sync(&self, op: WriteOp) -> WriteResult {
        let (reply, outcome) = oneshot::channel();
        self.enqueue(JobKind::Write(op, Completion::Reply(reply)))
            .await?;
        outcome
            .await
            .unwrap_or_else(|_| Err(Arc::new(DiskError::Closed)))
    }

    /// Queues an operation without waiting for it to be written.
    pub(super) async fn write_in_background(&self, op: WriteOp) -> WriteResult {
        self.enqueue(JobKind::Write(op, Completion::Detached)).await
    }

    /// Waits until a snapshot that covers `index` is on disk.
    pub(super) async fn wait_for_snapshot(&self, index: u64) -> WriteResult {
        let mut progress = self.progress.clone();
        let reached = progress
            .wait_for(|progress| match progress {
                Ok(snapshot) => snapshot.is_some_and(|last| last >= index),
                Err(_) => true,
            })
            .await;

        match reached.as_deref() {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.clone()),
            Err(_) => Err(Arc::new(DiskError::Closed)),
        }
    }

    /// Makes all later writes fail with `error`, which did not come from the disk.
    pub(super) async fn fail_later_writes(&self, error: Arc<DiskError>) -> WriteResult {
        self.enqueue(JobKind::Fail(error)).await
    }

    /// Writes the queued jobs and closes the file, so that it can be opened again.
    pub(crate) async fn close(&self) {
        let (reply, outcome) = oneshot::channel();
        self.stop_waiting_for_space();
        if self.enqueue(JobKind::Close(reply)).await.is_ok() {
            // An error means that the thread has ended and the file is closed.
            let _ = outcome.await;
        }
    }

    async fn enqueue(&self, work: JobKind) -> WriteResult {
        let permit = self.queue_permits.clone().acquire_owned().await.ok();
        let job = WriteJob {
            work,
            _permit: permit,
        };

        match &self.queue {
            JobQueue::Thread(queue) => queue.send(job).map_err(|_| Arc::new(DiskError::Closed)),
            #[cfg(test)]
            JobQueue::Inline(worker) => {
                let mut slot = worker.lock();
                let Some(worker) = slot.as_mut() else {
                    return Err(Arc::new(DiskError::Closed));
                };
                if let Some(closed) = worker.process_batch(vec![job]) {
                    *slot = None;
                    let _ = closed.send(Ok(()));
                }
                Ok(())
            }
        }
    }
}

/// The state that the writer thread owns.
#[derive(Debug)]
struct WriterThread {
    disk: RaftDatabase,
    progress: watch::Sender<WriterProgress>,
    /// A commit index that is not on disk yet.
    committed: Option<WriteOp>,
    closed: Receiver<()>,
    failure: watch::Sender<Option<Arc<str>>>,
    timing: Arc<Mutex<WriteTiming>>,
    timeouts: LogWriterTimeouts,
}

impl WriterThread {
    fn run(mut self, jobs: &Receiver<WriteJob>) {
        loop {
            let first = if self.committed.is_some() {
                jobs.recv_timeout(self.timeouts.commit_index_flush_delay)
            } else {
                jobs.recv().map_err(|_| RecvTimeoutError::Disconnected)
            };
            let first = match first {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => {
                    self.flush_commit_index();
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => {
                    self.flush_commit_index();
                    return;
                }
            };

            let batch: Vec<WriteJob> = std::iter::once(first)
                .chain(jobs.try_iter().take(MAX_BATCH_JOBS - 1))
                .collect();
            if let Some(closed) = self.process_batch(batch) {
                drop(self);
                let _ = closed.send(Ok(()));
                return;
            }
        }
    }

    /// Writes a batch of jobs. If the batch contains a request to close the file, drops the jobs
    /// after that request and returns the channel on which to answer it.
    fn process_batch(&mut self, batch: Vec<WriteJob>) -> Option<oneshot::Sender<WriteResult>> {
        let mut ops = Vec::new();
        let mut waiting = Vec::new();
        let mut closing = None;
        let snapshot = self.snapshot_index();

        for job in batch {
            match job.work {
                JobKind::Close(reply) => {
                    closing = Some(reply);
                    break;
                }
                JobKind::Fail(error) => self.record_fatal_error(error),
                JobKind::Write(op @ WriteOp::Committed(_), _) => self.committed = Some(op),
                // A newer snapshot is already on disk.
                JobKind::Write(WriteOp::Snapshot(_, index), done) if index < snapshot => {
                    waiting.push(done)
                }
                JobKind::Write(op, done) => {
                    ops.push(op);
                    waiting.push(done);
                }
            }
        }

        let outcome = if ops.is_empty() && closing.is_none() {
            self.check_not_failed()
        } else {
            self.write(ops)
        };

        for done in waiting {
            match done {
                Completion::Flushed(flushed) => {
                    flushed.io_completed(outcome.clone().map_err(io::Error::other))
                }
                // The caller may have stopped waiting.
                Completion::Reply(reply) => drop(reply.send(outcome.clone())),
                Completion::Detached => {}
            }
        }
        closing
    }

    /// Returns the last index of the snapshot on disk, unless there is none or the writer has failed.
    fn snapshot_index(&self) -> Option<u64> {
        self.progress.borrow().as_ref().ok().copied().flatten()
    }

    fn flush_commit_index(&mut self) {
        // `write` records a failure, and no caller is waiting for this one.
        let _ = self.write(Vec::new());
    }

    fn check_not_failed(&self) -> WriteResult {
        self.progress.borrow().clone().map(drop)
    }

    fn write(&mut self, ops: Vec<WriteOp>) -> WriteResult {
        self.check_not_failed()?;
        if ops.is_empty() && self.committed.is_none() {
            return Ok(());
        }

        let started = Instant::now();
        self.timing.lock().since = Some(started);
        let written = self.write_retrying_when_full(&ops);
        let elapsed = started.elapsed();
        let mut timing = self.timing.lock();
        timing.since = None;
        timing.latency.record_write(elapsed, Instant::now());
        drop(timing);
        metrics::histogram!(RAFT_APPEND_DURATION).record(elapsed);

        self.committed = None;
        if let Err(error) = written {
            let error = Arc::new(error);
            self.record_fatal_error(error.clone());
            return Err(error);
        }

        let newest = ops.iter().filter_map(|op| match op {
            WriteOp::Snapshot(_, index) => *index,
            _ => None,
        });
        if let Some(newest) = newest.max() {
            self.progress.send_modify(|progress| {
                if let Ok(to) = progress {
                    *to = (*to).max(Some(newest));
                }
            });
        }
        Ok(())
    }

    fn record_fatal_error(&self, error: Arc<DiskError>) {
        let message = error_chain(&*error);
        tracing::error!(
            error = message,
            "stopping Raft because the Raft log could not be written"
        );
        self.failure.send_replace(Some(message.into()));
        drop(self.progress.send_replace(Err(error)));
    }

    /// Commits the operations, retrying for as long as the disk is full.
    fn write_retrying_when_full(&mut self, ops: &[WriteOp]) -> Result<(), DiskError> {
        loop {
            match self.disk.write(ops.iter().chain(&self.committed)) {
                Err(error @ DiskError::Full(_)) => {
                    if self.failure.borrow().is_none() {
                        let message = error_chain(&error);
                        tracing::error!(
                            error = message,
                            "pausing Raft until disk space is available"
                        );
                        self.failure.send_replace(Some(message.into()));
                    }

                    match self
                        .closed
                        .recv_timeout(self.timeouts.disk_full_retry_interval)
                    {
                        Err(RecvTimeoutError::Timeout) => {}
                        Ok(()) | Err(RecvTimeoutError::Disconnected) => return Err(error),
                    }
                }
                Ok(()) => {
                    if self.failure.send_replace(None).is_some() {
                        tracing::info!("disk space is available again, resuming Raft");
                    }
                    return Ok(());
                }
                failed => return failed,
            }
        }
    }
}
