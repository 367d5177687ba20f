//! The `tunnel_machine` target: simulates a gateway and an agent with up to three tunnels.
//!
//! Tunnels can break at any byte while applications open, write, read and close sessions. Both
//! sides follow the protocol, so neither may report a protocol error.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use warren_tunnel::{
    frame::{CloseReason, OpenRequest, OpenResult, ResetReason},
    machine::{
        Config, Liveness, RecvOutcome, SessionSendError, Tunnel, TunnelEvent, TunnelKey, TunnelRole,
    },
};

use super::{
    endpoint::Endpoint,
    link::{Link, Pipe},
    script::{Script, payload_pattern},
};

const LINKS: usize = 3;
const MAX_SESSIONS: u64 = 24;
const MAX_STEPS: usize = 400;
const LENGTHS: [usize; 8] = [1, 16, 17, 100, 1000, 2049, 5000, 40_000];
const TIMES_MS: [u64; 8] = [1, 20, 100, 500, 2_000, 4_000, 8_000, 40_000];
/// The longest outage that sessions must survive. It is well below the resume timeout, because one
/// side may start its timer before the other.
const MAX_OUTAGE: Duration = Duration::from_secs(20);
const SIDES: [Side; 2] = [Side::Gateway, Side::Agent];

/// Checks that bytes arrive exactly once and in order, that sessions survive the loss of their
/// tunnels, and that nothing leaks.
pub(crate) fn check(input: &[u8]) {
    let mut script = Script(input);
    let mut simulation = Simulation::new(&mut script);
    for _ in 0..MAX_STEPS {
        if script.is_empty() {
            break;
        }
        simulation.step(&mut script);
    }
    simulation.heal_and_finish_sessions();
    simulation.assert_no_leaks();
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Gateway,
    Agent,
}

struct Simulation {
    now: Instant,
    gateway: Endpoint,
    agent: Endpoint,
    links: [Option<Link>; LINKS],
    epoch: u64,
    next_id: u64,
    sessions: BTreeMap<u64, Session>,
    /// When all pending bytes were last delivered over a healthy link.
    last_delivery: Instant,
    /// Whether a long outage or a shutdown allows any session to fail.
    all_may_fail: bool,
}

#[derive(Debug, Default)]
struct Session {
    /// The gateway knows that the session is open.
    opened: bool,
    /// Whether this session is allowed to fail, because it was refused, reset or released early.
    may_fail: bool,
    from_gateway: Direction,
    from_agent: Direction,
}

#[derive(Debug, Default)]
struct Direction {
    written: u64,
    read: u64,
    finished: bool,
    eof_seen: bool,
}

impl Simulation {
    fn new(script: &mut Script<'_>) -> Self {
        let config = Config {
            initial_window: script.pick(&[4096, 10_000, 40_000]),
            max_window: 100_000,
            max_frame: script.pick(&[1024, 5000, 65_536]),
            max_send_queue: script.pick(&[2000, 20_000, 131_072]),
            budget: script.pick(&[4 << 20, 100_000, 20_000]),
            max_sessions: 12,
            max_pending_opens: 8,
            ..Config::default()
        };
        let now = Instant::now();
        let mut simulation = Self {
            now,
            gateway: Endpoint::new(config.clone(), TunnelRole::Gateway),
            agent: Endpoint::new(config, TunnelRole::Agent),
            links: [None, None, None],
            epoch: 0,
            next_id: 1,
            sessions: BTreeMap::new(),
            last_delivery: now,
            all_may_fail: false,
        };
        simulation.connect(0, false);
        simulation
    }

    fn step(&mut self, script: &mut Script<'_>) {
        match script.byte() % 32 {
            0..3 => self.open(script),
            3..6 => self.accept_or_refuse(script),
            6..11 => self.write(script),
            11..15 => {
                let max = script.pick(&LENGTHS);
                if let Some((side, id)) = self.pick_open_session(script) {
                    self.read(side, id, max);
                }
            }
            15..17 => {
                if let Some((side, id)) = self.pick_open_session(script) {
                    self.finish(side, id);
                }
            }
            17..20 => {
                let link = script.pick(&[0, 1, 2]);
                let side = script.pick(&SIDES);
                let max = script.pick(&LENGTHS);
                self.deliver(link, side, max);
            }
            20..22 => self.deliver_all(),
            22..25 => self.advance_time(Duration::from_millis(script.pick(&TIMES_MS))),
            25 => {
                let link = script.pick(&[0, 1, 2]);
                let sides = script.pick(&[&SIDES[..], &SIDES[..1], &SIDES[1..]]);
                for side in sides {
                    self.pipe_to(link, *side).into_iter().for_each(Pipe::sever);
                }
            }
            26 => {
                let link = script.pick(&[0, 1, 2]);
                let side = script.pick(&SIDES);
                self.lose_connection(link, side);
            }
            27 | 28 => {
                let link = script.pick(&[1, 2, 0]);
                let agent_first = script.flag();
                self.connect(link, agent_first);
            }
            29 => self.close(script),
            30 => {
                if let Some((side, id)) = self.pick_open_session(script) {
                    self.session(id).may_fail = true;
                    self.endpoint(side).bundle.reset(
                        id,
                        ResetReason::Internal,
                        "as the script says",
                    );
                }
            }
            _ => {
                if let Some((side, id)) = self.pick_open_session(script) {
                    self.session(id).may_fail |= !self.is_complete(side, id);
                    self.release(side, id);
                }
            }
        }
        self.process_events();
    }

    /// Creates a tunnel on the given link, and breaks the link's previous tunnel.
    fn connect(&mut self, link: usize, agent_first: bool) {
        self.lose_connection(link, Side::Gateway);
        self.lose_connection(link, Side::Agent);
        self.epoch += 1;
        let now = self.now;
        let (mut gateway, from_gateway) = self.gateway.new_tunnel(self.epoch, now);
        let (mut agent, from_agent) = self.agent.new_tunnel(self.epoch, now);
        gateway
            .handle_frame(from_agent, now)
            .expect("a valid hello");
        agent
            .handle_frame(from_gateway, now)
            .expect("a valid hello");
        let (gateway, agent) = if agent_first {
            let agent = self.agent.add_tunnel(agent, now);
            (self.gateway.add_tunnel(gateway, now), agent)
        } else {
            (
                self.gateway.add_tunnel(gateway, now),
                self.agent.add_tunnel(agent, now),
            )
        };
        self.links[link] = Some(Link {
            gateway: Pipe::new(gateway),
            agent: Pipe::new(agent),
        });
    }

    fn open(&mut self, script: &mut Script<'_>) {
        let link = script.pick(&[0, 1, 2]);
        let step = script.pick(&[1, 2, 3]);
        let Some(key) = self.pipe_to(link, Side::Gateway).map(|pipe| pipe.key) else {
            return;
        };
        let id = self.next_id;
        if id > MAX_SESSIONS {
            return;
        }
        self.next_id += step;
        if self
            .gateway
            .bundle
            .open(key, id, OpenRequest::resource("r"), self.now)
            .is_ok()
        {
            self.sessions.insert(id, Session::default());
            self.gateway.open_sessions.insert(id);
        }
    }

    fn accept_or_refuse(&mut self, script: &mut Script<'_>) {
        let refuse = script.byte() % 8 == 7;
        let Some(id) = pick_id(&self.agent.incoming_sessions, script.byte()) else {
            return;
        };
        self.agent.incoming_sessions.remove(&id);
        if refuse {
            self.session(id).may_fail = true;
            self.agent
                .bundle
                .reject(id, OpenResult::Refused, "as the script says");
        } else {
            self.agent.bundle.accept(id);
            self.agent.open_sessions.insert(id);
        }
    }

    fn write(&mut self, script: &mut Script<'_>) {
        let len = script.pick(&LENGTHS);
        let Some((side, id)) = self.pick_open_session(script) else {
            return;
        };
        let written = self.direction_from(side, id).written;
        let sent = self
            .endpoint(side)
            .bundle
            .send(id, &mut payload_pattern(stream_id(id, side), written, len));
        match sent {
            Ok(count) => self.direction_from(side, id).written += count as u64,
            // A session that only waits for its reader accepts no bytes either.
            Err(_) if self.direction_from(side, id).finished => {}
            Err(SessionSendError::Finished) => panic!("session {id} at {side:?} was not finished"),
            Err(SessionSendError::Gone) => self.assert_may_fail(side, id),
        }
    }

    /// Reads once, and returns whether any bytes were received.
    fn read(&mut self, side: Side, id: u64, max: usize) -> bool {
        let now = self.now;
        let received = self.endpoint(side).bundle.recv(id, max, now);
        let writer = side.other();
        let direction = self.direction_from(writer, id);
        match received {
            RecvOutcome::Bytes(bytes) => {
                assert!((1..=max).contains(&bytes.len()));
                let expected = payload_pattern(stream_id(id, writer), direction.read, bytes.len());
                assert!(
                    bytes == expected,
                    "session {id} from {writer:?}, offset {}",
                    direction.read
                );
                direction.read += bytes.len() as u64;
                assert!(
                    direction.read <= direction.written,
                    "session {id} from {writer:?}"
                );
                return true;
            }
            RecvOutcome::Finished => {
                let is_complete = direction.finished && direction.read == direction.written;
                assert!(
                    is_complete,
                    "session {id} from {writer:?} ends at {}",
                    direction.read
                );
                direction.eof_seen = true;
            }
            RecvOutcome::WouldBlock => {}
            RecvOutcome::Gone => self.assert_may_fail(side, id),
        }
        false
    }

    fn finish(&mut self, side: Side, id: u64) {
        self.endpoint(side).bundle.finish(id);
        self.direction_from(side, id).finished = true;
    }

    fn release(&mut self, side: Side, id: u64) {
        let now = self.now;
        let endpoint = self.endpoint(side);
        endpoint.bundle.release(id, now);
        endpoint.open_sessions.remove(&id);
    }

    /// Makes one side close a tunnel.
    fn close(&mut self, script: &mut Script<'_>) {
        let link = script.pick(&[0, 1, 2]);
        let side = script.pick(&SIDES);
        let now = self.now;
        let reason = script.pick(&[
            CloseReason::Recycled,
            CloseReason::Fenced,
            CloseReason::Shutdown,
        ]);
        let Some(key) = self.pipe_to(link, side).map(|pipe| pipe.key) else {
            return;
        };
        self.all_may_fail |= !reason.allows_resume();
        self.endpoint(side).with_tunnel(key, now, |tunnel| {
            tunnel.close(reason, "as the script says")
        });
    }

    /// Makes one side detect a broken connection. Bytes that it has already sent may still arrive.
    fn lose_connection(&mut self, link: usize, side: Side) {
        let now = self.now;
        let Some(pipe) = self.pipe_to(link, side) else {
            return;
        };
        pipe.sever();
        let key = pipe.key;
        self.endpoint(side).with_tunnel(key, now, |tunnel| {
            tunnel.handle_connection_lost("the connection broke")
        });
        if let Some(pipe) = self.pipe_to(link, side.other()) {
            pipe.broken = true;
        }
    }

    /// Delivers up to `max` bytes to `side`. Returns whether anything was sent or delivered.
    fn deliver(&mut self, link: usize, side: Side, max: usize) -> bool {
        let Some(Link { gateway, agent }) = &mut self.links[link] else {
            return false;
        };
        match side {
            Side::Gateway => {
                gateway.deliver(&mut self.agent, agent.key, &mut self.gateway, max, self.now)
            }
            Side::Agent => agent.deliver(
                &mut self.gateway,
                gateway.key,
                &mut self.agent,
                max,
                self.now,
            ),
        }
    }

    /// Delivers bytes until neither side has anything left to send.
    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            let mut moved = false;
            for link in 0..LINKS {
                for side in SIDES {
                    moved |= self.deliver(link, side, usize::MAX);
                }
            }
            if !moved {
                if (0..LINKS).any(|link| self.is_link_healthy(link)) {
                    self.last_delivery = self.now;
                }
                return;
            }
        }
        panic!("the endpoints never stop sending");
    }

    fn advance_time(&mut self, time: Duration) {
        self.now += time;
        self.all_may_fail |= self.now.duration_since(self.last_delivery) > MAX_OUTAGE;
        self.gateway.handle_timeouts(self.now);
        self.agent.handle_timeouts(self.now);
    }

    fn process_events(&mut self) {
        for side in SIDES {
            for event in self.endpoint(side).drain_events() {
                self.handle_event(side, event);
            }
        }
    }

    fn handle_event(&mut self, side: Side, event: TunnelEvent) {
        match event {
            TunnelEvent::Incoming { session, .. } => {
                let new = self.agent.incoming_sessions.insert(session);
                assert!(
                    new && !self.agent.open_sessions.contains(&session),
                    "session {session} was offered twice"
                );
            }
            TunnelEvent::Opened {
                session,
                result: OpenResult::Ok,
                ..
            } => {
                let before = std::mem::replace(&mut self.session(session).opened, true);
                assert!(!before, "session {session} was opened twice");
            }
            TunnelEvent::Opened { session, .. } => {
                assert!(
                    !self.session(session).opened,
                    "session {session} was opened before"
                );
                self.session(session).may_fail = true;
                self.gateway.open_sessions.remove(&session);
            }
            TunnelEvent::Reset {
                session,
                reason,
                detail,
                ..
            } => {
                let is_complete = self.is_complete(side, session);
                let all_may_fail = self.all_may_fail;
                let state = self.session(session);
                let may_fail = all_may_fail || state.may_fail || !state.opened || is_complete;
                assert!(
                    may_fail,
                    "session {session} at {side:?}: {reason}: {detail}"
                );
                state.may_fail |= !is_complete;
                let endpoint = self.endpoint(side);
                if endpoint.incoming_sessions.remove(&session)
                    || !endpoint.bundle.is_readable_after_close(session)
                {
                    self.release(side, session);
                }
            }
            TunnelEvent::Closed { reason, detail, .. } => {
                assert_ne!(reason, CloseReason::ProtocolError, "{detail}");
            }
            _ => {}
        }
    }

    /// Asserts that the session was allowed to disappear.
    fn assert_may_fail(&mut self, side: Side, id: u64) {
        let all_may_fail = self.all_may_fail;
        let session = self.session(id);
        let may_fail = all_may_fail || session.may_fail || !session.opened;
        assert!(may_fail, "session {id} is gone at {side:?}");
    }

    /// Repairs the network, finishes every session, and checks that all data arrived.
    fn heal_and_finish_sessions(&mut self) {
        for link in (0..LINKS)
            .filter(|link| !self.is_link_healthy(*link))
            .collect::<Vec<_>>()
        {
            self.lose_connection(link, Side::Gateway);
            self.lose_connection(link, Side::Agent);
        }
        self.connect(0, false);
        // The last rounds take longer than an agent waits for a gateway that has forgotten a
        // session.
        for round in 0..120 {
            self.deliver_all();
            self.process_events();
            for id in std::mem::take(&mut self.agent.incoming_sessions) {
                self.agent.bundle.accept(id);
                self.agent.open_sessions.insert(id);
            }
            for side in SIDES {
                for id in self.endpoint(side).open_sessions.clone() {
                    self.finish(side, id);
                    while self.read(side, id, usize::MAX) {}
                    let now = self.now;
                    let gone = self.endpoint(side).bundle.recv(id, 0, now) == RecvOutcome::Gone;
                    if gone || self.is_complete(side, id) {
                        self.release(side, id);
                    }
                }
            }
            let is_idle = |endpoint: &Endpoint| {
                endpoint.open_sessions.is_empty() && endpoint.leak_counters()[..4] == [0; 4]
            };
            if is_idle(&self.gateway) && is_idle(&self.agent) {
                break;
            }
            self.advance_time(Duration::from_millis(if round < 60 { 20 } else { 1000 }));
        }
        for (id, session) in &self.sessions {
            for direction in [&session.from_gateway, &session.from_agent] {
                let is_complete = direction.eof_seen && direction.read == direction.written;
                let may_fail = self.all_may_fail || session.may_fail || !session.opened;
                assert!(is_complete || may_fail, "session {id}: {session:?}");
            }
        }
        assert_eq!(
            (self.gateway.leak_counters(), self.agent.leak_counters()),
            ([0; 5], [0; 5])
        );
    }

    /// Breaks all tunnels, and checks that no state remains.
    fn assert_no_leaks(&mut self) {
        for side in SIDES {
            let now = self.now;
            let endpoint = self.endpoint(side);
            for key in endpoint.tunnel_keys.clone() {
                endpoint.with_tunnel(key, now, |tunnel| tunnel.handle_connection_lost("the end"));
            }
            endpoint.drain_events();
            assert!(endpoint.bundle.is_empty(), "{side:?} {:?}", endpoint.bundle);
        }
    }

    fn is_link_healthy(&self, link: usize) -> bool {
        self.links[link]
            .as_ref()
            .is_some_and(|Link { gateway, agent }| {
                let unbroken = !gateway.broken && !agent.broken;
                unbroken && is_alive(&self.gateway, gateway.key) && is_alive(&self.agent, agent.key)
            })
    }

    /// Whether this side has sent and received everything.
    fn is_complete(&mut self, side: Side, id: u64) -> bool {
        self.direction_from(side, id).finished && self.direction_from(side.other(), id).eof_seen
    }

    /// Picks a side, and one of the sessions that its application holds.
    fn pick_open_session(&mut self, script: &mut Script<'_>) -> Option<(Side, u64)> {
        let side = script.pick(&SIDES);
        Some((
            side,
            pick_id(&self.endpoint(side).open_sessions, script.byte())?,
        ))
    }

    fn endpoint(&mut self, side: Side) -> &mut Endpoint {
        match side {
            Side::Gateway => &mut self.gateway,
            Side::Agent => &mut self.agent,
        }
    }

    fn pipe_to(&mut self, link: usize, side: Side) -> Option<&mut Pipe> {
        let Link { gateway, agent } = self.links[link].as_mut()?;
        Some(match side {
            Side::Gateway => gateway,
            Side::Agent => agent,
        })
    }

    fn session(&mut self, id: u64) -> &mut Session {
        self.sessions
            .get_mut(&id)
            .expect("a session that was opened")
    }

    /// Returns the direction of the session in which `side` writes.
    fn direction_from(&mut self, side: Side, id: u64) -> &mut Direction {
        let session = self.session(id);
        match side {
            Side::Gateway => &mut session.from_gateway,
            Side::Agent => &mut session.from_agent,
        }
    }
}

impl Side {
    fn other(self) -> Self {
        match self {
            Self::Gateway => Self::Agent,
            Self::Agent => Self::Gateway,
        }
    }
}

fn is_alive(endpoint: &Endpoint, key: TunnelKey) -> bool {
    let alive = |tunnel: &Tunnel| tunnel.is_ready() && tunnel.liveness() == Liveness::Alive;
    endpoint.bundle.tunnel(key).is_some_and(alive)
}

fn stream_id(id: u64, writer: Side) -> u64 {
    id * 2 + u64::from(writer == Side::Agent)
}

fn pick_id(ids: &BTreeSet<u64>, choice: u8) -> Option<u64> {
    let count = ids.len().max(1);
    ids.iter().nth(usize::from(choice) % count).copied()
}
