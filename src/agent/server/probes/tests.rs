//! Tests that health check results reach the group's replicated state.

use tokio::{net::TcpListener, time::timeout};
use warren_core::id::AgentId;
use warren_secrets::Secrets;

use super::*;
use crate::{
    config::Live,
    offers::Offers,
    targets::Veto,
    testing::{PATIENCE, Site, gateway::closed_port, live},
};

async fn said(views: &mut watch::Receiver<Arc<GroupView>>, me: AgentId, verdict: Verdict) -> String {
    let db: Name = "db".parse().unwrap();
    let view = views.wait_for(|view| view.state.resource_verdict(me, &db) == verdict);
    let view = timeout(PATIENCE, view).await.unwrap().unwrap();
    view.state.resource_verdicts[&me][&db].detail.clone()
}

#[tokio::test]
async fn the_group_learns_that_a_resource_went_and_came_back() {
    let site = Site::new();
    let member = site.member(1, 1).await;
    member.group.found().await.unwrap();
    crate::membership::joined(member.group.watch(), member.id).await;
    let often = Live { probe_interval: Duration::from_millis(100), ..live() };
    let (live_tx, live) = watch::channel(Arc::new(often.clone()));
    let targets = Targets::new(member.group.watch(), Veto::new(live.clone()));
    let stop = CancellationToken::new();
    let secrets = Secrets::new(Live::secrets_reader(live.clone()), member.vault());
    let logins = Logins::new(targets.clone(), secrets.clone());
    let applications = Applications::new(targets.clone(), secrets, Offers::new(live.clone()));
    let (probes, mut ears) = Probes::new(member.group.clone(), targets, logins, applications, live);
    let running = tokio::spawn(probes.run(stop.clone()));

    let address = closed_port().await;
    member.put("db", &address.to_string()).await;
    let mut views = member.group.watch();
    let revision = views.borrow().state.revision;
    timeout(PATIENCE, ears.looked.wait_for(|looked| looked.revision >= revision)).await.unwrap().unwrap();
    let verdict = views.borrow().state.resource_verdict(member.id, &"db".parse().unwrap());
    assert_ne!(verdict, Verdict::Up, "results must be replicated before the revision counts as probed");
    let detail = said(&mut views, member.id, Verdict::Down).await;
    assert_eq!(detail, format!("{address} refused the connection"));

    let _listener = TcpListener::bind(address).await.unwrap();
    said(&mut views, member.id, Verdict::Up).await;

    let veto = warren_core::destination::Rules { allow: vec![], deny: vec!["127.0.0.0/8".parse().unwrap()] };
    live_tx.send_replace(Arc::new(Live { egress: veto, ..often }));
    let detail = said(&mut views, member.id, Verdict::Down).await;
    assert!(detail.contains("denied by the agent's egress policy"), "{detail}");
    stop.cancel();
    timeout(PATIENCE, running).await.unwrap().unwrap();
    member.shutdown().await;
}
