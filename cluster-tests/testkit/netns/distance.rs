//! Delays packets, as the kernel's own way to do so is not there on every machine.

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

/// The kernel's number of the queue. Each namespace has its own queues.
pub(super) const QUEUE: u16 = 7;
const PACKETS_MAX: u32 = 100_000;
/// Verdicts need no more of a packet than its head.
const COPIED: u16 = 64;
/// How late a packet may be.
const LATE: Duration = Duration::from_micros(100);

/// Holds each packet of the queue back for the same time, until this value is dropped.
#[derive(Debug)]
pub(super) struct Distance {
    ended: Arc<AtomicBool>,
    worker: Option<JoinHandle<()>>,
}

impl Distance {
    /// `enter` brings the worker's thread into the namespace of the queue.
    pub(super) fn start(delay: Duration, enter: impl FnOnce() + Send + 'static) -> Self {
        let ended = Arc::new(AtomicBool::new(false));
        let (ready, listens) = mpsc::channel();
        let worker = thread::spawn({
            let ended = ended.clone();
            move || {
                enter();
                let mut queue = open().expect("root may read the kernel's queue of packets");
                ready.send(()).expect("somebody waits");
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

#[expect(clippy::disallowed_methods, reason = "packets are held for a time, and not until something happens")]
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
