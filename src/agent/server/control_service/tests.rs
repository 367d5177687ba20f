//! Tests of the Control service, called the way a gateway calls it.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::{io::DuplexStream, time::timeout};
use tokio_stream::StreamExt;
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};
use warren_api::v1::{control_client::ControlClient, propose_response::Outcome};
use warren_core::{config::Resource, group::signed_config::SignedConfig, id::GroupId};

use super::*;
use crate::{
    testing::{TEST_TIMEOUT, TestMember, TestSite, with_signed_resource},
    timeouts::ControlServiceTimeouts,
};

async fn bootstrap_member(site: &TestSite) -> TestMember {
    let member = site.start_member(1, 1).await;
    member.group.bootstrap().await.unwrap();
    crate::membership::membership_task::wait_until_member(member.group.watch_view(), member.id)
        .await;
    member
}

/// Connects a Control client over an in-memory session.
async fn connect_client(
    member: &TestMember,
    verification: &TunnelVerification,
) -> ControlClient<Channel> {
    let (_, sessions) = watch::channel(7);
    let context = member.control_context(sessions);
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    tokio::spawn(context.serve(server_io, verification.clone()));
    let mut client_io: Option<DuplexStream> = Some(client_io);
    let connector = tower::service_fn(move |_| {
        std::future::ready(
            client_io
                .take()
                .map(TokioIo::new)
                .ok_or_else(|| std::io::Error::other("taken")),
        )
    });
    let channel = Endpoint::from_static("http://agent")
        .connect_with_connector(connector)
        .await
        .unwrap();
    ControlClient::new(channel)
}

fn with_resource(base: &SignedConfig, name: &str) -> SignedConfig {
    let resource = Resource::new("db.corp:5432".parse().unwrap());
    with_signed_resource(base, GroupId::from_random(1), name, resource)
}

/// Sends the entries of `config` that are later than `since`.
async fn install(
    client: &mut ControlClient<Channel>,
    config: &SignedConfig,
    since: u64,
) -> Outcome {
    let update = serde_json::to_vec(&config.update_since(since))
        .unwrap()
        .into();
    let response = client
        .install_config(v1::InstallConfigRequest {
            update,
            is_catch_up: false,
        })
        .await;
    response.unwrap().into_inner().outcome.unwrap()
}

#[tokio::test]
async fn watch_sends_initial_snapshot_and_changes() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let verification = TunnelVerification::default();
    let mut client = connect_client(&member, &verification).await;
    let mut snapshots = client
        .watch(v1::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    let first = snapshots.next().await.unwrap().unwrap();
    timeout(TEST_TIMEOUT, verification.wait_until_verified())
        .await
        .unwrap();
    assert_eq!(first.member, member.id.to_string());
    let self_report = first.self_.unwrap();
    assert!(
        self_report.sessions == 7
            && self_report.resident_bytes > 0
            && self_report.certificate_expires_s > 0,
        "{self_report:?}"
    );

    assert!(matches!(
        install(
            &mut client,
            &with_resource(&SignedConfig::default(), "db"),
            0
        )
        .await,
        Outcome::Applied(_)
    ));
    let mut views = member.group.watch_view();
    timeout(
        TEST_TIMEOUT,
        views.wait_for(|view| view.state.revision == 1),
    )
    .await
    .unwrap()
    .unwrap();
    // The rest needs no real I/O, so it can run on virtual time.
    tokio::time::pause();
    let changed = async {
        loop {
            let snapshot = snapshots.next().await.unwrap().unwrap();
            if convert::config_version_from_proto(snapshot.config).revision == 1 {
                break;
            }
        }
    };
    timeout(
        ControlServiceTimeouts::DEFAULT.snapshot_poll_interval / 5,
        changed,
    )
    .await
    .expect("the change must be sent before the periodic snapshot");
    tokio::time::resume();
    member.shutdown().await;
}

#[tokio::test]
async fn config_is_installed_once_and_exported_whole() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let mut client = connect_client(&member, &TunnelVerification::default()).await;
    let first = with_resource(&SignedConfig::default(), "db");
    let second = with_resource(&first, "web");
    let incomplete = install(&mut client, &second, 1).await;
    assert!(matches!(incomplete, Outcome::Refused(refused) if refused.reason == "config_mismatch"));
    for config in [&second, &second, &first] {
        let Outcome::Applied(applied) = install(&mut client, config, 0).await else {
            panic!("not applied")
        };
        assert_eq!(
            convert::config_version_from_proto(applied.config),
            second.version()
        );
    }
    let garbled = v1::InstallConfigRequest {
        update: (&b"x"[..]).into(),
        is_catch_up: false,
    };
    assert_eq!(
        client.install_config(garbled).await.unwrap_err().code(),
        Code::InvalidArgument
    );

    let mut views = member.group.watch_view();
    timeout(
        TEST_TIMEOUT,
        views.wait_for(|view| view.state.revision == 2),
    )
    .await
    .unwrap()
    .unwrap();
    let version = Some(convert::config_version_to_proto(second.version()));
    let exported = client
        .export_config(v1::ExportConfigRequest { version })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        serde_json::from_slice::<SignedConfig>(&exported.config).unwrap(),
        second
    );
    member.shutdown().await;
}

#[tokio::test]
async fn agent_revoked_by_trust_update_cannot_join() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let revoked_member = site.start_member(2, 1).await;
    let mut client = connect_client(&member, &TunnelVerification::default()).await;
    let revoked = vec!["??".to_owned(), revoked_member.id.to_string()];
    client
        .update_trust(v1::UpdateTrustRequest {
            revoked,
            ..Default::default()
        })
        .await
        .unwrap();
    let refused = revoked_member
        .group
        .join(&[(member.id, member.address.clone())], TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("was revoked"), "{refused}");
    revoked_member.shutdown().await;
    member.shutdown().await;
}

#[test]
fn snapshot_with_only_new_gauges_is_held_back() {
    let start = Instant::now();
    let mut filter = SnapshotFilter::default();
    for (uptime_s, term, quorum, is_sent) in [
        (0, 1, true, true),
        (5, 1, true, false),
        (10, 2, true, true),
        (35, 2, true, false),
        (40, 2, true, true),
        (45, 2, false, true),
        (50, 2, false, true),
    ] {
        let snapshot = v1::GroupSnapshot {
            term,
            quorum,
            self_: Some(v1::SelfReport {
                uptime_s,
                ..Default::default()
            }),
            ..Default::default()
        };
        let now = start + Duration::from_secs(uptime_s);
        assert_eq!(filter.admit(&snapshot, now), is_sent, "at {uptime_s} s");
    }
}

/// A reload runs on another thread than the report, even if the runtime has a single worker.
#[tokio::test]
async fn reports_do_not_deadlock_with_config_reloads() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let mut context = member.control_context(watch::channel(0).1);
    let reloads = watch::Sender::new(context.config.borrow().clone());
    context.config = reloads.subscribe();
    let (done, finished) = tokio::sync::oneshot::channel();
    // The runtime would wait forever for a blocking task that has deadlocked.
    std::thread::spawn(move || {
        while !reloads.is_closed() {
            reloads.send_modify(|_| ());
        }
    });
    std::thread::spawn(move || {
        for _ in 0..2_000 {
            context.self_report();
        }
        done.send(())
    });
    timeout(TEST_TIMEOUT, finished).await.unwrap().unwrap();
    member.shutdown().await;
}
