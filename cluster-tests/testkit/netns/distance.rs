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
pub(super) const QUEUE: u16 = 7;
const PACKETS_MAX: u32 = 100_000;
/// Bytes of each packet to copy to user space. A verdict does not need the payload.
const COPIED: u16 = 64;
/// Bounds the extra delay of a packet.
const LATE: Duration = Duration::from_micros(100);

/// Delays every queued packet by a fixed time, until dropped.
#[derive(Debug)]
pub(super) struct Distance {
    ended: Arc<AtomicBool>,
    worker: Option<JoinHandle<()>>,
}

impl Distance {
    /// Starts the worker thread, which calls `enter` to join the queue's namespace.
    pub(super) fn start(delay: Duration, enter: impl FnOnce() + Send + 'static) -> Self {
        let ended = Arc::new(AtomicBool::new(false));
        let (ready, listens) = mpsc::channel();
        let worker = thread::spawn({
            let ended = ended.clone();
            move || {
                enter();
                let mut queue = open().expect("open NFQUEUE as root");
                ready.send(()).expect("receiver is waiting");
                hold(&mut queue, delay, &ended);
            }
        });
        listens.recv().expect("the worker starts");
        Self { ended, worker: Some(worker) }
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        self.ended.store(true, Relaxed);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

fn open() -> std::io::Result<Queue> {
    let mut queue = Queue::open()?;
    queue.bind(QUEUE)?;
    queue.set_copy_range(QUEUE, COPIED)?;
    queue.set_queue_max_len(QUEUE, PACKETS_MAX)?;
    queue.set_recv_gso(QUEUE, true)?;
    queue.set_nonblocking(true);
    Ok(queue)
}

#[expect(clippy::disallowed_methods, reason = "delays packets by a fixed time")]
fn hold(queue: &mut Queue, delay: Duration, ended: &AtomicBool) {
    let mut held: VecDeque<(Instant, Message)> = VecDeque::new();
    while !ended.load(Relaxed) {
        while let Ok(packet) = queue.recv() {
            held.push_back((Instant::now() + delay, packet));
        }
        while let Some((_, mut packet)) = held.pop_front_if(|(due, _)| *due <= Instant::now()) {
            packet.set_verdict(Verdict::Accept);
            let _ = queue.verdict(packet);
        }
        thread::sleep(LATE);
    }
}
