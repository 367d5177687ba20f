//! Tests for authorizing and verifying agent tunnels.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use warren_store::testing::{enroll_agents, open_test_store, test_agent_id, test_group_id};
use warren_tunnel::{OpenResult, SessionKind, echo::serve_echo};

use super::*;
use crate::testing::{identity, tunnel_pair, wait_until};

async fn new_tunnels(dir: &tempfile::TempDir) -> Arc<AgentTunnels> {
    let limits = TunnelLimits {
        gateway: GatewayId::from_random(7),
        tunnel_config: Config::default(),
        echo_interval: Duration::from_millis(50),
        max_tunnels: 10,
        budget: Budget::new(1 << 30),
    };
    let registry = Registry::default();
    let store = open_test_store(dir).await;
    let relay = PeerRelay::new(registry.clone(), store.clone(), Default::default());
    AgentTunnels::new(registry, store, relay, limits, CancellationToken::new())
}

/// How an agent fails an echo check, although it answers pings.
#[derive(Clone, Copy)]
enum EchoFault {
    IgnoresOpen,
    SendsNoData,
}

/// Plays an agent that treats each echo check as `script` says, and all later ones as its last item.
/// Returns the number of checks so far.
fn serve_echoes(far: TunnelHandle, script: Vec<Option<EchoFault>>) -> Arc<AtomicUsize> {
    let checks = Arc::new(AtomicUsize::new(0));
    let count = checks.clone();
    tokio::spawn(async move {
        let mut ignored = Vec::new();
        let mut silent = Vec::new();
        while let Some(incoming) = far.accept().await {
            if incoming.request().kind != SessionKind::Echo {
                incoming.reject(OpenResult::Unknown, "nothing here");
                continue;
            }
            match script[count.fetch_add(1, SeqCst).min(script.len() - 1)] {
                None => drop(tokio::spawn(serve_echo(incoming.accept()))),
                Some(EchoFault::IgnoresOpen) => ignored.push(incoming),
                Some(EchoFault::SendsNoData) => silent.push(incoming.accept()),
            }
        }
    });
    checks
}

#[tokio::test]
async fn tunnel_is_closed_after_two_missed_echo_checks_in_a_row() {
    let check = async |fault| {
        let dir = tempfile::tempdir().unwrap();
        let tunnels = new_tunnels(&dir).await;
        let (near, far) = tunnel_pair(Hello::new(1, 1, 0));
        let checks = serve_echoes(far.clone(), vec![None, Some(fault), None, Some(fault)]);
        let served = tunnels.clone();
        tokio::spawn(async move {
            served
                .run_test_tunnel(near, identity(test_agent_id(1)))
                .await
        });
        let registry = &tunnels.registry;
        wait_until("it is verified", || {
            registry.group(test_group_id()).is_some()
        })
        .await;
        let closed = timeout(Duration::from_secs(30), far.closed())
            .await
            .unwrap();
        assert_eq!(
            (closed.reason, closed.detail.as_str(), checks.load(SeqCst)),
            (CloseReason::ConnectionLost, "echo check failed", 5)
        );
        wait_until("it is forgotten", || registry.tunnels().is_empty()).await;
    };
    tokio::join!(check(EchoFault::IgnoresOpen), check(EchoFault::SendsNoData));
}

#[tokio::test]
async fn tunnel_failing_first_echo_is_not_registered() {
    let dir = tempfile::tempdir().unwrap();
    let tunnels = new_tunnels(&dir).await;
    let (near, far) = tunnel_pair(Hello::new(1, 1, 0));
    let checks = serve_echoes(far.clone(), vec![Some(EchoFault::IgnoresOpen)]);
    tunnels
        .run_test_tunnel(near, identity(test_agent_id(1)))
        .await;
    assert_eq!(
        timeout(Duration::from_secs(30), far.closed())
            .await
            .unwrap()
            .reason,
        CloseReason::ConnectionLost
    );
    assert_eq!(
        checks.load(SeqCst),
        1,
        "it never got to the periodic checks"
    );
    assert!(tunnels.registry.group(test_group_id()).is_none());
}

#[tokio::test]
async fn rejected_tunnel_requests_carry_status_and_reason() {
    let dir = tempfile::tempdir().unwrap();
    let tunnels = new_tunnels(&dir).await;
    let request_tunnel = async |identity: Result<&PeerIdentity, IdentityError>| {
        let response = tunnels
            .handle_upgrade(&mut Request::new(()), identity)
            .await;
        let reason = response.headers()["warren-reason"]
            .to_str()
            .unwrap()
            .to_owned();
        (response.status().as_u16(), reason)
    };
    let expired = PeerIdentity {
        validity: warren_identity::Validity {
            not_before: SystemTime::UNIX_EPOCH,
            not_after: SystemTime::UNIX_EPOCH + Duration::from_secs(1),
        },
        ..identity(test_agent_id(1))
    };
    assert_eq!(
        request_tunnel(Err(IdentityError::NoCertificate)).await,
        (401, "no_certificate".into())
    );
    assert_eq!(
        request_tunnel(Ok(&expired)).await,
        (403, "cert_expired".into())
    );
    assert_eq!(
        request_tunnel(Ok(&identity(test_agent_id(1)))).await,
        (403, "unknown_agent".into())
    );
    tunnels
        .registry
        .disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked);
    assert_eq!(
        request_tunnel(Ok(&identity(test_agent_id(1)))).await,
        (403, "revoked".into())
    );
    tunnels.draining.cancel();
    assert_eq!(
        request_tunnel(Ok(&identity(test_agent_id(2)))).await,
        (503, "stopping".into())
    );
}

#[tokio::test]
async fn one_group_cannot_take_all_tunnels() {
    let dir = tempfile::tempdir().unwrap();
    let tunnels = new_tunnels(&dir).await;
    enroll_agents(&tunnels.store, &[test_agent_id(1)]).await;
    let reason = async || {
        let response = tunnels
            .handle_upgrade(&mut Request::new(()), Ok(&identity(test_agent_id(1))))
            .await;
        response.headers()["warren-reason"]
            .to_str()
            .unwrap()
            .to_owned()
    };
    let limiter = &tunnels.limiter;
    assert_eq!(
        reason().await,
        "invalid_upgrade",
        "below the limit, the request fails only at the upgrade"
    );
    let held: Vec<_> =
        std::iter::from_fn(|| limiter.try_acquire(Tenant::Group(test_group_id())).ok()).collect();
    assert_eq!((held.len(), reason().await), (5, "tunnel_limit".into()));
    limiter
        .try_acquire(Tenant::Group(GroupId::from_random(2)))
        .unwrap();
}
