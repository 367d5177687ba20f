use super::*;
use crate::{Trouble, What, watch::Watch};

/// Returns the changes of a group when an agent stops responding, and when it recovers.
fn lost_and_back(group: &str) -> [GroupNews; 2] {
    let trouble = Trouble {
        what: What::AgentNotResponding,
        id: "a".into(),
        name: "a".into(),
        reason: String::new(),
        expected: false,
    };
    let mut watch = Watch::default();
    let told = |news| GroupNews { id: group.into(), label: group.into(), news };
    let begun = (0..10).find_map(|second| watch.look(std::slice::from_ref(&trouble), second * 1_000));
    let ended = (10..30).find_map(|second| watch.look(&[], second * 1_000));
    [told(begun.unwrap()), told(ended.unwrap())]
}

fn failed() -> Outcome {
    Outcome::Failed { why: "status 500".into(), left: Vec::new(), wait: None }
}

const TAKEN: Outcome = Outcome::Taken { refused: None };

#[test]
fn two_hundred_groups_at_once_are_one_message() {
    let mut outbox = Outbox::default();
    for number in 0..300 {
        let [lost, _] = lost_and_back(&format!("site-{number}"));
        outbox.add(lost, 1_000 + number * 10);
        assert!(!outbox.advance(1_000 + number * 10, || unreachable!()));
    }
    assert!(outbox.advance(5_000, || "m1".into()));
    let (message, to) = outbox.due(5_000).unwrap();
    assert_eq!((message.groups.len(), message.left_out, to.len()), (200, 100, 0));
    assert_eq!(outbox.waits(), 300);
    assert_eq!(outbox.tried(TAKEN, 5_100, 0), Then::Done);
    assert_eq!((outbox.due(99_000), outbox.waits()), (None, 0));
}

#[test]
fn a_message_that_is_not_taken_comes_again_under_its_id_and_is_given_up_after_hours() {
    let mut outbox = Outbox::default();
    let [lost, back] = lost_and_back("site");
    outbox.add(lost, 0);
    assert!(outbox.advance(4_000, || "m1".into()));
    let (mut now_ms, mut tries, mut waits) = (4_000, 0, Vec::new());
    let given_up = loop {
        let (message, _) = outbox.due(now_ms).unwrap();
        assert_eq!(message.id, "m1");
        tries += 1;
        match outbox.tried(failed(), now_ms, u64::MAX) {
            Then::Again => {}
            then => break then,
        }
        outbox.add(back.clone(), now_ms);
        assert!(!outbox.advance(now_ms + 9_000, || unreachable!()), "only one notification is in flight");
        let next = (now_ms..).step_by(500).find(|at| outbox.due(*at).is_some()).unwrap();
        waits.push(next - now_ms);
        now_ms = next;
    };
    assert_eq!(given_up, Then::GivenUp);
    assert!((20..60).contains(&tries), "{tries}");
    assert!(waits.is_sorted() && waits[0] <= 2_000 && *waits.last().unwrap() <= 900_000, "{waits:?}");
    assert_eq!(outbox.last_error, "status 500");
    assert!(outbox.advance(now_ms, || "m2".into()), "queued changes are sent next");
}

#[test]
fn a_mail_goes_again_only_to_those_who_have_not_got_it() {
    let mut outbox = Outbox::default();
    outbox.add(lost_and_back("site")[0].clone(), 0);
    outbox.advance(4_000, || "m1".into());
    let left = vec!["b@x".to_owned()];
    outbox.tried(Outcome::Failed { why: "greylisted".into(), left: left.clone(), wait: None }, 4_000, 0);
    let kept: Outbox = serde_json::from_str(&serde_json::to_string(&outbox).unwrap()).unwrap();
    assert_eq!(kept, outbox);
    assert_eq!(kept.due(9_000).unwrap().1, left);
}

#[test]
fn who_got_many_messages_gets_the_rest_as_one() {
    let mut outbox = Outbox::default();
    let mut messages = Vec::new();
    // One more group fails every ten seconds for ten minutes.
    for second in 0..600 {
        let now_ms = 1_000_000 + second * 1_000;
        if second % 10 == 0 {
            outbox.add(lost_and_back(&format!("site-{second}"))[0].clone(), now_ms);
        }
        if outbox.advance(now_ms, || second.to_string()) {
            messages.push(outbox.due(now_ms).unwrap().0.groups.len());
            outbox.tried(TAKEN, now_ms, 0);
        }
    }
    assert_eq!(messages, [1, 1, 1, 1, 1, 1, 25, 1, 1, 1, 1, 1]);
}

#[test]
fn what_ends_before_it_was_sent_is_told_as_over() {
    let [lost, back] = lost_and_back("site");
    let mut outbox = Outbox::default();
    outbox.add(lost.clone(), 0);
    outbox.add(back.clone(), 1_000);
    outbox.advance(4_000, || "m1".into());
    let news = &outbox.due(4_000).unwrap().0.groups[0].news;
    assert_eq!((news.new.len(), news.over.len(), news.still.len()), (0, 1, 0));
    // The alert fires again before its resolution is sent, so the receiver has nothing to learn.
    let mut outbox = Outbox::default();
    outbox.add(back, 0);
    outbox.add(lost, 1_000);
    assert_eq!(outbox.waits(), 0);
}
