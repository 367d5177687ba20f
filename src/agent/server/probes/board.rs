//! Tracks each resource's health and schedules its next probe. Performs no I/O and does not read the clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use tokio::sync::watch;
use warren_core::{
    config::{Probe, Resource, ResourceKind},
    destination::Rules,
    id::Name,
    judge::{Evidence, Judge},
    state::{Revision, Verdict, VerdictChange},
    view::GroupView,
};

use crate::targets::Heard;

/// While a resource's health is changing, the probe interval is divided by this factor.
const CLOSER: u32 = 5;
/// How long a failed session marks a resource as suspect when its probes are disabled.
const HELD_AGAINST: Duration = Duration::from_secs(30);

/// The health and error message of each resource.
pub(crate) type Verdicts = BTreeMap<Name, (Verdict, String)>;

/// This agent's current health results.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) verdicts: Verdicts,
    pub(crate) looked: Looked,
}

/// The progress of health checks, as reported to gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Looked {
    /// The latest config revision for which every resource has been probed.
    pub(crate) revision: Revision,
    /// Resources that are still marked down, but passed their last probe.
    pub(crate) answering: BTreeSet<Name>,
}

/// The health state and probe schedule of all resources.
#[derive(Debug, Default)]
pub(super) struct Board {
    resources: BTreeMap<Name, Watched>,
    /// The group's destination rules, kept to detect changes.
    rules: Rules,
    revision: Revision,
    settled: Vec<Name>,
    told: watch::Sender<Findings>,
}

#[derive(Debug)]
struct Watched {
    kind: ResourceKind,
    /// When one of the resource's sealed secrets last changed, in milliseconds since the Unix epoch.
    password_at: Option<u64>,
    probe: Probe,
    judge: Judge,
    /// When the next probe is due. `None` while a probe is running, or if probes are disabled.
    due: Option<Instant>,
    /// Whether the resource has been evaluated since it was added. Until then, there is nothing to report.
    seen: bool,
    /// When the last session failure expires, if probes are disabled.
    forgiven: Option<Instant>,
}

impl Board {
    /// Subscribes to the results that should be reported to the group.
    pub(super) fn findings(&self) -> watch::Receiver<Findings> {
        self.told.subscribe()
    }

    /// Applies the group's config. New and changed resources become due immediately. Returns the names of
    /// removed resources.
    pub(super) fn follow(&mut self, view: &GroupView, now: Instant) -> Vec<Name> {
        let (resources, rules) = (&view.state.config.resources, &view.state.config.destinations);
        if self.rules != *rules {
            self.rules = rules.clone();
            self.look_at_all(now);
        }
        let before = self.resources.len();
        let mut gone = Vec::new();
        self.resources.retain(|name, watched| match resources.get(name) {
            Some(resource) => {
                resource.kind == watched.kind && password_at(resource, view) == watched.password_at
            }
            None => {
                gone.push(name.clone());
                false
            }
        });
        let dropped = self.resources.len() < before;
        for (name, resource) in resources {
            let watched = self.resources.entry(name.clone()).or_insert_with(|| Watched {
                kind: resource.kind.clone(),
                password_at: password_at(resource, view),
                probe: Probe::Usual,
                // A restarted agent resumes from the health that it last reported.
                judge: Judge::resume(view.state.resource_verdict(view.me, name)),
                due: Some(now),
                seen: false,
                forgiven: None,
            });
            let before = std::mem::replace(&mut watched.probe, resource.probe);
            if before != resource.probe {
                watched.forgiven = None;
                watched.seen &= before != Probe::Off;
                watched.due = Some(now).filter(|_| resource.probe != Probe::Off);
                if resource.probe == Probe::Off {
                    // The results of earlier probes no longer count.
                    self.told.send_modify(|told| watched.settle(name, Verdict::Up, "", told));
                    self.settled.push(name.clone());
                }
            }
        }
        if dropped {
            let known = &self.resources;
            self.told.send_modify(|told| {
                told.verdicts.retain(|name, _| known.get(name).is_some_and(|watched| watched.seen));
            });
        }
        self.revision = view.state.revision;
        self.tell_looked();
        gone
    }

    fn tell_looked(&self) {
        let answers =
            |watched: &Watched| watched.judge.verdict() == Verdict::Down && watched.judge.is_undecided();
        let answering = self.resources.iter().filter(|(_, watched)| answers(watched));
        let answering = answering.map(|(name, _)| name.clone()).collect();
        let all = self.resources.values().all(|watched| watched.seen);
        self.told.send_if_modified(|told| {
            let revision = if all { self.revision } else { told.looked.revision };
            let looked = Looked { revision, answering };
            let differs = looked != told.looked;
            told.looked = looked;
            differs
        });
    }

    /// Makes every scheduled probe due now, for use after the destination rules have changed.
    pub(super) fn look_at_all(&mut self, now: Instant) {
        self.resources.values_mut().filter_map(|watched| watched.due.as_mut()).for_each(|due| *due = now);
    }

    /// Returns a resource whose probe is due at `now`, and marks its probe as running.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(Name, ResourceKind)> {
        let due = |watched: &Watched| watched.due.is_some_and(|due| due <= now);
        let (name, watched) = self.resources.iter_mut().find(|(_, watched)| due(watched))?;
        watched.due = None;
        Some((name.clone(), watched.kind.clone()))
    }

    /// Returns the time of the next probe or failure expiry.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resources.values().flat_map(|watched| [watched.due, watched.forgiven]).flatten().min()
    }

    /// Records a session's dial outcome, which counts only if the resource's probes are disabled. Returns the
    /// new health if it changed.
    pub(super) fn hear(&mut self, heard: &Heard, now: Instant) -> Option<Verdict> {
        let watched = self.resources.get_mut(&heard.resource)?;
        if watched.kind.target() != Some(&heard.target) || watched.probe != Probe::Off {
            return None;
        }
        let verdict = if heard.failure.is_some() { Verdict::Suspect } else { Verdict::Up };
        watched.forgiven = heard.failure.is_some().then(|| now + HELD_AGAINST);
        let changed = watched.judge.verdict() != verdict;
        if changed {
            let detail = heard.failure.as_deref().unwrap_or_default();
            self.told.send_modify(|told| watched.settle(&heard.resource, verdict, detail, told));
        }
        changed.then_some(verdict)
    }

    /// Expires old session failures. Without probes, the agent could not otherwise learn that a target has
    /// recovered.
    pub(super) fn forgive(&mut self, now: Instant) {
        for (name, watched) in &mut self.resources {
            if watched.forgiven.take_if(|until| *until <= now).is_some() {
                self.told.send_modify(|told| watched.settle(name, Verdict::Up, "", told));
                self.settled.push(name.clone());
            }
        }
    }

    /// Takes the resources whose health was reset by a config change or an expired failure.
    pub(super) fn take_settled(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.settled)
    }

    /// Records a probe's result, and schedules the next probe after `interval` ± 20%. Returns the new health
    /// if it changed. A result for the resource's previous config is ignored.
    #[expect(clippy::too_many_arguments, reason = "a parameter struct would have only one use")]
    pub(super) fn judge(
        &mut self,
        name: &Name,
        kind: &ResourceKind,
        evidence: Evidence,
        detail: &str,
        interval: Duration,
        now: Instant,
        random: u64,
    ) -> Option<Verdict> {
        let watched = self.resources.get_mut(name).filter(|watched| watched.kind == *kind)?;
        let interval = match watched.probe {
            // The setting changed while the probe was running.
            Probe::Off => return None,
            Probe::Every(every) => every,
            Probe::Usual => interval,
        };
        let changed = watched.judge.observe(evidence);
        let interval = if watched.judge.is_undecided() { interval / CLOSER } else { interval };
        watched.due = Some(now + jittered(interval, random));
        if changed.is_some() || !watched.seen {
            watched.seen = true;
            let verdict = watched.judge.verdict();
            self.told.send_modify(|told| {
                told.verdicts.insert(name.clone(), (verdict, detail.to_owned()));
            });
        }
        self.tell_looked();
        changed
    }

    pub(super) fn verdict(&self, name: &Name) -> Option<Verdict> {
        self.resources.get(name).map(|watched| watched.judge.verdict())
    }
}

impl Watched {
    /// Sets the health directly, without a probe.
    fn settle(&mut self, name: &Name, verdict: Verdict, detail: &str, told: &mut Findings) {
        (self.judge, self.seen) = (Judge::resume(verdict), true);
        told.verdicts.insert(name.clone(), (verdict, detail.to_owned()));
    }
}

fn password_at(resource: &Resource, view: &GroupView) -> Option<u64> {
    let secrets = resource.kind.credentials().into_iter();
    secrets.filter_map(|secret| Some(view.state.secrets.get(secret)?.at_ms)).max()
}

/// Returns the results that differ from the group's replicated state. Returns nothing until this agent is a
/// member.
pub(super) fn differences(verdicts: &Verdicts, view: &GroupView) -> Vec<VerdictChange> {
    let state = &view.state;
    if !state.members.contains_key(&view.me) {
        return Vec::new();
    }
    let differs = |(name, (verdict, _)): &(&Name, &(Verdict, String))| {
        state.config.resources.contains_key(*name) && state.resource_verdict(view.me, name) != *verdict
    };
    let change = |(name, (verdict, detail)): (&Name, &(Verdict, String))| VerdictChange {
        member: view.me,
        resource: Some(name.clone()),
        verdict: *verdict,
        detail: detail.clone(),
    };
    verdicts.iter().filter(differs).map(change).collect()
}

/// Returns `interval` ± 20%, so that agents do not probe in lockstep.
fn jittered(interval: Duration, random: u64) -> Duration {
    interval.mul_f64(0.8 + 0.4 * (random as f64 / u64::MAX as f64))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        config::Resource,
        id::AgentId,
        state::{Change, Command, GroupState, Proposal, RequestId},
    };

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    struct Site {
        state: GroupState,
        requests: u128,
    }

    impl Site {
        fn new() -> Self {
            let mut site = Self { state: GroupState::default(), requests: 0 };
            let (name, peer_address) = ("a".to_owned(), "127.0.0.1:1".to_owned());
            site.ask(Command::Join { member: me(), name, peer_address, version: "1".into() });
            site
        }

        fn ask(&mut self, command: Command) {
            self.requests += 1;
            let request = RequestId(self.requests);
            let proposal = Proposal { request, author: "t".into(), through: None, at_ms: 0, command };
            self.state.apply(&proposal).unwrap();
        }

        fn put(&mut self, target: &str) {
            self.put_probed(target, Probe::Usual);
        }

        fn put_probed(&mut self, target: &str, probe: Probe) {
            let resource = Resource { probe, ..Resource::new(target.parse().unwrap()) };
            let change = Change::PutResource { name: db(), resource };
            self.ask(Command::Config { expected: None, change });
        }

        fn view(&self) -> GroupView {
            GroupView { epoch: 1, quorum: true, ..GroupView::new(me(), Arc::new(self.state.clone())) }
        }
    }

    fn me() -> AgentId {
        AgentId::from_random(1)
    }

    fn db() -> Name {
        "db".parse().unwrap()
    }

    fn look(board: &mut Board, evidence: Evidence, now: Instant) -> Option<Verdict> {
        let Some((name, kind)) = board.take_due(now) else { panic!("nothing is due") };
        board.judge(&name, &kind, evidence, "refused", INTERVAL, now, u64::MAX / 2)
    }

    fn differing(board: &Board, site: &Site) -> Vec<Verdict> {
        let changes = differences(&board.findings().borrow().verdicts, &site.view());
        changes.into_iter().map(|change| change.verdict).collect()
    }

    #[test]
    fn a_new_resource_is_looked_at_at_once_and_an_undecided_one_sooner() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        assert_eq!(board.next_due(), Some(now));
        assert_eq!(look(&mut board, Evidence::Bad, now), Some(Verdict::Suspect));
        let wait = board.next_due().unwrap() - now;
        assert!(wait > Duration::from_millis(1_900) && wait < Duration::from_millis(2_100), "{wait:?}");
        look(&mut board, Evidence::Good, now + wait);
        look(&mut board, Evidence::Good, now + 2 * wait);
        let wait = board.next_due().unwrap() - (now + 2 * wait);
        assert!(wait > Duration::from_secs(9) && wait < Duration::from_secs(11), "{wait:?}");
    }

    #[test]
    fn what_differs_is_told_until_the_group_has_it() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        assert_eq!(look(&mut board, Evidence::Certain, now), Some(Verdict::Down));
        let changes = differences(&board.findings().borrow().verdicts, &site.view());
        assert_eq!((changes.len(), changes[0].detail.as_str()), (1, "refused"));
        site.ask(Command::Verdicts { changes });
        assert_eq!(differing(&board, &site), []);
    }

    #[test]
    fn a_changed_target_starts_anew() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Certain, now);
        let (name, old) = (db(), ResourceKind::Tcp("db:1".parse().unwrap()));
        site.put("db:2");
        assert_eq!(board.follow(&site.view(), now), [], "a changed resource is not reported as removed");
        assert_eq!(board.verdict(&db()), Some(Verdict::Up));
        assert_eq!(differing(&board, &site), [], "nothing is known of the new target yet");
        let late = board.judge(&name, &old, Evidence::Certain, "", INTERVAL, now, 0);
        assert_eq!(late, None, "a result for the old target is ignored");
        assert_eq!(look(&mut board, Evidence::Good, now), None);
    }

    #[test]
    fn a_restarted_agent_goes_on_from_what_it_had_said() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        let down = VerdictChange {
            member: me(),
            resource: Some(db()),
            verdict: Verdict::Down,
            detail: String::new(),
        };
        site.ask(Command::Verdicts { changes: vec![down] });
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Good, now);
        assert_eq!(differing(&board, &site), []);
        let soon = board.next_due().unwrap();
        assert!(soon - now < INTERVAL / 2, "recovery needs a second probe, which comes early");
        look(&mut board, Evidence::Good, soon);
        assert_eq!(differing(&board, &site), [Verdict::Up]);
    }

    #[test]
    fn deleted_resources_are_forgotten() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Certain, now);
        site.ask(Command::Config { expected: None, change: Change::DeleteResource { name: db() } });
        assert_eq!(board.follow(&site.view(), now), [db()]);
        assert_eq!((board.next_due(), board.findings().borrow().verdicts.len()), (None, 0));
    }

    #[test]
    fn new_rules_are_a_reason_to_look() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Good, now);
        assert!(board.next_due() > Some(now));
        let mut config = site.state.config.clone();
        config.destinations.deny.push("10.0.0.0/8".parse().unwrap());
        site.ask(Command::Config { expected: None, change: Change::Replace { config } });
        board.follow(&site.view(), now);
        assert_eq!(board.next_due(), Some(now));
    }

    #[test]
    fn a_resource_says_itself_how_often_it_is_looked_at() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put_probed("db:1", Probe::Every(Duration::from_secs(100)));
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Good, now);
        let wait = board.next_due().unwrap() - now;
        assert!(wait > Duration::from_secs(99) && wait < Duration::from_secs(101), "{wait:?}");
        site.put("db:1");
        board.follow(&site.view(), now);
        assert_eq!(board.next_due(), Some(now), "a changed interval triggers a probe");
    }

    #[test]
    fn where_nobody_looks_sessions_tell_and_their_failures_are_forgotten() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Certain, now);
        let heard = |failure: Option<&str>| Heard {
            resource: db(),
            target: "db:1".parse().unwrap(),
            failure: failure.map(str::to_owned),
        };
        assert_eq!(board.hear(&heard(None), now), None, "sessions are ignored while probes are enabled");
        site.put_probed("db:1", Probe::Off);
        board.follow(&site.view(), now);
        assert_eq!((board.next_due(), board.verdict(&db())), (None, Some(Verdict::Up)));
        assert_eq!(board.hear(&heard(Some("refused")), now), Some(Verdict::Suspect));
        assert_eq!(differing(&board, &site), [Verdict::Suspect]);
        assert_eq!(board.hear(&heard(None), now), Some(Verdict::Up));
        board.hear(&heard(Some("refused")), now);
        board.forgive(now);
        assert_eq!(board.verdict(&db()), Some(Verdict::Suspect));
        let then = board.next_due().unwrap();
        assert_eq!(then, now + HELD_AGAINST);
        board.forgive(then);
        assert_eq!((board.next_due(), board.verdict(&db())), (None, Some(Verdict::Up)));
    }

    #[test]
    fn a_revision_counts_as_looked_at_when_every_resource_was() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        let looked = |board: &Board| board.findings().borrow().looked.revision;
        assert_eq!(looked(&board), 0);
        look(&mut board, Evidence::Good, now);
        assert_eq!(looked(&board), site.state.revision);
        site.put("db:2");
        board.follow(&site.view(), now);
        assert_eq!(looked(&board), site.state.revision - 1);
        site.put_probed("db:2", Probe::Off);
        board.follow(&site.view(), now);
        assert_eq!(looked(&board), site.state.revision, "there is nothing to wait for");
    }

    #[test]
    fn only_members_tell() {
        let (mut board, mut site, now) = (Board::default(), Site::new(), Instant::now());
        site.put("db:1");
        board.follow(&site.view(), now);
        look(&mut board, Evidence::Certain, now);
        site.ask(Command::Leave { member: me() });
        assert_eq!(differing(&board, &site), []);
    }
}
