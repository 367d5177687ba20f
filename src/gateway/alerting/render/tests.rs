use super::*;
use crate::{Alert, alert_tracker::AlertTracker};

const URL: &str = "https://gateway.example.com";

fn new_alert(kind: AlertKind, name: &str, reason: &str) -> Alert {
    Alert {
        kind,
        id: name.into(),
        name: name.into(),
        reason: reason.into(),
        condition: "no_tunnel".into(),
        expected: false,
    }
}

/// Returns the changes of a group when `alerts` fire, and when they resolve.
fn firing_and_resolved(label: &str, alerts: &[Alert]) -> [GroupChanges; 2] {
    let mut tracker = AlertTracker::default();
    let mut find = |from: u64, alerts: &[Alert]| {
        let changes = (from..from + 99)
            .find_map(|second| tracker.update(alerts, second * 1_000))
            .unwrap();
        GroupChanges {
            id: "grp-1".into(),
            label: label.into(),
            changes,
        }
    };
    [find(0, alerts), find(600, &[])]
}

fn new_notification(groups: Vec<GroupChanges>) -> Notification {
    Notification {
        id: "msg_1".into(),
        created_ms: 9_000,
        groups,
        omitted_groups: 0,
        is_test: false,
    }
}

#[test]
fn notification_includes_start_time_impact_and_next_step() {
    let [firing, resolved] = firing_and_resolved(
        "acme/site",
        &[new_alert(
            AlertKind::AgentNotResponding,
            "agent-2",
            "process exited",
        )],
    );
    let firing = new_notification(vec![firing]);
    assert_eq!(
        subject(&firing),
        "acme/site: agent-2 is not responding: process exited"
    );
    assert_eq!(
        body(&firing, URL),
        "Firing: acme/site\n  \
         - agent-2 is not responding: process exited (since 1970-01-01 00:00:00 UTC)\n\n\
         Impact: Sessions on agent-2 are interrupted. New sessions are routed to the other agents.\n\
         Next step: Check that the agent is running and can connect to the gateway (run `warren doctor` on the agent's host).\n\
         Console: https://gateway.example.com/console/#/groups/grp-1\n\n"
    );
    let resolved = new_notification(vec![resolved]);
    assert_eq!(subject(&resolved), "acme/site: agent-2 is responding again");
    assert!(body(&resolved, URL).starts_with(
        "Resolved: acme/site\n  - agent-2 is responding again (fired from 1970-01-01 00:00:00 UTC to 1970-01-01 00:10:00 UTC)\n"
    ));
}

#[test]
fn subject_names_most_severe_alert() {
    let alerts = [
        new_alert(AlertKind::AgentNotResponding, "a", ""),
        new_alert(AlertKind::GroupDown, "site", ""),
    ];
    let notification = new_notification(vec![firing_and_resolved("site", &alerts)[0].clone()]);
    assert_eq!(subject(&notification), "site: group is down (+1 more)");
    assert!(body(&notification, URL).contains("cannot connect to any resource"));
}

#[test]
fn long_group_list_is_truncated() {
    let group = |number| {
        firing_and_resolved(
            &format!("site-{number:03}"),
            &[new_alert(AlertKind::GroupDown, "g", "")],
        )[0]
        .clone()
    };
    let mut notification = new_notification((0..200).map(group).collect());
    notification.omitted_groups = 50;
    assert_eq!(subject(&notification), "alerts firing in 250 groups");
    let body = body(&notification, URL);
    assert!(
        body.starts_with("Alerts firing in 250 groups.\n\n  site-000: group is down\n"),
        "{body}"
    );
    assert!(
        body.contains("  site-019: group is down\n  and 230 more\n"),
        "{body}"
    );
}
