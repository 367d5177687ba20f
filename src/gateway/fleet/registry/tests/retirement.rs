//! Tests of when an operator's drain retires sessions.

use warren_core::group::{signed_config::MemberSettings, state::MemberAdminState};

use super::*;

#[tokio::test(start_paused = true)]
async fn operator_drain_retires_sessions_only_if_another_agent_can_take_them() {
    let registry = Registry::default();
    let settings = MemberSettings {
        admin_state: MemberAdminState::Draining,
        ..MemberSettings::default()
    };
    let group_seen_by = |member| {
        group_at(member, &[1, 2], &["db"]).with(vec![Setting::Agent(test_agent_id(1), settings)])
    };
    let first = connect_agent(&registry, 1, echo_handler).await;
    group_seen_by(1).report(&registry, &first.tunnel);
    let group = registry.get_or_create_group(test_group_id());
    let db = name("db");
    let drained = |agent| {
        timeout(
            TEST_TIMEOUT,
            group.wait_until_drained_by_operator(&registry, test_agent_id(agent), &db, 0.5),
        )
    };
    assert!(drained(1).await.is_err());

    let second = connect_agent(&registry, 2, echo_handler).await;
    group_seen_by(2).report(&registry, &second.tunnel);
    assert!(drained(1).await.is_ok());
    assert!(drained(2).await.is_err());
}
