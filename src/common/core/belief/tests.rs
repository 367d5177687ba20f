use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Reports = BTreeMap<AgentId, Report>;

fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
    numbers.iter().copied().map(AgentId::from_random).collect()
}

fn report(applied: u64, content: u64, voters: &[u64]) -> Report {
    Report { epoch: 1, applied, content, voters: agents(voters), quorum: true }
}

fn known(voters: &[u64]) -> Belief<u64> {
    let mut belief = Belief::default();
    belief.remember(Electorate { epoch: 1, applied: 1, voters: agents(voters) }, None);
    belief
}

/// Evaluates the reports and returns the effective view. In these tests, a view is just its digest.
fn hear(belief: &mut Belief<u64>, reports: &[(u64, Report)]) -> Option<u64> {
    let reports =
        reports.iter().map(|(agent, report)| (AgentId::from_random(*agent), report, &report.content));
    belief.hear(reports, std::iter::empty());
    match belief.believed() {
        Believed::Nothing => None,
        Believed::View(view) | Believed::Disputed { settled: view, .. } => Some(*view),
    }
}

#[test]
fn a_change_counts_once_most_voters_report_it() {
    let mut belief = known(&[1, 2, 3]);
    let (old, new) = (report(5, 50, &[1, 2, 3]), report(6, 60, &[1, 2, 3]));
    assert_eq!(hear(&mut belief, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]), Some(50));
    assert_eq!(hear(&mut belief, &[(1, new.clone()), (2, old.clone()), (3, old.clone())]), Some(50));
    assert_eq!(hear(&mut belief, &[(1, new.clone()), (2, new), (3, old.clone())]), Some(60));
    assert_eq!(belief.certainty(), Certainty::Settled);
    // A voter that missed the change does not bring the old config back, even if it is the only one left.
    assert_eq!(hear(&mut belief, &[(3, old)]), Some(60));
}

#[test]
fn a_stranger_is_not_heard() {
    let mut belief = known(&[1]);
    assert_eq!(hear(&mut belief, &[(9, report(u64::MAX, 99, &[9]))]), None);
    assert_eq!(hear(&mut belief, &[(1, report(5, 50, &[1])), (9, report(u64::MAX, 99, &[9]))]), Some(50));
    assert_eq!(hear(&mut belief, &[(9, report(u64::MAX, 99, &[9]))]), Some(50), "nor when it is alone");
    assert_eq!(
        hear(&mut Belief::default(), &[(9, report(1, 99, &[9]))]),
        None,
        "nor before anybody is known"
    );
}

#[test]
fn who_has_silenced_the_others_is_not_alone() {
    let mut belief = known(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    hear(&mut belief, &[(1, old.clone()), (2, old.clone()), (3, old)]);
    let (liar, lie) = (AgentId::from_random(1), report(9, 99, &[1]));
    let mut heard = |silent: &[u64]| {
        belief.hear(std::iter::once((liar, &lie, &lie.content)), agents(silent).into_iter());
        belief.believed() == Believed::View(&99)
    };
    assert!(!heard(&[2, 3]) && !heard(&[2]));
    assert!(heard(&[7, 8]), "strangers are nobody");
}

#[test]
fn the_group_grows_by_what_its_voters_report() {
    let mut belief = known(&[1]);
    assert_eq!(hear(&mut belief, &[(1, report(2, 20, &[1, 2]))]), Some(20));
    let both = report(3, 30, &[1, 2, 3]);
    assert_eq!(hear(&mut belief, &[(1, both.clone())]), Some(30), "the other one is away");
    assert_eq!((belief.certainty(), belief.electorate().voters.len()), (Certainty::Alone, 2));
    assert_eq!(hear(&mut belief, &[(1, both.clone()), (2, both)]), Some(30));
    assert_eq!((belief.certainty(), belief.electorate().voters.len()), (Certainty::Settled, 3));
}

#[test]
fn who_was_recovered_alone_is_believed_while_the_others_are_away() {
    let mut belief = known(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    hear(&mut belief, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]);
    let recovered = Report { epoch: 1_000_007, ..report(1, 70, &[1]) };
    assert_eq!(hear(&mut belief, &[(1, recovered.clone())]), Some(70));
    // One of the others is back: now two voters contradict each other.
    let cut_off = Report { quorum: false, ..old };
    assert_eq!(hear(&mut belief, &[(1, recovered.clone()), (2, cut_off)]), Some(50));
    assert_eq!(belief.believed(), Believed::Disputed { settled: &50, claimed: &70 });
    // An admin decides, by revoking the lost voters.
    belief.revoke(AgentId::from_random(2));
    belief.revoke(AgentId::from_random(3));
    assert_eq!(hear(&mut belief, &[(1, recovered)]), Some(70));
    assert_eq!((belief.certainty(), belief.electorate().epoch), (Certainty::Settled, 1_000_007));
}

#[test]
fn what_a_revoked_agent_alone_has_claimed_is_forgotten() {
    let mut belief = known(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    hear(&mut belief, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]);
    let lie = Report { epoch: u64::MAX, ..report(u64::MAX, 99, &[1]) };
    assert_eq!(hear(&mut belief, &[(1, lie.clone())]), Some(99), "nobody else is there to serve");
    assert_eq!(hear(&mut belief, &[(1, lie), (2, old.clone()), (3, old.clone())]), Some(50));
    belief.revoke(AgentId::from_random(1));
    assert_eq!(hear(&mut belief, &[(2, old.clone()), (3, old)]), Some(50));
    assert_eq!(belief.certainty(), Certainty::Settled);
}

#[test]
fn voters_that_another_gateway_settled_are_taken_over() {
    let mut belief = known(&[1]);
    belief.remember(Electorate { epoch: 1, applied: 9, voters: agents(&[2, 3]) }, Some((20, 20)));
    belief.remember(Electorate { epoch: 1, applied: 5, voters: agents(&[4]) }, None);
    assert_eq!((&belief.electorate().voters, belief.believed()), (&agents(&[2, 3]), Believed::View(&20)));
}

/// One step of a simulated group: new log entries, each voter's lag and connectivity, and forged reports.
#[derive(Debug, Clone)]
struct Step {
    /// New log entries, each with its own content.
    grows: u64,
    /// How many entries each honest voter is behind.
    lags: Vec<u64>,
    connected: Vec<bool>,
    lies: Vec<(usize, Lie)>,
}

#[derive(Debug, Clone)]
struct Lie {
    epoch: u64,
    applied: u64,
    content: u64,
    voters: Vec<u64>,
    quorum: bool,
}

const VOTERS: u64 = 5;
/// Two agents that are enrolled but are not voters.
const STRANGERS: [u64; 2] = [8, 9];

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..40_u64, Just(1_000_000), Just(u64::MAX)]
}

fn lie() -> impl Strategy<Value = Lie> {
    let voters = prop::collection::vec(1..10_u64, 0..6);
    (number(), number(), 0..40_u64, voters, any::<bool>())
        .prop_map(|(epoch, applied, content, voters, quorum)| Lie { epoch, applied, content, voters, quorum })
}

fn step(liars: usize) -> impl Strategy<Value = Step> {
    let voters = VOTERS as usize;
    (
        0..3_u64,
        prop::collection::vec(0..3_u64, voters),
        prop::collection::vec(prop::bool::weighted(0.8), voters),
        prop::collection::vec((0..liars, lie()), 0..3),
    )
        .prop_map(|(grows, lags, connected, lies)| Step { grows, lags, connected, lies })
}

/// What the connected honest voters report.
fn honest(step: &Step, length: u64) -> Reports {
    let all: Vec<u64> = (1..=VOTERS).collect();
    let voters = all.iter().zip(&step.lags).zip(&step.connected);
    let connected = voters.filter(|(_, connected)| **connected);
    connected
        .map(|((agent, lag), _)| {
            let applied = length.saturating_sub(*lag).max(1);
            (AgentId::from_random(*agent), report(applied, 1_000 + applied, &all))
        })
        .collect()
}

fn told(Lie { epoch, applied, content, voters, quorum }: &Lie) -> Report {
    Report { epoch: *epoch, applied: *applied, content: *content, voters: agents(voters), quorum: *quorum }
}

fn play(belief: &mut Belief<u64>, reports: &Reports) -> Vec<u64> {
    belief.hear(reports.iter().map(|(agent, report)| (*agent, report, &report.content)), std::iter::empty());
    match belief.believed() {
        Believed::Nothing => vec![],
        Believed::View(view) => vec![*view],
        Believed::Disputed { settled, claimed } => vec![*settled, *claimed],
    }
}

proptest! {
    #[test]
    fn strangers_change_nothing(steps in prop::collection::vec(step(STRANGERS.len()), 1..30)) {
        let (mut with, mut without) = (known(&[1, 2, 3, 4, 5]), known(&[1, 2, 3, 4, 5]));
        let (mut length, mut strangers) = (1, Reports::new());
        for step in &steps {
            length += step.grows;
            let reports = honest(step, length);
            for (liar, lie) in &step.lies {
                strangers.insert(AgentId::from_random(STRANGERS[*liar]), told(lie));
            }
            let expected = play(&mut without, &reports);
            let all = reports.into_iter().chain(strangers.clone()).collect();
            prop_assert_eq!(play(&mut with, &all), expected);
            prop_assert_eq!(with.electorate(), without.electorate());
        }
    }

    /// While a majority is connected and honest, a lying voter can neither impose a view nor block the newest
    /// one.
    #[test]
    fn one_voter_that_lies_is_outvoted(steps in prop::collection::vec(step(1), 1..30)) {
        let mut belief = Belief::default();
        let voters = agents(&[1, 2, 3, 4, 5]);
        belief.remember(Electorate { epoch: 1, applied: 1, voters }, Some((1_001, 1_001)));
        let (mut length, liar, mut lie) = (1, AgentId::from_random(1), None);
        for step in &steps {
            length += step.grows;
            let mut reports = honest(step, length);
            lie = step.lies.last().map(|(_, lie)| told(lie)).or(lie);
            reports.remove(&liar);
            let others = reports.len();
            reports.extend(lie.clone().map(|lie| (liar, lie)));
            let holds = play(&mut belief, &reports).first().copied();
            let settled = belief.certainty() != Certainty::Alone;
            if others >= 3 && settled {
                prop_assert!(holds.is_none_or(|holds| holds > 1_000), "{holds:?} is a lie");
            }
            prop_assert!(others < 3 || settled, "a majority is here");
            prop_assert_eq!(&belief.electorate().voters, &agents(&[1, 2, 3, 4, 5]));
        }
        let calm = Step { grows: 0, lags: vec![0; 5], connected: vec![true; 5], lies: vec![] };
        let mut reports = honest(&calm, length);
        reports.extend(lie.map(|lie| (liar, lie)));
        prop_assert_eq!(play(&mut belief, &reports).first().copied(), Some(1_000 + length));
    }
}
