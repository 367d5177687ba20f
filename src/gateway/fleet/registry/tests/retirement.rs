//! Tests of what the registry knows about an operator's drain.

use warren_core::{
    group::{signed_config::MemberSettings, state::MemberAdminState},
    limits::retirement::{DrainRequest, DrainSchedule},
};

use super::*;

#[tokio::test(start_paused = true)]
async fn drained_agent_is_no_substitute_and_enabling_it_wakes_its_sessions() {
    let registry = Registry::default();
    let drain = Some(DrainSchedule::after_request(
        None,
        DrainRequest::default(),
        0,
    ));
    let settings = MemberSettings {
        admin_state: MemberAdminState::Draining,
        drain,
        ..MemberSettings::default()
    };
    let group_seen_by = |member| {
        group_at(member, &[1, 2], &["db"]).with(vec![Setting::Agent(test_agent_id(1), settings)])
    };
    let first = connect_agent(&registry, 1, echo_handler).await;
    group_seen_by(1).report(&registry, &first.tunnel);

    let group = registry.get_or_create_group(test_group_id());
    let has_substitute = |excluded| group.has_substitute(&registry, &name("db"), excluded);
    assert_eq!(group.operator_drain(test_agent_id(1)), drain);
    assert!(!has_substitute(None));

    let second = connect_agent(&registry, 2, echo_handler).await;
    group_seen_by(2).report(&registry, &second.tunnel);
    assert!(has_substitute(None));
    assert!(!has_substitute(Some(test_agent_id(2))));

    let enable = async {
        let enabled = Setting::Agent(test_agent_id(1), MemberSettings::default());
        let group = group_seen_by(1).with(vec![enabled]);
        group.report(&registry, &first.tunnel);
    };
    let changed = group.operator_drain_changed(test_agent_id(1), drain);
    let (woken, ()) = tokio::join!(biased; timeout(TEST_TIMEOUT, changed), enable);
    woken.unwrap();
}
