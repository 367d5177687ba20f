//! Tests for routing, retries and session limits, with in-process agents.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::sleep,
};
use warren_fleet::testing::*;
use warren_records::{SessionFilter, SessionRecord};
use warren_tunnel::{CloseReason, IncomingSession};

use super::*;
use crate::dispatch::loopback_access;

struct DispatchFixture {
    registry: Registry,
    sessions: SessionLog,
    dispatcher: Arc<Dispatcher>,
}

impl DispatchFixture {
    fn new() -> Self {
        Self::with_agent_wait_timeout(Duration::from_millis(400))
    }

    fn with_agent_wait_timeout(agent_wait_timeout: Duration) -> Self {
        let registry = Registry::default();
        let sessions = SessionLog::default();
        let limits = DispatchLimits {
            agent_wait_timeout,
            ..Default::default()
        };
        let dispatcher = Dispatcher::new(
            registry.clone(),
            Default::default(),
            sessions.clone(),
            limits,
            Default::default(),
        );
        Self {
            registry,
            sessions,
            dispatcher,
        }
    }

    /// Creates a group with the resource `db`, and one agent for each session handler.
    async fn with_agents(members: &[fn(IncomingSession)]) -> (Self, Vec<ConnectedAgent>) {
        let fixture = Self::new();
        let ids: Vec<u64> = (1..=members.len() as u64).collect();
        let mut connected = Vec::new();
        for (id, serve) in ids.iter().zip(members) {
            let member = connect_agent(&fixture.registry, *id, *serve).await;
            group_at(*id, &ids, &["db"]).report(&fixture.registry, &member.tunnel);
            connected.push(member);
        }
        (fixture, connected)
    }

    async fn connect_caller(&self) -> TcpStream {
        let (client, accepted) = tcp_pair().await;
        let from = accepted.peer_addr().unwrap();
        self.dispatcher
            .spawn_tcp_session(accepted, loopback_access(&self.dispatcher, from, ""));
        client
    }

    /// Waits for the first session to end, and returns its record.
    async fn first_record(&self) -> SessionRecord {
        wait_until("the session ends", || {
            self.sessions.open_session_count() == 0
        })
        .await;
        self.sessions.get(1).unwrap()
    }
}

async fn round_trip(mut caller: TcpStream, text: &str) -> std::io::Result<String> {
    caller.write_all(text.as_bytes()).await?;
    caller.shutdown().await?;
    let mut response = String::new();
    caller.read_to_string(&mut response).await?;
    Ok(response)
}

fn attempt_results(record: &SessionRecord) -> Vec<&'static str> {
    record
        .attempts
        .iter()
        .map(|attempt| attempt.result)
        .collect()
}

#[tokio::test]
async fn session_is_proxied_and_recorded() {
    let (fixture, _members) = DispatchFixture::with_agents(&[echo_handler]).await;
    assert_eq!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .unwrap(),
        "hello"
    );
    let record = fixture.first_record().await;
    assert_eq!(
        (record.outcome, record.bytes_up, record.bytes_down),
        (SessionOutcome::Closed, 5, 5)
    );
    assert_eq!(
        (record.member, record.member_name.as_str()),
        (Some(test_agent_id(1)), "a1")
    );
    assert_eq!(
        (record.attempts[0].rule.as_str(), attempt_results(&record)),
        ("only_candidate", vec!["ok"])
    );
    assert!(fixture.registry.own_usage(test_group_id()).is_empty());
}

/// Rejects the session after the early data has had time to arrive.
fn reject_as_busy(incoming: IncomingSession) {
    tokio::spawn(async move {
        sleep(Duration::from_millis(50)).await;
        incoming.reject(OpenResult::Busy, "full");
    });
}

#[tokio::test]
async fn retry_replays_early_data() {
    let (fixture, _members) =
        DispatchFixture::with_agents(&[reject_as_busy, reject_as_busy, echo_handler]).await;
    // Whichever agent is tried first, at most two reject the session.
    assert_eq!(
        round_trip(fixture.connect_caller().await, "first words")
            .await
            .unwrap(),
        "first words"
    );
    let record = fixture.first_record().await;
    assert_eq!(record.outcome, SessionOutcome::Closed);
    assert_eq!(record.member, Some(test_agent_id(3)));
    assert_eq!(record.bytes_up, 11, "each byte once");
}

#[tokio::test]
async fn caller_is_reset_after_three_attempts() {
    let (fixture, _members) = DispatchFixture::with_agents(&[
        reject_as_busy,
        reject_as_busy,
        reject_as_busy,
        reject_as_busy,
    ])
    .await;
    let error = round_trip(fixture.connect_caller().await, "hello")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    let record = fixture.first_record().await;
    assert_eq!(attempt_results(&record), ["busy", "busy", "busy"]);
    let one_by_one = record
        .attempts
        .windows(2)
        .all(|two| two[1].after >= two[0].after + two[0].took);
    assert!(one_by_one, "{:?}", record.attempts);
    assert_eq!(record.outcome.as_str(), "busy");
}

fn reject_as_denied(incoming: IncomingSession) {
    incoming.reject(OpenResult::Denied, "by the site's rules");
}

#[tokio::test]
async fn failed_session_records_agent_name() {
    let (fixture, _members) = DispatchFixture::with_agents(&[reject_as_denied]).await;
    assert!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .is_err()
    );
    assert_eq!(
        fixture.first_record().await.detail,
        "access denied by agent a1: by the site's rules"
    );
}

#[tokio::test]
async fn only_authenticated_callers_learn_the_agent_name() {
    let (fixture, _members) = DispatchFixture::with_agents(&[reject_as_denied]).await;
    for (caller, agent) in [("etl", "agent a1"), ("", "the agent")] {
        let access = loopback_access(&fixture.dispatcher, ([127, 0, 0, 1], 1).into(), caller);
        let failed = fixture
            .dispatcher
            .open_session(access, SessionPurpose::Plain)
            .await
            .err()
            .unwrap();
        assert_eq!(
            failed.detail,
            format!("access denied by {agent}: by the site's rules")
        );
    }
}

#[tokio::test]
async fn denied_session_is_not_retried() {
    let (fixture, _members) =
        DispatchFixture::with_agents(&[reject_as_denied, reject_as_denied]).await;
    assert!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .is_err()
    );
    assert_eq!(attempt_results(&fixture.first_record().await), ["denied"]);
}

fn reject_as_draining(incoming: IncomingSession) {
    incoming.reject(OpenResult::Draining, "the agent is draining");
}

#[tokio::test]
async fn rejections_by_draining_agents_spend_no_retry_budget() {
    let (fixture, _members) =
        DispatchFixture::with_agents(&[reject_as_draining, reject_as_draining, echo_handler]).await;
    // About twice as many retries as the budget allows.
    for number in 0..300 {
        let echoed = round_trip(fixture.connect_caller().await, "hello").await;
        assert!(echoed.is_ok(), "session {number}");
    }
}

/// Rejects the session with a result code from a newer version.
fn reject_with_unknown_code(incoming: IncomingSession) {
    incoming.reject(OpenResult::Other(200), "for a reason of its own");
}

#[tokio::test]
async fn unknown_result_code_is_retried() {
    let (fixture, _members) = DispatchFixture::with_agents(&[
        reject_with_unknown_code,
        reject_with_unknown_code,
        echo_handler,
    ])
    .await;
    assert_eq!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .unwrap(),
        "hello"
    );
    let (fixture, _members) = DispatchFixture::with_agents(&[reject_with_unknown_code]).await;
    assert!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .is_err()
    );
    let record = fixture.first_record().await;
    assert_eq!(
        (record.outcome.as_str(), attempt_results(&record)),
        ("other", vec!["other"])
    );
    assert!(record.detail.contains("code 200"), "{}", record.detail);
}

static LOST: AtomicUsize = AtomicUsize::new(0);

/// Never responds.
fn never_respond(incoming: IncomingSession) {
    LOST.fetch_add(1, Relaxed);
    tokio::spawn(async move {
        incoming.canceled().await;
        drop(incoming);
    });
}

#[tokio::test]
async fn tunnel_loss_with_data_in_flight_is_not_retried() {
    let (fixture, members) = DispatchFixture::with_agents(&[never_respond]).await;
    let mut caller = fixture.connect_caller().await;
    caller.write_all(b"pay 100").await.unwrap();
    wait_until("the open request arrives", || {
        members[0].agent_end.stats().sessions == 1
    })
    .await;
    sleep(Duration::from_millis(50)).await;
    let second = connect_agent(&fixture.registry, 2, echo_handler).await;
    group_at(2, &[1, 2], &["db"]).report(&fixture.registry, &second.tunnel);
    members[0].agent_end.close(CloseReason::Shutdown, "killed");
    let error = round_trip(caller, "").await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    let record = fixture.first_record().await;
    assert_eq!(attempt_results(&record), ["tunnel_lost"]);
    assert_eq!(
        (record.member, record.member_name.as_str()),
        (Some(test_agent_id(1)), "a1")
    );
}

#[tokio::test]
async fn tunnel_loss_before_any_data_is_retried() {
    let (fixture, members) = DispatchFixture::with_agents(&[never_respond]).await;
    let caller = fixture.connect_caller().await;
    wait_until("the open request arrives", || {
        members[0].agent_end.stats().sessions == 1
    })
    .await;
    let second = connect_agent(&fixture.registry, 2, echo_handler).await;
    for member in [&members[0], &second] {
        group_at(1, &[1, 2], &["db"]).report(&fixture.registry, &member.tunnel);
    }
    members[0].agent_end.close(CloseReason::Shutdown, "killed");
    assert_eq!(round_trip(caller, "hello").await.unwrap(), "hello");
    assert_eq!(
        attempt_results(&fixture.first_record().await),
        ["tunnel_lost", "ok"]
    );
}

#[tokio::test]
async fn closed_tunnel_resets_caller() {
    let (fixture, members) = DispatchFixture::with_agents(&[echo_handler]).await;
    let mut caller = fixture.connect_caller().await;
    caller.write_all(b"x").await.unwrap();
    caller.read_u8().await.unwrap();
    members[0].agent_end.close(CloseReason::Shutdown, "killed");
    assert_eq!(
        caller.read_u8().await.unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
    assert_eq!(
        fixture.first_record().await.outcome,
        SessionOutcome::Reset(ResetReason::TunnelLost)
    );
}

#[tokio::test]
async fn caller_waits_for_agent_to_connect() {
    let fixture = DispatchFixture::with_agent_wait_timeout(Duration::from_secs(60));
    let caller = fixture.connect_caller().await;
    sleep(Duration::from_millis(100)).await;
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    group_at(1, &[1], &["db"]).report(&fixture.registry, &member.tunnel);
    // Shorter than the wait, so the agent's arrival must wake the caller.
    let response = tokio::time::timeout(Duration::from_secs(30), round_trip(caller, "hello")).await;
    assert_eq!(response.unwrap().unwrap(), "hello");
}

#[tokio::test]
async fn caller_is_reset_without_agent_or_resource() {
    let fixture = DispatchFixture::new();
    assert!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .is_err()
    );
    assert_eq!(
        fixture.first_record().await.outcome.as_str(),
        "no_agent_available"
    );
    // A connected agent settles that there is no such resource, so the caller does not wait for
    // another.
    let fixture = DispatchFixture::with_agent_wait_timeout(Duration::from_secs(3_600));
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    group_at(1, &[1], &["other"]).report(&fixture.registry, &member.tunnel);
    let response = round_trip(fixture.connect_caller().await, "hello");
    assert!(
        tokio::time::timeout(Duration::from_secs(60), response)
            .await
            .unwrap()
            .is_err()
    );
    assert_eq!(
        fixture.first_record().await.outcome.as_str(),
        "unknown_resource"
    );
}

fn reject_as_refused(incoming: IncomingSession) {
    incoming.reject(OpenResult::Refused, "connection refused");
}

#[tokio::test]
async fn target_failure_on_all_agents_ejects_none() {
    let (fixture, _members) =
        DispatchFixture::with_agents(&[reject_as_refused, reject_as_refused]).await;
    for _ in 0..20 {
        assert!(
            round_trip(fixture.connect_caller().await, "hello")
                .await
                .is_err()
        );
    }
    wait_until("all sessions end", || {
        fixture.sessions.open_session_count() == 0
    })
    .await;
    let (records, _) = fixture.sessions.list(&SessionFilter {
        ended: true,
        limit: 99,
        ..Default::default()
    });
    let candidates = records
        .iter()
        .flat_map(|record| &record.attempts[0].candidates);
    assert!(
        candidates.clone().count() == 40
            && candidates
                .clone()
                .all(|candidate| candidate.excluded.is_none())
    );
    assert!(
        records
            .iter()
            .all(|record| attempt_results(record) == ["refused", "refused"])
    );
}

#[tokio::test]
async fn agent_with_bad_path_is_excluded_only_for_that_resource() {
    let (fixture, _members) =
        DispatchFixture::with_agents(&[reject_as_refused, echo_handler]).await;
    let mut excluded = false;
    for _ in 0..200 {
        assert_eq!(
            round_trip(fixture.connect_caller().await, "hello")
                .await
                .unwrap(),
            "hello",
            "the retry hides the failure"
        );
        wait_until("the session ends", || {
            fixture.sessions.open_session_count() == 0
        })
        .await;
        let (records, _) = fixture.sessions.list(&SessionFilter {
            ended: true,
            limit: 1,
            ..Default::default()
        });
        let out = |record: &SessionRecord| {
            let first = &record.attempts[0].candidates[0];
            first.excluded == Some(warren_balance::Exclusion::Unreachable)
        };
        if records.iter().any(out) {
            excluded = true;
            break;
        }
    }
    assert!(excluded);
    let ejected = fixture
        .registry
        .get_or_create_group(test_group_id())
        .ejected_agents(Instant::now());
    assert_eq!(
        ejected,
        [],
        "other resources may still be reached through it"
    );
}

#[tokio::test]
async fn caller_over_session_limit_is_reset() {
    let (fixture, _members) = DispatchFixture::with_agents(&[echo_handler]).await;
    let limits = DispatchLimits {
        max_sessions: 1,
        ..Default::default()
    };
    let fixture = DispatchFixture {
        dispatcher: Dispatcher::new(
            fixture.registry.clone(),
            Default::default(),
            fixture.sessions.clone(),
            limits,
            Default::default(),
        ),
        ..fixture
    };
    let _first = fixture.connect_caller().await;
    assert!(
        round_trip(fixture.connect_caller().await, "hello")
            .await
            .is_err()
    );
    assert_eq!(
        fixture.sessions.get(2).unwrap().outcome.as_str(),
        "session_limit"
    );
}

/// Opens a session without a socket, so that the clock can be paused. Returns its record.
async fn open_on_paused_clock(fixture: &DispatchFixture) -> SessionRecord {
    let access = loopback_access(&fixture.dispatcher, ([127, 0, 0, 1], 1).into(), "");
    let opening = fixture
        .dispatcher
        .open_session(access, SessionPurpose::Plain);
    drop(opening.await);
    fixture.first_record().await
}

#[tokio::test(start_paused = true)]
async fn silent_agent_is_given_up_after_the_open_timeout_and_another_is_tried() {
    let (fixture, _members) = DispatchFixture::with_agents(&[never_respond, never_respond]).await;
    let record = open_on_paused_clock(&fixture).await;
    assert_eq!(record.outcome.as_str(), "agent_timeout");
    let [first, second] = &record.attempts[..] else {
        panic!("{:?}", record.attempts);
    };
    assert_ne!(first.chosen, second.chosen);
    let limits = DispatchLimits::default();
    let timeout = limits.open_timeout + warren_tunnel::Config::default().open_grace;
    assert_eq!(first.took.as_secs(), timeout.as_secs());
}

/// Rejects the session as an agent does whose target drops packets.
fn reject_after_dial_timeout(incoming: IncomingSession) {
    tokio::spawn(async move {
        sleep(incoming.request().deadline).await;
        incoming.reject(OpenResult::Timeout, "no response");
    });
}

#[tokio::test(start_paused = true)]
async fn no_retry_starts_after_the_retry_window() {
    let members = [reject_after_dial_timeout as fn(IncomingSession); 3];
    let (fixture, _members) = DispatchFixture::with_agents(&members).await;
    let record = open_on_paused_clock(&fixture).await;
    assert_eq!(attempt_results(&record), ["timeout", "timeout"]);
}

/// Simulates a tunnel that breaks, and whose replacement reports that the request never arrived.
fn report_lost_request_late(incoming: IncomingSession) {
    tokio::spawn(async move {
        sleep(incoming.request().deadline).await;
        incoming.reject(OpenResult::TunnelLost, "the session request did not arrive");
    });
}

#[tokio::test(start_paused = true)]
async fn request_that_is_lost_with_its_tunnel_restarts_the_retry_window() {
    let members = [report_lost_request_late as fn(IncomingSession); 3];
    let (fixture, _members) = DispatchFixture::with_agents(&members).await;
    let record = open_on_paused_clock(&fixture).await;
    assert_eq!(attempt_results(&record), ["tunnel_lost"; 3]);
    assert_eq!(record.outcome.as_str(), "tunnel_lost");
}

#[tokio::test(start_paused = true)]
async fn caller_waits_for_an_agent_no_longer_than_the_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(3_600);
    let fixture = DispatchFixture::with_agent_wait_timeout(TIMEOUT);
    let started = tokio::time::Instant::now();
    let record = open_on_paused_clock(&fixture).await;
    assert_eq!(record.outcome.as_str(), "no_agent_available");
    assert_eq!(started.elapsed().as_secs(), TIMEOUT.as_secs());
}
