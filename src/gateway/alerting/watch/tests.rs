use std::ops::Range;

use super::*;
use crate::What;

fn trouble(what: What, id: &str) -> Trouble {
    Trouble { what, id: id.into(), name: id.into(), reason: String::new(), expected: false }
}

fn lost(id: &str) -> Trouble {
    trouble(What::AgentNotResponding, id)
}

fn ids(told: &[Told]) -> Vec<&str> {
    told.iter().map(|told| told.trouble.id.as_str()).collect()
}

/// Updates the tracker once for each of `seconds`. Returns every change with the second it happened in.
fn run(watch: &mut Watch, seconds: Range<u64>, troubles: &[Trouble]) -> Vec<(u64, News)> {
    let look = |second| Some((second, watch.look(troubles, second * 1_000)?));
    seconds.filter_map(look).collect()
}

#[test]
fn a_lost_member_is_told_once_and_so_is_its_return() {
    let mut watch = Watch::default();
    assert_eq!(run(&mut watch, 0..10, &[]), []);
    let begun = run(&mut watch, 10..3_000, &[lost("a")]);
    let [(15, News { new, over, still })] = &begun[..] else { panic!("{begun:?}") };
    assert_eq!((ids(new), over.len(), still.len(), new[0].since_ms), (vec!["a"], 0, 0, 10_000));
    let ended = run(&mut watch, 3_000..9_000, &[]);
    let [(3_010, News { new, over, still })] = &ended[..] else { panic!("{ended:?}") };
    assert_eq!((new.len(), ids(over), still.len(), over[0].over_ms), (0, vec!["a"], 0, Some(3_000_000)));
    assert!(watch.is_idle(), "the resolved alert is evicted");
}

#[test]
fn a_short_absence_is_no_news_and_neither_is_a_short_return() {
    let mut watch = Watch::default();
    assert_eq!(run(&mut watch, 0..4, &[lost("a")]), []);
    assert_eq!(run(&mut watch, 4..60, &[]), []);
    assert_eq!(run(&mut watch, 60..70, &[lost("a")]).len(), 1);
    assert_eq!(run(&mut watch, 70..79, &[]), []);
    assert_eq!(run(&mut watch, 79..200, &[lost("a")]), []);
}

#[test]
fn an_agent_that_took_its_leave_has_minutes_to_come_back() {
    let mut watch = Watch::default();
    let stopped = Trouble { expected: true, ..lost("a") };
    let told = run(&mut watch, 0..400, &[stopped]);
    let [(300, News { new, .. })] = &told[..] else { panic!("{told:?}") };
    assert_eq!(new[0].trouble.to_string(), "a was stopped and has not restarted");
}

#[test]
fn what_belongs_together_is_told_together() {
    let mut watch = Watch::default();
    assert_eq!(run(&mut watch, 0..3, &[lost("a")]), []);
    let down = [lost("a"), lost("b"), trouble(What::GroupDown, "g"), trouble(What::AgentDegraded, "c")];
    let told = run(&mut watch, 3..50, &down);
    let [(5, News { new, .. })] = &told[..] else { panic!("{told:?}") };
    assert_eq!(ids(new), ["a", "b", "g"]);
    // One agent recovers a few seconds before the others.
    assert_eq!(run(&mut watch, 50..55, &[lost("b"), trouble(What::GroupDown, "g")]), []);
    let told = run(&mut watch, 55..300, &[]);
    let [(65, News { over, still, .. })] = &told[..] else { panic!("{told:?}") };
    assert_eq!((over.len(), still.len()), (3, 0));
}

#[test]
fn more_trouble_is_told_with_what_lasts() {
    let mut watch = Watch::default();
    assert_eq!(run(&mut watch, 0..20, &[lost("a")]).len(), 1);
    let told = run(&mut watch, 20..60, &[lost("a"), lost("b")]);
    let [(25, News { new, over, still })] = &told[..] else { panic!("{told:?}") };
    assert_eq!((ids(new), over.len(), ids(still)), (vec!["b"], 0, vec!["a"]));
    let told = run(&mut watch, 60..900, &[lost("b")]);
    let [(70, News { new, over, still })] = &told[..] else { panic!("{told:?}") };
    assert_eq!((new.len(), ids(over), ids(still)), (0, vec!["a"], vec!["b"]));
}

#[test]
fn what_cannot_be_seen_is_not_over() {
    let mut watch = Watch::default();
    let resource = trouble(What::ResourceDown, "db");
    assert_eq!(run(&mut watch, 0..20, std::slice::from_ref(&resource)).len(), 1);
    let told = run(&mut watch, 20..400, &[trouble(What::GroupDown, "g")]);
    assert!(told.iter().all(|(_, news)| news.over.is_empty()), "{told:?}");
}

#[test]
fn a_member_that_comes_and_goes_gets_fewer_words_each_time() {
    let mut watch = Watch::default();
    let mut words = 0;
    // The agent alternates between down and up every 30 seconds for three hours.
    for minute in 0..180 {
        words += run(&mut watch, minute * 60..minute * 60 + 30, &[lost("a")]).len();
        words += run(&mut watch, minute * 60 + 30..minute * 60 + 60, &[]).len();
    }
    assert_eq!(words, 5);
}

#[test]
fn a_restart_repeats_nothing() {
    let mut watch = Watch::default();
    assert_eq!(run(&mut watch, 0..20, &[lost("a")]).len(), 1);
    let kept = serde_json::to_string(&watch.told()).unwrap();
    let mut again = Watch::resume(serde_json::from_str(&kept).unwrap());
    assert_eq!(run(&mut again, 30..90, &[lost("a")]), []);
    assert_eq!(run(&mut again, 90..300, &[]).len(), 1, "the resolution is reported");
    let mut never = Watch::resume(again.told());
    assert_eq!(run(&mut never, 300..900, &[]), []);
}
