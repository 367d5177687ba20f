use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Reports = BTreeMap<AgentId, AgentReport>;

fn agents(numbers: &[u64]) -> BTreeSet<AgentId> {
    numbers.iter().copied().map(AgentId::from_random).collect()
}

fn report(applied: u64, digest: u64, voters: &[u64]) -> AgentReport {
    AgentReport { epoch: 1, applied, digest, voters: agents(voters), quorum: true }
}

fn view_with_voters(voters: &[u64]) -> QuorumView<u64> {
    let mut view = QuorumView::default();
    view.restore(VoterSet { epoch: 1, applied: 1, voters: agents(voters) }, None);
    view
}

/// Evaluates the reports and returns the effective view. In these tests, a view is just its digest.
fn evaluate_reports(view: &mut QuorumView<u64>, reports: &[(u64, AgentReport)]) -> Option<u64> {
    let reports =
        reports.iter().map(|(agent, report)| (AgentId::from_random(*agent), report, &report.digest));
    view.tally_reports(reports, std::iter::empty());
    match view.effective_view() {
        EffectiveView::Unknown => None,
        EffectiveView::View(view) | EffectiveView::Disputed { settled: view, .. } => Some(*view),
    }
}

#[test]
fn change_takes_effect_once_a_majority_reports_it() {
    let mut view = view_with_voters(&[1, 2, 3]);
    let (old, new) = (report(5, 50, &[1, 2, 3]), report(6, 60, &[1, 2, 3]));
    assert_eq!(
        evaluate_reports(&mut view, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]),
        Some(50)
    );
    assert_eq!(
        evaluate_reports(&mut view, &[(1, new.clone()), (2, old.clone()), (3, old.clone())]),
        Some(50)
    );
    assert_eq!(evaluate_reports(&mut view, &[(1, new.clone()), (2, new), (3, old.clone())]), Some(60));
    assert_eq!(view.agreement(), Agreement::Settled);
    // A voter that missed the change does not bring the old config back, even if it is the only one left.
    assert_eq!(evaluate_reports(&mut view, &[(3, old)]), Some(60));
}

#[test]
fn non_voter_reports_are_ignored() {
    let mut view = view_with_voters(&[1]);
    assert_eq!(evaluate_reports(&mut view, &[(9, report(u64::MAX, 99, &[9]))]), None);
    assert_eq!(
        evaluate_reports(&mut view, &[(1, report(5, 50, &[1])), (9, report(u64::MAX, 99, &[9]))]),
        Some(50)
    );
    assert_eq!(
        evaluate_reports(&mut view, &[(9, report(u64::MAX, 99, &[9]))]),
        Some(50),
        "nor when it is alone"
    );
    assert_eq!(
        evaluate_reports(&mut QuorumView::default(), &[(9, report(1, 99, &[9]))]),
        None,
        "nor before anybody is known"
    );
}

#[test]
fn silent_connected_voters_prevent_minority_view() {
    let mut view = view_with_voters(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    evaluate_reports(&mut view, &[(1, old.clone()), (2, old.clone()), (3, old)]);
    let (liar, lie) = (AgentId::from_random(1), report(9, 99, &[1]));
    let mut is_accepted = |silent: &[u64]| {
        view.tally_reports(std::iter::once((liar, &lie, &lie.digest)), agents(silent).into_iter());
        view.effective_view() == EffectiveView::View(&99)
    };
    assert!(!is_accepted(&[2, 3]) && !is_accepted(&[2]));
    assert!(is_accepted(&[7, 8]), "strangers are nobody");
}

#[test]
fn voter_set_follows_majority_reports() {
    let mut view = view_with_voters(&[1]);
    assert_eq!(evaluate_reports(&mut view, &[(1, report(2, 20, &[1, 2]))]), Some(20));
    let both = report(3, 30, &[1, 2, 3]);
    assert_eq!(evaluate_reports(&mut view, &[(1, both.clone())]), Some(30), "the other one is away");
    assert_eq!((view.agreement(), view.voter_set().voters.len()), (Agreement::Minority, 2));
    assert_eq!(evaluate_reports(&mut view, &[(1, both.clone()), (2, both)]), Some(30));
    assert_eq!((view.agreement(), view.voter_set().voters.len()), (Agreement::Settled, 3));
}

#[test]
fn recovered_voter_is_trusted_while_others_are_disconnected() {
    let mut view = view_with_voters(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    evaluate_reports(&mut view, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]);
    let recovered = AgentReport { epoch: 1_000_007, ..report(1, 70, &[1]) };
    assert_eq!(evaluate_reports(&mut view, &[(1, recovered.clone())]), Some(70));
    // One of the others is back: now two voters contradict each other.
    let cut_off = AgentReport { quorum: false, ..old };
    assert_eq!(evaluate_reports(&mut view, &[(1, recovered.clone()), (2, cut_off)]), Some(50));
    assert_eq!(view.effective_view(), EffectiveView::Disputed { settled: &50, claimed: &70 });
    // An admin decides, by revoking the lost voters.
    view.remove_revoked_voter(AgentId::from_random(2));
    view.remove_revoked_voter(AgentId::from_random(3));
    assert_eq!(evaluate_reports(&mut view, &[(1, recovered)]), Some(70));
    assert_eq!((view.agreement(), view.voter_set().epoch), (Agreement::Settled, 1_000_007));
}

#[test]
fn active_grant_hands_the_group_to_its_survivor() {
    let mut view = view_with_voters(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    evaluate_reports(&mut view, &[(1, old.clone()), (2, old)]);
    view.set_active_grant(1_000_007, AgentId::from_random(1));
    view.set_active_grant(1_000_003, AgentId::from_random(2));
    let stale = report(9, 90, &[1, 2, 3]);
    assert_eq!(evaluate_reports(&mut view, &[(2, stale.clone()), (3, stale.clone())]), Some(50));
    assert_eq!(view.known_epoch(), 1_000_007);
    let granted = AgentReport { epoch: 1_000_007, ..report(7, 70, &[1]) };
    assert_eq!(evaluate_reports(&mut view, &[(1, granted), (2, stale.clone()), (3, stale)]), Some(70));
    assert_eq!((view.agreement(), &view.voter_set().voters), (Agreement::Settled, &agents(&[1])));
}

#[test]
fn revoking_an_agent_drops_its_unconfirmed_view() {
    let mut view = view_with_voters(&[1, 2, 3]);
    let old = report(5, 50, &[1, 2, 3]);
    evaluate_reports(&mut view, &[(1, old.clone()), (2, old.clone()), (3, old.clone())]);
    let lie = AgentReport { epoch: u64::MAX, ..report(u64::MAX, 99, &[1]) };
    assert_eq!(evaluate_reports(&mut view, &[(1, lie.clone())]), Some(99), "nobody else is there to serve");
    assert_eq!(evaluate_reports(&mut view, &[(1, lie), (2, old.clone()), (3, old.clone())]), Some(50));
    view.remove_revoked_voter(AgentId::from_random(1));
    assert_eq!(evaluate_reports(&mut view, &[(2, old.clone()), (3, old)]), Some(50));
    assert_eq!(view.agreement(), Agreement::Settled);
}

#[test]
fn newer_stored_voter_set_is_restored() {
    let mut view = view_with_voters(&[1]);
    view.restore(VoterSet { epoch: 1, applied: 9, voters: agents(&[2, 3]) }, Some((20, 20)));
    view.restore(VoterSet { epoch: 1, applied: 5, voters: agents(&[4]) }, None);
    assert_eq!(
        (&view.voter_set().voters, view.effective_view()),
        (&agents(&[2, 3]), EffectiveView::View(&20))
    );
}

/// One step of a simulated group: new log entries, each voter's lag and connectivity, and forged reports.
#[derive(Debug, Clone)]
struct Step {
    /// New log entries, each with its own content.
    new_entries: u64,
    /// How many entries each honest voter is behind.
    lags: Vec<u64>,
    connected: Vec<bool>,
    lies: Vec<(usize, ForgedReport)>,
}

#[derive(Debug, Clone)]
struct ForgedReport {
    epoch: u64,
    applied: u64,
    content: u64,
    voters: Vec<u64>,
    quorum: bool,
}

const VOTERS: u64 = 5;
/// Two agents that are enrolled but are not voters.
const NON_VOTERS: [u64; 2] = [8, 9];

fn any_index() -> impl Strategy<Value = u64> {
    prop_oneof![0..40_u64, Just(1_000_000), Just(u64::MAX)]
}

fn any_forged_report() -> impl Strategy<Value = ForgedReport> {
    let voters = prop::collection::vec(1..10_u64, 0..6);
    (any_index(), any_index(), 0..40_u64, voters, any::<bool>()).prop_map(
        |(epoch, applied, content, voters, quorum)| ForgedReport { epoch, applied, content, voters, quorum },
    )
}

fn any_step(liars: usize) -> impl Strategy<Value = Step> {
    let voters = VOTERS as usize;
    (
        0..3_u64,
        prop::collection::vec(0..3_u64, voters),
        prop::collection::vec(prop::bool::weighted(0.8), voters),
        prop::collection::vec((0..liars, any_forged_report()), 0..3),
    )
        .prop_map(|(new_entries, lags, connected, lies)| Step { new_entries, lags, connected, lies })
}

/// What the connected honest voters report.
fn honest_reports(step: &Step, length: u64) -> Reports {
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

fn to_report(ForgedReport { epoch, applied, content, voters, quorum }: &ForgedReport) -> AgentReport {
    AgentReport {
        epoch: *epoch,
        applied: *applied,
        digest: *content,
        voters: agents(voters),
        quorum: *quorum,
    }
}

fn effective_digests(view: &mut QuorumView<u64>, reports: &Reports) -> Vec<u64> {
    view.tally_reports(
        reports.iter().map(|(agent, report)| (*agent, report, &report.digest)),
        std::iter::empty(),
    );
    match view.effective_view() {
        EffectiveView::Unknown => vec![],
        EffectiveView::View(view) => vec![*view],
        EffectiveView::Disputed { settled, claimed } => vec![*settled, *claimed],
    }
}

proptest! {
    #[test]
    fn non_voters_never_affect_the_view(steps in prop::collection::vec(any_step(NON_VOTERS.len()), 1..30)) {
        let (mut with, mut without) = (view_with_voters(&[1, 2, 3, 4, 5]), view_with_voters(&[1, 2, 3, 4, 5]));
        let (mut length, mut non_voters) = (1, Reports::new());
        for step in &steps {
            length += step.new_entries;
            let reports = honest_reports(step, length);
            for (liar, lie) in &step.lies {
                non_voters.insert(AgentId::from_random(NON_VOTERS[*liar]), to_report(lie));
            }
            let expected = effective_digests(&mut without, &reports);
            let all = reports.into_iter().chain(non_voters.clone()).collect();
            prop_assert_eq!(effective_digests(&mut with, &all), expected);
            prop_assert_eq!(with.voter_set(), without.voter_set());
        }
    }

    /// While a majority is connected and honest, a lying voter can neither impose a view nor block the newest
    /// one.
    #[test]
    fn one_lying_voter_is_outvoted(steps in prop::collection::vec(any_step(1), 1..30)) {
        let mut view = QuorumView::default();
        let voters = agents(&[1, 2, 3, 4, 5]);
        view.restore(VoterSet { epoch: 1, applied: 1, voters }, Some((1_001, 1_001)));
        let (mut length, liar, mut lie) = (1, AgentId::from_random(1), None);
        for step in &steps {
            length += step.new_entries;
            let mut reports = honest_reports(step, length);
            lie = step.lies.last().map(|(_, lie)| to_report(lie)).or(lie);
            reports.remove(&liar);
            let others = reports.len();
            reports.extend(lie.clone().map(|lie| (liar, lie)));
            let effective = effective_digests(&mut view, &reports).first().copied();
            let settled = view.agreement() != Agreement::Minority;
            if others >= 3 && settled {
                prop_assert!(effective.is_none_or(|effective| effective > 1_000), "{effective:?} is a lie");
            }
            prop_assert!(others < 3 || settled, "a majority is here");
            prop_assert_eq!(&view.voter_set().voters, &agents(&[1, 2, 3, 4, 5]));
        }
        let calm = Step { new_entries: 0, lags: vec![0; 5], connected: vec![true; 5], lies: vec![] };
        let mut reports = honest_reports(&calm, length);
        reports.extend(lie.map(|lie| (liar, lie)));
        prop_assert_eq!(effective_digests(&mut view, &reports).first().copied(), Some(1_000 + length));
    }
}
