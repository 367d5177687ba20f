//! The `tunnel_peer` target: a hostile peer sends arbitrary well-formed frames on up to two
//! tunnels.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use strum::VariantArray;
use warren_core::limits::retirement::RetirementStage;
use warren_tunnel::{
    frame::{
        CloseReason, Frame, FrameDecoder, FrameType, OpenRequest, OpenResult, ResetReason,
        ResumePoint, ResumeResult, SessionKind,
    },
    machine::{Config, Tunnel, TunnelEvent, TunnelKey, TunnelRole},
};

use super::{
    endpoint::Endpoint,
    script::{Script, payload_pattern},
};

const MAX_TUNNELS: usize = 2;
const MAX_STEPS: usize = 300;
const IDS: [u64; 8] = [1, 2, 3, 4, 5, 6, 7, u64::MAX];
const LENGTHS: [usize; 6] = [1, 16, 500, 4096, 5000, 40_000];
const TIMES_MS: [u64; 6] = [1, 100, 2_000, 4_000, 8_000, 40_000];

/// Checks that a protocol violation closes the offending tunnel, that the tested side's output
/// stays well formed, that its queues stay bounded, and that nothing leaks.
pub(crate) fn check(input: &[u8]) {
    let mut script = Script(input);
    let mut simulation = Simulation::new(&mut script);
    for _ in 0..MAX_STEPS {
        if script.is_empty() {
            break;
        }
        simulation.step(&mut script);
        simulation.process_events();
    }
    simulation.assert_no_leaks();
}

struct Simulation {
    now: Instant,
    role: TunnelRole,
    config: Config,
    endpoint: Endpoint,
    /// The peer's correct offset for each session, so that most generated frames are valid.
    peer_sent: BTreeMap<u64, u64>,
    peer_received: BTreeMap<u64, u64>,
    ids: BTreeSet<u64>,
}

impl Simulation {
    fn new(script: &mut Script<'_>) -> Self {
        let config = Config {
            initial_window: script.pick(&[4096, 10_000]),
            max_window: 100_000,
            max_frame: script.pick(&[65_536, 1024]),
            max_send_queue: 5000,
            budget: script.pick(&[1 << 20, 20_000]),
            max_sessions: 5,
            max_pending_opens: 4,
            max_control_queue: 64,
            max_premature_resets: 20,
            ..Config::default()
        };
        let role = script.pick(&[TunnelRole::Agent, TunnelRole::Gateway]);
        let mut simulation = Self {
            now: Instant::now(),
            role,
            endpoint: Endpoint::new(config.clone(), role),
            config,
            peer_sent: BTreeMap::new(),
            peer_received: BTreeMap::new(),
            ids: BTreeSet::new(),
        };
        simulation.connect(1);
        simulation
    }

    fn step(&mut self, script: &mut Script<'_>) {
        match script.byte() % 32 {
            0..16 => {
                let Some(key) = self.pick_tunnel(script) else {
                    return;
                };
                let frame = self.generate_frame(script);
                self.receive_frame(key, frame);
            }
            16..18 => self.open(script),
            18..20 => {
                let id = script.pick(&IDS);
                let ok = script.byte() % 4 < 3;
                if !self.endpoint.incoming_sessions.remove(&id) {
                } else if ok {
                    self.endpoint.bundle.accept(id);
                    self.endpoint.open_sessions.insert(id);
                } else {
                    self.endpoint.bundle.reject(id, OpenResult::Refused, "no");
                }
            }
            20..22 => {
                let id = script.pick(&IDS);
                let len = script.pick(&LENGTHS);
                // The `tunnel_machine` target checks the result of sending.
                let _ = self
                    .endpoint
                    .bundle
                    .send(id, &mut payload_pattern(0, 0, len));
            }
            22..24 => {
                let id = script.pick(&IDS);
                let max = script.pick(&LENGTHS);
                self.endpoint.bundle.recv(id, max, self.now);
            }
            24 => self.endpoint.bundle.finish(script.pick(&IDS)),
            25 => self
                .endpoint
                .bundle
                .reset(script.pick(&IDS), ResetReason::Internal, "no more"),
            26 => {
                let id = script.pick(&IDS);
                self.endpoint.bundle.release(id, self.now);
                self.endpoint.open_sessions.remove(&id);
            }
            27 | 28 => self.drain_output(),
            29 => {
                self.now += Duration::from_millis(script.pick(&TIMES_MS));
                self.endpoint.handle_timeouts(self.now);
            }
            30 => {
                let epoch = script.pick(&[2, 3, 1, 4]);
                if self.endpoint.tunnel_keys.len() < MAX_TUNNELS {
                    self.connect(epoch);
                }
            }
            _ => {
                let (Some(key), how) = (self.pick_tunnel(script), script.byte() % 4) else {
                    return;
                };
                self.endpoint
                    .with_tunnel(key, self.now, |tunnel| match how {
                        0 => tunnel.handle_connection_lost("the connection broke"),
                        1 => tunnel.close(CloseReason::Shutdown, "enough"),
                        2 => tunnel.close(CloseReason::Recycled, "afresh"),
                        _ => tunnel.drain(Duration::from_secs(1), "drained", Instant::now()),
                    });
            }
        }
    }

    /// Adds a tunnel with the given `epoch`, which an earlier tunnel may have used.
    fn connect(&mut self, epoch: u64) {
        let peer = match self.role {
            TunnelRole::Agent => TunnelRole::Gateway,
            TunnelRole::Gateway => TunnelRole::Agent,
        };
        let (_, hello) = Endpoint::new(self.config.clone(), peer).new_tunnel(epoch, self.now);
        let (mut tunnel, _) = self.endpoint.new_tunnel(epoch, self.now);
        tunnel.handle_frame(hello, self.now).expect("a valid hello");
        self.endpoint.add_tunnel(tunnel, self.now);
    }

    fn open(&mut self, script: &mut Script<'_>) {
        let (Some(key), id) = (self.pick_tunnel(script), script.pick(&IDS)) else {
            return;
        };
        let request = script.pick::<fn() -> OpenRequest>(&[
            || OpenRequest::resource("r"),
            OpenRequest::echo,
            OpenRequest::control,
        ])();
        // The application never reuses an ID. The state machine must reject every other mistake.
        if self.ids.insert(id)
            && self
                .endpoint
                .bundle
                .open(key, id, request, self.now)
                .is_ok()
        {
            self.endpoint.open_sessions.insert(id);
        }
    }

    fn receive_frame(&mut self, key: TunnelKey, frame: Frame) {
        if let Err(error) = self.endpoint.bundle.handle_frame(key, frame, self.now) {
            let ended = self
                .endpoint
                .bundle
                .tunnel(key)
                .is_none_or(Tunnel::is_ended);
            assert!(ended, "the tunnel is still open after {error:?}");
        }
    }

    /// Generates a frame, which is usually valid.
    fn generate_frame(&mut self, script: &mut Script<'_>) -> Frame {
        let session = script.pick(&IDS);
        let detail = "said the peer".to_owned();
        match script.pick(FrameType::VARIANTS) {
            FrameType::Hello => self.endpoint.new_tunnel(1, self.now).1,
            FrameType::Open => {
                let mut request = OpenRequest::resource("r");
                request.kind = script.pick(&[
                    SessionKind::Resource,
                    SessionKind::Echo,
                    SessionKind::Control,
                ]);
                self.peer_sent.insert(session, 0);
                self.peer_received.insert(session, 0);
                Frame::Open { session, request }
            }
            FrameType::OpenAck => Frame::OpenAck {
                session,
                result: script.pick(&[OpenResult::Ok, OpenResult::Refused]),
                window: script.pick(&[4096, 0, u32::MAX]),
                detail,
                preface: 0,
            },
            FrameType::Data => {
                let offset = self.generate_send_offset(script, session);
                let len = script.pick(&LENGTHS);
                let sent = self.peer_sent.entry(session).or_default();
                *sent = sent.wrapping_add(len as u64);
                Frame::Data {
                    session,
                    offset,
                    bytes: payload_pattern(0, 0, len),
                }
            }
            FrameType::Credit => Frame::Credit {
                session,
                consumed: self.generate_receive_offset(script, session),
                window: script.pick(&[4096, 0, u32::MAX]),
            },
            FrameType::Fin => Frame::Fin {
                session,
                offset: self.generate_send_offset(script, session),
            },
            FrameType::Reset => Frame::Reset {
                session,
                reason: script.pick(ResetReason::ALL),
                detail,
            },
            FrameType::Ping => Frame::Ping {
                nonce: script.byte().into(),
            },
            FrameType::Pong => Frame::Pong {
                nonce: script.byte().into(),
                clock_us: None,
            },
            FrameType::Drain => Frame::Drain {
                deadline_ms: script.pick(&[0, 1000, u32::MAX]),
                detail,
            },
            FrameType::Close => Frame::Close {
                reason: script.pick(CloseReason::ALL),
                detail,
            },
            FrameType::Resume => Frame::Resume {
                session,
                point: self.generate_resume_point(script, session),
            },
            FrameType::ResumeAck => Frame::ResumeAck {
                session,
                result: script.pick(ResumeResult::VARIANTS),
                point: self.generate_resume_point(script, session),
                preface: 0,
            },
            FrameType::Abandon => Frame::Abandon {
                connection_seq: script.pick(&[1, 2, 3, 4, u64::MAX]),
            },
            FrameType::BulkDemand => Frame::BulkDemand {
                connections: script.pick(&[1, 0, u16::MAX]),
            },
            FrameType::BulkAck => Frame::BulkAck {
                received: script.byte().into(),
            },
            FrameType::Retire => Frame::Retire {
                session,
                stage: RetirementStage::from_repr(script.byte() % 4).unwrap_or_default(),
                detail,
            },
            FrameType::Handover => Frame::Handover,
            FrameType::ResumeDone => Frame::ResumeDone {
                connection_seq: script.pick(&[1, 2, 3, 4, u64::MAX]),
            },
        }
    }

    fn pick_tunnel(&self, script: &mut Script<'_>) -> Option<TunnelKey> {
        let count = self.endpoint.tunnel_keys.len().max(1);
        self.endpoint
            .tunnel_keys
            .get(usize::from(script.byte()) % count)
            .copied()
    }

    fn generate_resume_point(&self, script: &mut Script<'_>, session: u64) -> ResumePoint {
        let received = self.generate_receive_offset(script, session);
        let consumed = if script.flag() {
            self.generate_receive_offset(script, session)
        } else {
            received
        };
        let window = script.pick(&[4096, 0, u32::MAX]);
        let finished = script.byte() % 4 == 3;
        ResumePoint {
            received,
            consumed,
            window,
            finished,
        }
    }

    fn generate_send_offset(&self, script: &mut Script<'_>, session: u64) -> u64 {
        perturb_offset(script, self.peer_sent.get(&session).copied().unwrap_or(0))
    }

    fn generate_receive_offset(&self, script: &mut Script<'_>, session: u64) -> u64 {
        perturb_offset(
            script,
            self.peer_received.get(&session).copied().unwrap_or(0),
        )
    }

    /// Drains the tested side's output, and checks that it is well formed and finite.
    fn drain_output(&mut self) {
        for key in self.endpoint.tunnel_keys.clone() {
            let mut decoder = FrameDecoder::new();
            for round in 0.. {
                assert!(round < 1000, "the endpoint never stops sending");
                let mut batch: Vec<Bytes> = Vec::new();
                if self
                    .endpoint
                    .bundle
                    .poll_transmit(key, self.now, 16 * 1024, &mut batch)
                    == 0
                {
                    break;
                }
                decoder.push(batch.concat().into());
                while let Some(frame) = decoder.next_frame().expect("this end's bytes are frames") {
                    if let Frame::Data {
                        session,
                        offset,
                        bytes,
                    } = frame
                    {
                        self.peer_received
                            .insert(session, offset + bytes.len() as u64);
                    }
                }
            }
        }
    }

    fn process_events(&mut self) {
        let events = self.endpoint.drain_events();
        let max_events = 8 + 4 * self.config.max_sessions * (1 + MAX_TUNNELS);
        assert!(
            events.len() <= max_events,
            "{} events: {events:?}",
            events.len()
        );
        for event in events {
            match event {
                TunnelEvent::Incoming { session, .. } => {
                    self.endpoint.incoming_sessions.insert(session);
                    self.ids.insert(session);
                }
                TunnelEvent::Reset { session, .. }
                    if self.endpoint.incoming_sessions.remove(&session) =>
                {
                    self.endpoint.bundle.release(session, self.now);
                }
                _ => {}
            }
        }
        for (_, tunnel) in self.endpoint.bundle.tunnels() {
            assert!(tunnel.session_count() <= self.config.max_sessions * MAX_TUNNELS);
            assert!(tunnel.pending_opens() <= tunnel.session_count());
        }
    }

    /// Breaks all tunnels, releases all sessions, and checks that no state remains.
    fn assert_no_leaks(&mut self) {
        for key in self.endpoint.tunnel_keys.clone() {
            self.endpoint.with_tunnel(key, self.now, |tunnel| {
                tunnel.handle_connection_lost("the end")
            });
        }
        self.process_events();
        for id in std::mem::take(&mut self.ids) {
            self.endpoint.bundle.release(id, self.now);
        }
        self.now += Duration::from_secs(60);
        self.endpoint.handle_timeouts(self.now);
        self.process_events();
        assert_eq!(self.endpoint.leak_counters(), [0; 5]);
        assert!(self.endpoint.bundle.is_empty());
    }
}

/// Usually returns the correct offset, and sometimes a wrong one.
fn perturb_offset(script: &mut Script<'_>, correct: u64) -> u64 {
    match script.byte() % 16 {
        0..12 => correct,
        12 => correct.wrapping_add(1),
        13 => correct.wrapping_sub(1),
        14 => script.byte().into(),
        _ => u64::MAX,
    }
}
