//! Limits the bandwidth of sessions, by running a [`FairQueue`] on tokio's clock.
//!
//! Outgoing data waits before it enters the session's send queue. Incoming data waits before it is
//! read, and each read returns flow control credit, which paces the peer without its cooperation.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use warren_core::bandwidth::{FairQueue, FlowTag, QueueUsage, Ticket};

/// A rate limit that sessions share in one direction. The default has no limit.
#[derive(Debug)]
pub struct Shaper {
    /// Lets sessions skip the lock while there is no limit.
    is_limited: AtomicBool,
    state: Mutex<ShaperState>,
    /// Tells the timer task that the next grant is due earlier.
    rearm: Notify,
}

#[derive(Debug)]
struct ShaperState {
    queue: FairQueue<Option<Waker>>,
    /// When the timer task wakes up. The task exists only while requests are waiting.
    timer: Option<Instant>,
}

/// The limits on what sessions send and on what they receive. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ShaperPair {
    pub send: Arc<Shaper>,
    pub recv: Arc<Shaper>,
}

impl Default for Shaper {
    fn default() -> Self {
        let state = ShaperState {
            queue: FairQueue::new(Instant::now().into_std()),
            timer: None,
        };
        Self {
            is_limited: AtomicBool::new(false),
            state: Mutex::new(state),
            rearm: Notify::new(),
        }
    }
}

impl Shaper {
    /// Sets the rate in wire bytes per second, or removes the limit. It applies to open sessions at
    /// once.
    pub fn set_rate(self: &Arc<Self>, rate: Option<u64>) {
        let mut state = self.state.lock();
        state.queue.set_rate(rate, Instant::now().into_std());
        self.is_limited.store(rate.is_some(), Relaxed);
        self.grant_and_arm(&mut state);
    }

    /// Waits until the limit has allowed `bytes` that travel outside of a shaped session. They get
    /// the share of one session.
    pub async fn charge(self: &Arc<Self>, mut bytes: usize) {
        // A flow has two stages. The first one here has no limit.
        let flow = ShapedFlow::new([Arc::default(), self.clone()]);
        while bytes > 0 {
            let allowed = std::future::poll_fn(|cx| flow.poll_allowance(cx, bytes)).await;
            flow.consume(allowed);
            bytes = bytes.saturating_sub(allowed);
        }
    }

    /// Returns the usage since the last call. Nothing is counted while there is no limit.
    pub fn take_usage(&self) -> QueueUsage {
        self.state
            .lock()
            .queue
            .take_usage(Instant::now().into_std())
    }

    /// Grants the requests that are due, and makes sure that the timer task grants the others.
    fn grant_and_arm(self: &Arc<Self>, state: &mut ShaperState) {
        let Some(deadline) = state.grant_due() else {
            return;
        };
        match state.timer {
            Some(armed) if armed <= deadline => return,
            Some(_) => self.rearm.notify_one(),
            None => drop(tokio::spawn(self.clone().run_timer())),
        }
        state.timer = Some(deadline);
    }

    async fn run_timer(self: Arc<Self>) {
        while let Some(deadline) = self.handle_timer() {
            let _ = timeout_at(deadline, self.rearm.notified()).await;
        }
    }

    fn handle_timer(&self) -> Option<Instant> {
        let mut state = self.state.lock();
        state.timer = state.grant_due();
        state.timer
    }
}

impl ShaperState {
    /// Wakes the sessions whose turn has come. Returns when the next one is due.
    fn grant_due(&mut self) -> Option<Instant> {
        let now = Instant::now().into_std();
        std::iter::from_fn(|| self.queue.dequeue(now))
            .flatten()
            .for_each(Waker::wake);
        self.queue.next_deadline().map(Instant::from_std)
    }
}

/// One direction of one session, whose data passes two shapers in turn.
#[derive(Debug)]
pub(crate) struct ShapedFlow {
    stages: [Arc<Shaper>; 2],
    state: Mutex<FlowState>,
}

#[derive(Debug, Default)]
struct FlowState {
    tags: [FlowTag; 2],
    pending: Option<PendingRequest>,
    /// Bytes that all stages have granted and the session has not used.
    allowance: usize,
    /// Bytes that the peer was allowed to send without a grant. They are paid from the next ones.
    debt: u64,
}

/// A flow's request that is waiting at one of the stages.
#[derive(Debug, Clone, Copy)]
struct PendingRequest {
    stage: usize,
    ticket: Ticket,
    /// In bytes.
    len: u64,
}

impl ShapedFlow {
    pub(crate) fn new(stages: [Arc<Shaper>; 2]) -> Self {
        Self {
            stages,
            state: Mutex::default(),
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.stages
            .iter()
            .any(|stage| stage.is_limited.load(Relaxed))
    }

    /// Waits for the flow's turn to transfer some of `wanted` bytes, which must not be 0. Returns
    /// how many it may transfer: at least 1, and possibly more than `wanted`. Report them with
    /// [`Self::consume`].
    pub(crate) fn poll_allowance(&self, cx: &Context<'_>, wanted: usize) -> Poll<usize> {
        let flow = &mut *self.state.lock();
        if flow.allowance > 0 {
            return Poll::Ready(flow.allowance);
        }

        let mut pending = flow.pending.take();
        let first_stage = pending.map_or(0, |request| request.stage);
        let mut len = pending.map_or_else(|| wanted as u64 + flow.debt, |request| request.len);

        for (stage, shaper) in self.stages.iter().enumerate().skip(first_stage) {
            if pending.is_none() && !shaper.is_limited.load(Relaxed) {
                continue;
            }

            let mut state = shaper.state.lock();
            let request = match pending.take() {
                Some(request) => request,
                None => self.enqueue_at(stage, &mut state, &mut flow.tags[stage], len),
            };

            if let Some(waker) = state.queue.waiting_mut(request.ticket) {
                *waker = Some(cx.waker().clone());
                flow.pending = Some(request);
                return Poll::Pending;
            }
            len = request.len.min(state.queue.quantum());
        }

        // At most half of a grant repays debt, so that the flow keeps moving.
        let repaid = flow.debt.min(len / 2);
        flow.debt -= repaid;
        flow.allowance = (len - repaid) as usize;
        Poll::Ready(flow.allowance)
    }

    /// Requests up to `len` bytes from the shaper of `stage`, whose locked state is `state`.
    fn enqueue_at(
        &self,
        stage: usize,
        state: &mut ShaperState,
        tag: &mut FlowTag,
        len: u64,
    ) -> PendingRequest {
        // An earlier stage must not be charged for more than a later one grants.
        let len = self.stages[stage + 1..]
            .iter()
            .map(|next| next.state.lock().queue.quantum())
            .fold(len.min(state.queue.quantum()), u64::min);

        let ticket = state
            .queue
            .enqueue(tag, len, None, Instant::now().into_std());
        self.stages[stage].grant_and_arm(state);
        PendingRequest { stage, ticket, len }
    }

    pub(crate) fn consume(&self, bytes: usize) {
        let mut flow = self.state.lock();
        flow.allowance = flow.allowance.saturating_sub(bytes);
    }

    /// Charges the flow for `bytes` that it did not wait for.
    pub(crate) fn add_debt(&self, bytes: u64) {
        self.state.lock().debt += bytes;
    }
}

impl Drop for ShapedFlow {
    fn drop(&mut self) {
        if let Some(PendingRequest { stage, ticket, .. }) = self.state.get_mut().pending {
            self.stages[stage].state.lock().queue.cancel(ticket);
        }
    }
}
