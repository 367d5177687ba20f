use super::*;
use crate::{Trouble, watch::Watch};

const URL: &str = "https://gateway.example.com";

fn trouble(what: What, name: &str, reason: &str) -> Trouble {
    Trouble { what, id: name.into(), name: name.into(), reason: reason.into(), expected: false }
}

/// Returns the changes of a group when `alerts` fire, and when they resolve.
fn news(label: &str, troubles: &[Trouble]) -> [GroupNews; 2] {
    let mut watch = Watch::default();
    let mut find = |from: u64, troubles: &[Trouble]| {
        let news = (from..from + 99).find_map(|second| watch.look(troubles, second * 1_000)).unwrap();
        GroupNews { id: "grp-1".into(), label: label.into(), news }
    };
    [find(0, troubles), find(600, &[])]
}

fn message(groups: Vec<GroupNews>) -> Message {
    Message { id: "msg_1".into(), made_ms: 9_000, groups, left_out: 0, is_test: false }
}

#[test]
fn a_message_says_what_since_when_what_callers_notice_and_what_to_do() {
    let [begun, ended] = news("acme/site", &[trouble(What::AgentNotResponding, "agent-2", "process exited")]);
    let begun = message(vec![begun]);
    assert_eq!(subject(&begun), "acme/site: agent-2 is not responding: process exited");
    assert_eq!(
        body(&begun, URL),
        "Firing: acme/site\n  \
         - agent-2 is not responding: process exited (since 1970-01-01 00:00:00 UTC)\n\n\
         Impact: Sessions on agent-2 are interrupted. New sessions are routed to the other agents.\n\
         Next step: Run `warren groups status acme/site`. On the agent's host, run `systemctl status warren-agent` and `warren doctor`.\n\
         Console: https://gateway.example.com/console/#/groups/grp-1\n\n"
    );
    let ended = message(vec![ended]);
    assert_eq!(subject(&ended), "acme/site: agent-2 is responding again");
    assert!(body(&ended, URL).starts_with(
        "Resolved: acme/site\n  - agent-2 is responding again (fired from 1970-01-01 00:00:00 UTC to 1970-01-01 00:10:00 UTC)\n"
    ));
}

#[test]
fn the_worst_comes_first() {
    let troubles = [trouble(What::AgentNotResponding, "a", ""), trouble(What::GroupDown, "site", "")];
    let message = message(vec![news("site", &troubles)[0].clone()]);
    assert_eq!(subject(&message), "site: group is down (+1 more)");
    assert!(body(&message, URL).contains("cannot connect to any resource"));
}

#[test]
fn many_groups_are_named_up_to_a_number() {
    let group = |number| news(&format!("site-{number:03}"), &[trouble(What::GroupDown, "g", "")])[0].clone();
    let mut message = message((0..200).map(group).collect());
    message.left_out = 50;
    assert_eq!(subject(&message), "alerts firing in 250 groups");
    let body = body(&message, URL);
    assert!(body.starts_with("Alerts firing in 250 groups.\n\n  site-000: group is down\n"), "{body}");
    assert!(body.contains("  site-019: group is down\n  and 230 more\n"), "{body}");
}
