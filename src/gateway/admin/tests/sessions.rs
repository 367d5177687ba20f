//! Tests of the `Sessions` service across gateways.
use tonic::Code;
use warren_api::{
    time,
    v1::{GetSessionRequest, ListSessionsRequest},
};
use warren_core::id::GatewayId;
use warren_fleet::{registry::session_meters::SessionMeters, resource_key::ResourceKey, testing};
use warren_records::{SessionFailure, SessionOutcome};
use warren_store::GatewayRecord;
use warren_tunnel::{CloseReason, Hello};

use super::{code_and_reason, gateway::TestGateway};

#[tokio::test]
async fn any_gateway_lists_and_gets_sessions_of_its_peers() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let site = remote.start_site("site").await;
    let key = ResourceKey {
        group: site.group,
        resource: "db".parse().unwrap(),
    };
    let meters = SessionMeters::for_group("site".into());
    let begin = |gateway: &TestGateway, trace: u8| {
        gateway
            .context
            .sessions
            .begin(&key, &meters, "127.0.0.1:9".parse().unwrap(), [trace; 16])
    };
    let theirs = begin(&remote, 1);
    let ours = begin(&local, 2);
    begin(&remote, 3).end(SessionOutcome::Closed, String::new());
    let sessions = local.admin().sessions();
    let list = |include_closed, page_size| ListSessionsRequest {
        group: "site".into(),
        include_closed,
        page_size,
        ..Default::default()
    };
    let listed = sessions
        .clone()
        .list(list(true, 0))
        .await
        .unwrap()
        .into_inner();
    let near = local.context.gateway.to_string();
    let far = remote.context.gateway.to_string();
    let gateways: Vec<_> = listed
        .sessions
        .iter()
        .map(|session| &*session.gateway)
        .collect();
    assert_eq!(
        gateways,
        [&near, &far, &far],
        "newest first, and the closed session last"
    );
    assert_eq!((listed.total_open, listed.unreachable.len()), (2, 0));
    assert_eq!(
        sessions
            .clone()
            .list(list(false, 1))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .len(),
        1
    );

    // Register a gateway whose tunnel has closed.
    let (gone, _far_end) = testing::tunnel_pair(Hello::new(1, 1, 0));
    gone.ready().await.unwrap();
    gone.close(CloseReason::Shutdown, "gateway stops");
    gone.closed().await;
    let silent = GatewayRecord {
        id: GatewayId::from_random(9),
        url: "https://gone".into(),
        address: String::new(),
        version: String::new(),
        heartbeat_age_s: 0,
    };
    local.context.peers.add_tunnel(silent.id, gone);
    local
        .context
        .store
        .gateways()
        .heartbeat(&silent)
        .await
        .unwrap();
    let listed = sessions
        .clone()
        .list(list(true, 0))
        .await
        .unwrap()
        .into_inner();
    let missing: Vec<_> = listed
        .unreachable
        .iter()
        .map(|one| (&*one.gateway, &*one.message))
        .collect();
    assert_eq!(
        (listed.sessions.len(), missing),
        (3, vec![(&*silent.id.to_string(), "not connected")])
    );

    let get = |id: String| {
        let mut sessions = sessions.clone();
        async move {
            sessions
                .get(GetSessionRequest { id })
                .await
                .map(tonic::Response::into_inner)
        }
    };
    let id = format!("{}@{far}", theirs.id());
    assert_eq!(
        get(id).await.unwrap().trace_id,
        "01".repeat(16),
        "lookup by listed ID"
    );
    assert_eq!(
        get("01".repeat(16)).await.unwrap().gateway,
        far,
        "lookup by trace ID"
    );
    assert_eq!(
        get(ours.id().to_string()).await.unwrap().gateway,
        near,
        "a bare number refers to the local gateway"
    );
    let unknown = get(format!("99@{far}")).await.unwrap_err();
    assert_eq!(
        code_and_reason(&unknown),
        (Code::NotFound, "unknown_session")
    );
    for id in [format!("1@{}", silent.id), "09".repeat(16)] {
        let unreachable = get(id).await.unwrap_err();
        assert_eq!(
            code_and_reason(&unreachable),
            (Code::Unavailable, "unreachable"),
            "the unreachable gateway may have the session"
        );
    }
    let nonsense = get(format!("1@{far}@")).await.unwrap_err();
    assert_eq!(
        code_and_reason(&nonsense),
        (Code::NotFound, "unknown_session")
    );

    let alone = remote
        .admin()
        .sessions()
        .get(GetSessionRequest {
            id: theirs.id().to_string(),
        })
        .await;
    assert_eq!(
        alone.unwrap().into_inner().id,
        theirs.id().to_string(),
        "a gateway without peers omits its ID"
    );
}

#[tokio::test]
async fn filters_and_counts_cover_all_gateways() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let site = remote.start_site("site").await;
    local.sync_registry().await;
    let meters = SessionMeters::for_group("site".into());
    let begin = |gateway: &TestGateway, resource: &str, trace: u8| {
        let key = ResourceKey {
            group: site.group,
            resource: resource.parse().unwrap(),
        };
        gateway
            .context
            .sessions
            .begin(&key, &meters, "192.0.2.7:9".parse().unwrap(), [trace; 16])
    };
    let no_agent = SessionOutcome::NotOpened(SessionFailure::NoAgent);
    let _open = begin(&local, "orders", 1);
    begin(&local, "orders", 2).end(SessionOutcome::Closed, String::new());
    begin(&local, "wiki", 3).end(no_agent, "Nobody is connected".to_owned());
    begin(&remote, "orders", 4).end(no_agent, String::new());
    let list = async |request: ListSessionsRequest| {
        local
            .admin()
            .sessions()
            .list(request)
            .await
            .unwrap()
            .into_inner()
    };
    let traces = async |request: ListSessionsRequest| {
        let sessions = list(request).await.sessions;
        let mut traces: Vec<_> = sessions
            .iter()
            .map(|session| session.trace_id[1..2].to_owned())
            .collect();
        traces.sort();
        traces.concat()
    };
    let all = || ListSessionsRequest {
        include_closed: true,
        ..Default::default()
    };
    let trace = "04".repeat(16);
    for (search, expected) in [
        ("SITE/ord", "124"),
        ("nobody wiki", "3"),
        ("nobody orders", ""),
        ("no_agent", "34"),
        ("192.0.2.7", "1234"),
        (trace.as_str(), "4"),
    ] {
        assert_eq!(
            traces(ListSessionsRequest {
                search: search.into(),
                ..all()
            })
            .await,
            expected,
            "{search}"
        );
    }
    assert_eq!(
        traces(ListSessionsRequest {
            omit_open: true,
            ..Default::default()
        })
        .await,
        "234"
    );
    assert_eq!(
        traces(ListSessionsRequest {
            outcome: "closed".into(),
            ..Default::default()
        })
        .await,
        "2"
    );
    for seconds in [0, 1] {
        let until_time = Some(time::Timestamp { seconds, nanos: 0 });
        let request = ListSessionsRequest {
            until_time,
            ..all()
        };
        assert_eq!(traces(request).await, "", "{seconds}");
    }

    let request = ListSessionsRequest {
        count_interval: Some(time::seconds(3_600)),
        page_size: 1,
        ..all()
    };
    let counts = list(request).await.counts;
    let total = |outcome: &str| {
        counts
            .iter()
            .filter(|one| one.outcome == outcome)
            .map(|one| one.count)
            .sum::<u32>()
    };
    assert_eq!(
        ["open", "closed", "no_agent_available"].map(total),
        [1, 1, 2]
    );
    assert!(
        counts
            .iter()
            .all(|one| time::to_millis(one.start_time).is_multiple_of(3_600_000))
    );
}
