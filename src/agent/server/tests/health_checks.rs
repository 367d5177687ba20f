//! Tests that health check results reach the group's replicated state.

use std::{sync::Arc, time::Duration};

use tokio::{net::TcpListener, sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;
use warren_agent_config::{HealthCheckConfig, ReloadableConfig};
use warren_agent_targets::{
    EgressPolicy, SiteControls, TargetDialer,
    applications::ApplicationClient,
    local_services::LocalServices,
    logins::LoginClient,
    probes::{HealthChecker, HealthCheckerChannels},
};
use warren_core::{
    group::{state::HealthState, view::GroupView},
    id::{AgentId, Name},
};
use warren_secrets::SecretStore;

use crate::testing::{TEST_TIMEOUT, TestMember, TestSite, gateway::closed_port, permissive_config};

async fn wait_for_health(
    views: &mut watch::Receiver<Arc<GroupView>>,
    me: AgentId,
    health: HealthState,
) -> String {
    let db: Name = "db".parse().unwrap();
    let view = views.wait_for(|view| view.state.resource_status(me, &db) == health);
    let view = timeout(TEST_TIMEOUT, view).await.unwrap().unwrap();
    view.state.resource_health[&me][&db].detail.clone()
}

fn new_checker(
    site: &TestSite,
    member: &TestMember,
    live: watch::Receiver<Arc<ReloadableConfig>>,
) -> (HealthChecker, HealthCheckerChannels) {
    let targets = TargetDialer::new(
        member.group.watch_view(),
        SiteControls::egress_only(EgressPolicy::new(live.clone())),
    );
    let secrets = SecretStore::new(
        ReloadableConfig::secrets_reader(live.clone()),
        member.sealed_secrets(),
    );
    let logins = LoginClient::new(targets.clone(), secrets.clone());
    let applications = ApplicationClient::new(
        targets.clone(),
        secrets,
        LocalServices::new(live.clone(), site.temp_dir.path(), member.group.clone()),
    );
    HealthChecker::new(member.group.clone(), targets, logins, applications, live)
}

#[tokio::test]
async fn health_changes_are_replicated_to_group() {
    let site = TestSite::new();
    let member = site.start_member(1, 1).await;
    member.group.bootstrap().await.unwrap();
    crate::membership::membership_task::wait_until_member(member.group.watch_view(), member.id)
        .await;
    let fast_probes = ReloadableConfig {
        health_check: HealthCheckConfig {
            interval: Duration::from_millis(100),
            timeout: TEST_TIMEOUT,
        },
        ..permissive_config()
    };
    let (live_tx, live) = watch::channel(Arc::new(fast_probes.clone()));
    let stop = CancellationToken::new();
    let (checker, mut channels) = new_checker(&site, &member, live);
    let running = tokio::spawn(checker.run(stop.clone()));

    let address = closed_port();
    member.put_tcp_resource("db", &address.to_string()).await;
    let mut views = member.group.watch_view();
    let revision = views.borrow().state.revision;
    timeout(
        TEST_TIMEOUT,
        channels
            .report
            .wait_for(|report| report.progress.revision >= revision),
    )
    .await
    .unwrap()
    .unwrap();
    let mut snapshot = warren_api::v1::GroupSnapshot::default();
    channels
        .report
        .borrow()
        .add_to_snapshot(&views.borrow(), &mut snapshot);
    assert_eq!(
        snapshot.health.len(),
        1,
        "results must be reported once the revision counts as probed"
    );
    assert_eq!(
        snapshot.self_.unwrap().resource_conditions["db"],
        "target_down"
    );
    let detail = wait_for_health(&mut views, member.id, HealthState::Down).await;
    assert_eq!(detail, format!("{address} refused the connection"));

    let _listener = TcpListener::bind(address).await.unwrap();
    wait_for_health(&mut views, member.id, HealthState::Up).await;

    let deny_loopback = warren_core::net::destination::EgressRules {
        allow: vec![],
        deny: vec!["127.0.0.0/8".parse().unwrap()],
    };
    live_tx.send_replace(Arc::new(ReloadableConfig {
        egress: deny_loopback,
        ..fast_probes
    }));
    let detail = wait_for_health(&mut views, member.id, HealthState::Down).await;
    assert!(
        detail.contains("denied by the agent's egress policy"),
        "{detail}"
    );
    stop.cancel();
    timeout(TEST_TIMEOUT, running).await.unwrap().unwrap();
    member.shutdown().await;
}

#[tokio::test]
async fn passing_test_counts_as_a_health_check() {
    let site = TestSite::new();
    let member = site.start_member(1, 1).await;
    member.group.bootstrap().await.unwrap();
    crate::membership::membership_task::wait_until_member(member.group.watch_view(), member.id)
        .await;
    let (_live_tx, live) = watch::channel(Arc::new(ReloadableConfig {
        health_check: HealthCheckConfig {
            interval: Duration::from_secs(86_400),
            timeout: TEST_TIMEOUT,
        },
        ..permissive_config()
    }));
    let (checker, _channels) = new_checker(&site, &member, live);
    let prober = checker.prober();
    let stop = CancellationToken::new();
    let running = tokio::spawn(checker.run(stop.clone()));

    let address = closed_port();
    member.put_tcp_resource("db", &address.to_string()).await;
    let mut views = member.group.watch_view();
    wait_for_health(&mut views, member.id, HealthState::Suspect).await;
    let _listener = TcpListener::bind(address).await.unwrap();
    for _ in 0..warren_core::status::target_health::HEALTHY_THRESHOLD {
        prober
            .test_by_name(&"db".parse().unwrap(), 0)
            .await
            .unwrap();
    }
    wait_for_health(&mut views, member.id, HealthState::Up).await;
    stop.cancel();
    timeout(TEST_TIMEOUT, running).await.unwrap().unwrap();
    member.shutdown().await;
}
