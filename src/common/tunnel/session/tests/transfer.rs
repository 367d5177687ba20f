//! Property tests of one direction of a session, from sender to receiver, across tunnel changes.

use std::collections::VecDeque;

use proptest::{collection::vec, prelude::*};

use super::{
    properties::{length, pattern},
    *,
};

const QUEUE_LIMIT: usize = 50_000;
const MAX_WINDOW: u32 = 100_000;
const RECEIVER_BUDGET: usize = 200_000;

#[derive(Debug, Clone)]
enum TransferStep {
    Push(usize),
    Transmit(usize),
    Deliver,
    Take(usize),
    Credit {
        after_ms: u64,
        rtt_ms: u64,
    },
    DeliverCredit,
    /// Other sessions exhaust (`true`) or free (`false`) the receiver's budget.
    MemoryPressure(bool),
    /// The tunnel fails, everything in flight is lost, and the session resumes on another.
    Resume,
}

fn step() -> impl Strategy<Value = TransferStep> {
    prop_oneof![
        8 => length().prop_map(TransferStep::Push),
        8 => length().prop_map(TransferStep::Transmit),
        8 => Just(TransferStep::Deliver),
        8 => length().prop_map(TransferStep::Take),
        6 => (0u64..50, 1u64..100).prop_map(|(after_ms, rtt_ms)| TransferStep::Credit { after_ms, rtt_ms }),
        6 => Just(TransferStep::DeliverCredit),
        2 => any::<bool>().prop_map(TransferStep::MemoryPressure),
        1 => Just(TransferStep::Resume),
    ]
}

proptest! {
    /// Neither side reports a violation, all bytes and the fin arrive in order, and no memory
    /// remains held. The transfer completes even if only urgent credits are sent.
    #[test]
    fn transfer_completes_in_order_despite_resumes(
        window in 100u32..40_000,
        before in vec(step(), 1..200),
        after in vec(step(), 0..40),
    ) {
        let mut direction = TransferModel::new(window);
        for step in &before {
            direction.step(step)?;
        }
        direction.sender.send.finish();
        for step in &after {
            direction.step(step)?;
        }
        direction.run_to_completion()?;
        let TransferModel { sender, receiver, sender_budget, receiver_budget, written, .. } = direction;
        prop_assert_eq!((sender.send.sent(), receiver.recv.consumed()), (written, written));
        prop_assert!(receiver.recv.is_read_to_end());
        prop_assert_eq!((sender.unacknowledged(), sender_budget.held_bytes(), receiver_budget.held_bytes()), (0, 0, 0));
        drop(receiver);
        prop_assert_eq!(receiver_budget.window_growth(), 0);
    }

    /// A resume point that the receiver cannot have reached is rejected and changes nothing.
    #[test]
    fn invalid_resume_point_is_rejected(before in vec(step(), 1..60), by in 1u64..1000, which in 0..4) {
        let mut direction = TransferModel::new(20_000);
        let mut max_sent = 0;
        for step in &before {
            direction.step(step)?;
            max_sent = direction.sender.send.sent().max(max_sent);
        }
        let sender = &mut direction.sender;
        let sent = sender.send.sent();
        let acked = direction.written - sender.unacknowledged();
        let point = |received, consumed, finished| ResumePoint { received, consumed, window: 0, finished };
        let wrong = match which {
            // Data from before a rewind may still arrive on a bulk connection, so only more is
            // invalid.
            0 => point(max_sent + by, acked, false),
            1 => point(acked, acked + by, false),
            2 if acked > 0 => point(sent, acked - by.min(acked), false),
            // No fin was ever sent.
            _ => point(sent, sent, true),
        };
        prop_assert!(sender.resume(&wrong).is_err(), "{wrong:?} at {acked}, {sent}");
        prop_assert_eq!((sender.send.sent(), direction.written - sender.unacknowledged()), (sent, acked));
        direction.sender.send.finish();
        direction.run_to_completion()?;
    }
}

/// A sender, a receiver and the frames in flight between them.
struct TransferModel {
    sender: SessionBuffers,
    receiver: SessionBuffers,
    sender_budget: Budget,
    receiver_budget: Budget,
    under_pressure: bool,
    now: Instant,
    written: u64,
    read: u64,
    frames: VecDeque<InFlightFrame>,
    credits: VecDeque<(u64, u32)>,
}

enum InFlightFrame {
    Data(u64, Bytes),
    Fin(u64),
}

impl TransferModel {
    fn new(window: u32) -> Self {
        let sender_budget = Budget::new(1 << 20);
        let receiver_budget = Budget::new(RECEIVER_BUDGET);
        Self {
            sender: SessionBuffers::new(window, window, sender_budget.clone()),
            receiver: SessionBuffers::new(window, window, receiver_budget.clone()),
            sender_budget,
            receiver_budget,
            under_pressure: false,
            now: Instant::now(),
            written: 0,
            read: 0,
            frames: VecDeque::new(),
            credits: VecDeque::new(),
        }
    }

    fn step(&mut self, step: &TransferStep) -> Result<(), TestCaseError> {
        match *step {
            TransferStep::Push(_) if self.sender.send.is_finished() => {}
            TransferStep::Push(len) => {
                let count = self
                    .sender
                    .push(&mut pattern(self.written, len), QUEUE_LIMIT);
                self.written += count as u64;
            }
            TransferStep::Transmit(max) => {
                let (offset, bytes) = take_sendable(&mut self.sender, max);
                if !bytes.is_empty() {
                    self.frames
                        .push_back(InFlightFrame::Data(offset, bytes.into()));
                }
                if self.sender.send.fin_sendable() {
                    self.frames
                        .push_back(InFlightFrame::Fin(self.sender.send.next_fin()));
                }
            }
            TransferStep::Deliver => match self.frames.pop_front() {
                Some(InFlightFrame::Data(at, bytes)) => {
                    prop_assert_eq!(self.receiver.handle_data(at, bytes), Ok(()))
                }
                Some(InFlightFrame::Fin(at)) => {
                    prop_assert_eq!(self.receiver.recv.handle_fin(at), Ok(()))
                }
                None => {}
            },
            TransferStep::Take(max) => {
                if let Some(bytes) = self.receiver.read(max, self.now) {
                    prop_assert_eq!(&bytes, &pattern(self.read, bytes.len()));
                    self.read += bytes.len() as u64;
                }
            }
            TransferStep::Credit { after_ms, rtt_ms } => {
                self.now += Duration::from_millis(after_ms);
                let rtt = Some(Duration::from_millis(rtt_ms));
                self.credits
                    .push_back(self.receiver.next_credit(self.now, rtt, MAX_WINDOW));
            }
            TransferStep::DeliverCredit => {
                if let Some((consumed, window)) = self.credits.pop_front() {
                    prop_assert_eq!(self.sender.handle_credit(consumed, window), Ok(()));
                }
            }
            TransferStep::MemoryPressure(on) if on != self.under_pressure => {
                self.under_pressure = on;
                if on {
                    self.receiver_budget.charge(RECEIVER_BUDGET)
                } else {
                    self.receiver_budget.release(RECEIVER_BUDGET)
                }
            }
            TransferStep::MemoryPressure(_) => {}
            TransferStep::Resume => self.resume()?,
        }
        Ok(())
    }

    /// Drops everything in flight, moves the receiver to a new budget, and resumes.
    fn resume(&mut self) -> Result<(), TestCaseError> {
        self.frames.clear();
        self.credits.clear();
        let held = self.receiver_budget.held_bytes();
        let grown = self.receiver_budget.window_growth();
        let fresh = Budget::new(RECEIVER_BUDGET);
        self.receiver.move_to_budget(fresh.clone());
        let taken = if self.under_pressure {
            RECEIVER_BUDGET
        } else {
            0
        };
        prop_assert_eq!(
            (
                self.receiver_budget.held_bytes(),
                self.receiver_budget.window_growth()
            ),
            (taken, 0)
        );
        fresh.charge(taken);
        prop_assert_eq!((fresh.held_bytes(), fresh.window_growth()), (held, grown));
        self.receiver_budget = fresh;
        let point = self.receiver.recv.resume_point();
        prop_assert_eq!(self.sender.resume(&point), Ok(()));
        prop_assert_eq!(self.sender.send.sent(), self.receiver.recv.received());
        prop_assert_eq!(self.sender.unacknowledged(), self.written - self.read);
        Ok(())
    }

    /// Runs the transfer to its end, sending only the credits that are due immediately.
    fn run_to_completion(&mut self) -> Result<(), TestCaseError> {
        self.step(&TransferStep::MemoryPressure(false))?;
        for _ in 0..100_000 {
            self.step(&TransferStep::Transmit(usize::MAX))?;
            self.step(&TransferStep::Deliver)?;
            self.step(&TransferStep::Take(usize::MAX))?;
            if self.receiver.recv.credit_due() == CreditDue::Now {
                self.step(&TransferStep::Credit {
                    after_ms: 1,
                    rtt_ms: 20,
                })?;
            }
            self.step(&TransferStep::DeliverCredit)?;
            let idle = self.frames.is_empty() && self.credits.is_empty();
            if idle
                && self.receiver.recv.is_read_to_end()
                && self.receiver.recv.credit_due() == CreditDue::No
            {
                return Ok(());
            }
        }
        Err(TestCaseError::fail("the direction stalls"))
    }
}
