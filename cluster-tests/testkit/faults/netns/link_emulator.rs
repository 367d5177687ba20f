//! Forwards IP packets between two TUN devices with a rate, a drop-tail queue, a delay and random
//! loss.
//!
//! TCP runs end to end across the link, so congestion control and retransmission are the kernel's
//! own. netem would do the same, but it is not available on every machine.

use std::{
    collections::VecDeque,
    fmt,
    hash::{BuildHasher, RandomState},
    num::ParseFloatError,
    os::fd::OwnedFd,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::{read, write},
    process::setpriority_process,
    thread::gettid,
};

use crate::{load::SeededRng, wait};

const MTU: usize = 1500;
/// Bounds how long it takes to stop.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Packets are handled in batches, because waking up for each one would take most of a core.
const BATCH_INTERVAL: Duration = Duration::from_micros(250);

/// The properties of each direction of a link. Written as `MBIT/RTT_MS/LOSS_PERCENT`, such as
/// `100/50/0.5`. The queue holds one RTT, unless `/QUEUE_MS` follows.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LinkProfile {
    /// In Mbit/s, including IP headers.
    pub megabits: f64,
    pub rtt: Duration,
    pub loss_percent: f64,
    /// A packet that would wait longer than this is dropped.
    pub queue: Duration,
}

impl FromStr for LinkProfile {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = "expected MBIT/RTT_MS/LOSS_PERCENT[/QUEUE_MS], such as 100/50/0.5";
        let numbers: Result<Vec<f64>, ParseFloatError> = text.split('/').map(str::parse).collect();
        let numbers = numbers.map_err(|_| invalid)?;
        let (megabits, rtt, loss_percent, queue) = match numbers[..] {
            [megabits, rtt, loss] if megabits > 0.0 => (megabits, rtt, loss, rtt),
            [megabits, rtt, loss, queue] if megabits > 0.0 => (megabits, rtt, loss, queue),
            _ => return Err(invalid),
        };
        let duration = |millis: f64| Duration::try_from_secs_f64(millis / 1e3).map_err(|_| invalid);
        Ok(Self {
            megabits,
            rtt: duration(rtt)?,
            loss_percent,
            queue: duration(queue)?,
        })
    }
}

impl fmt::Display for LinkProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            megabits,
            rtt,
            loss_percent,
            queue,
        } = self;
        write!(
            f,
            "{megabits} Mbit/s, {rtt:.0?} RTT, {loss_percent}% loss, {queue:.0?} queue"
        )
    }
}

/// Forwards packets until dropped.
#[derive(Debug)]
pub(super) struct LinkEmulator {
    controls: Arc<LinkControls>,
    worker: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct LinkControls {
    stopped: AtomicBool,
    path_mtu: AtomicUsize,
    delivered_bytes: AtomicU64,
}

impl LinkEmulator {
    /// `devices` must be nonblocking.
    pub(super) fn start(devices: [OwnedFd; 2], profile: LinkProfile) -> Self {
        let controls = Arc::new(LinkControls {
            stopped: false.into(),
            path_mtu: MTU.into(),
            delivered_bytes: 0.into(),
        });
        let worker = thread::spawn({
            let controls = controls.clone();
            move || forward_packets(&devices, profile, &controls)
        });
        Self {
            controls,
            worker: Some(worker),
        }
    }

    pub(super) fn set_path_mtu(&self, bytes: usize) {
        self.controls.path_mtu.store(bytes, Relaxed);
    }

    pub(super) fn delivered_bytes(&self) -> u64 {
        self.controls.delivered_bytes.load(Relaxed)
    }
}

impl Drop for LinkEmulator {
    fn drop(&mut self) {
        self.controls.stopped.store(true, Relaxed);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

fn forward_packets(devices: &[OwnedFd; 2], profile: LinkProfile, controls: &LinkControls) {
    // On a busy machine, a late wakeup would look like jitter on the link.
    let _ = setpriority_process(Some(gettid()), -20);
    let mut queues = [0, 1]
        .map(|side| PacketQueue::new(profile, RandomState::new().hash_one(side), Instant::now()));
    let mut buffer = [0; MTU];
    while !controls.stopped.load(Relaxed) {
        let now = Instant::now();
        let path_mtu = controls.path_mtu.load(Relaxed);
        for (side, queue) in queues.iter_mut().enumerate() {
            while let Ok(length) = read(&devices[side], &mut buffer[..]) {
                if length <= path_mtu {
                    queue.push(&buffer[..length], now);
                }
            }
            while let Some((_, packet)) = queue.in_flight.pop_front_if(|(due, _)| *due <= now) {
                controls
                    .delivered_bytes
                    .fetch_add(packet.len() as u64, Relaxed);
                // This fails only while the device is down.
                let _ = write(&devices[1 - side], &packet);
            }
        }
        wait::sleep_until(now + BATCH_INTERVAL);
        let due = queues
            .iter()
            .filter_map(|queue| Some(queue.in_flight.front()?.0))
            .min();
        let timeout = due.map_or(IDLE_TIMEOUT, |due| {
            due.saturating_duration_since(Instant::now())
        });
        let mut readable = devices
            .each_ref()
            .map(|device| PollFd::new(device, PollFlags::IN));
        let _ = poll(&mut readable, Timespec::try_from(timeout).ok().as_ref());
    }
}

/// One direction of the link.
struct PacketQueue {
    profile: LinkProfile,
    rng: SeededRng,
    /// When the last queued packet will have been transmitted.
    idle_at: Instant,
    /// Packets with their arrival times.
    in_flight: VecDeque<(Instant, Vec<u8>)>,
}

impl PacketQueue {
    fn new(profile: LinkProfile, seed: u64, now: Instant) -> Self {
        Self {
            profile,
            rng: SeededRng::new(seed),
            idle_at: now,
            in_flight: VecDeque::new(),
        }
    }

    fn push(&mut self, packet: &[u8], now: Instant) {
        let LinkProfile {
            megabits,
            rtt,
            loss_percent,
            queue,
        } = self.profile;
        let start = self.idle_at.max(now);
        if start - now > queue || (self.rng.below(1_000_000) as f64) < loss_percent * 1e4 {
            return;
        }
        self.idle_at = start + Duration::from_secs_f64(packet.len() as f64 * 8e-6 / megabits);
        self.in_flight
            .push_back((self.idle_at + rtt / 2, packet.to_vec()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn burst(profile: &str, packets: usize) -> Vec<Duration> {
        let now = Instant::now();
        let mut queue = PacketQueue::new(profile.parse().unwrap(), 1, now);
        (0..packets).for_each(|_| queue.push(&[0; MTU], now));
        queue.in_flight.iter().map(|(due, _)| *due - now).collect()
    }

    #[test]
    fn burst_is_serialized_delayed_and_cut_at_the_queue_limit() {
        assert_eq!(
            burst("12/50/0/2.5", 10),
            [26, 27, 28].map(Duration::from_millis)
        );
    }

    #[test]
    fn loss_rate_matches_the_profile() {
        let lost = 10_000 - burst("10000/50/5", 10_000).len();
        assert!((400..600).contains(&lost), "{lost}");
    }
}
