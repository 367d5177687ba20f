//! Delays packets in user space with NFQUEUE, because netem is not available on every machine.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc,
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nfq::{Message, Queue, Verdict};

/// The NFQUEUE number. Each namespace has its own queues.
pub(super) const QUEUE_NUM: u16 = 7;
const MAX_QUEUED_PACKETS: u32 = 100_000;
/// Bytes of each packet to copy to user space. A verdict does not need the payload.
const COPY_RANGE: u16 = 64;
/// Bounds the extra delay of a packet.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Delays every queued packet by a fixed time, until dropped.
#[derive(Debug)]
pub(super) struct PacketDelay {
    stopped: Arc<AtomicBool>,
    worker: Option<JoinHandle<()>>,
}

impl PacketDelay {
    /// Starts the worker thread, which calls `enter` to join the queue's namespace.
    pub(super) fn start(delay: Duration, enter: impl FnOnce() + Send + 'static) -> Self {
        let stopped = Arc::new(AtomicBool::new(false));
        let (ready, ready_rx) = mpsc::channel();
        let worker = thread::spawn({
            let stopped = stopped.clone();
            move || {
                enter();
                let mut queue = open_queue().expect("open NFQUEUE as root");
                ready.send(()).expect("receiver is waiting");
                delay_packets(&mut queue, delay, &stopped);
            }
        });
        ready_rx.recv().expect("the worker starts");
        Self {
            stopped,
            worker: Some(worker),
        }
    }
}

impl Drop for PacketDelay {
    fn drop(&mut self) {
        self.stopped.store(true, Relaxed);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

fn open_queue() -> std::io::Result<Queue> {
    let mut queue = Queue::open()?;
    queue.bind(QUEUE_NUM)?;
    queue.set_copy_range(QUEUE_NUM, COPY_RANGE)?;
    queue.set_queue_max_len(QUEUE_NUM, MAX_QUEUED_PACKETS)?;
    queue.set_recv_gso(QUEUE_NUM, true)?;
    queue.set_nonblocking(true);
    Ok(queue)
}

#[expect(clippy::disallowed_methods, reason = "delays packets by a fixed time")]
fn delay_packets(queue: &mut Queue, delay: Duration, stopped: &AtomicBool) {
    let mut held: VecDeque<(Instant, Message)> = VecDeque::new();
    while !stopped.load(Relaxed) {
        while let Ok(packet) = queue.recv() {
            held.push_back((Instant::now() + delay, packet));
        }
        while let Some((_, mut packet)) = held.pop_front_if(|(due, _)| *due <= Instant::now()) {
            packet.set_verdict(Verdict::Accept);
            let _ = queue.verdict(packet);
        }
        thread::sleep(POLL_INTERVAL);
    }
}
