//! What this agent knows of each resource, and when it probes again. No tasks, no clock.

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

/// An undecided resource is probed this many times as often.
const CLOSER: u32 = 5;
/// How long a failed session counts against a resource that is not probed.
const HELD_AGAINST: Duration = Duration::from_secs(30);

/// A verdict per resource, with the reason.
pub(crate) type Verdicts = BTreeMap<Name, (Verdict, String)>;

/// What there is to report.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) verdicts: Verdicts,
    pub(crate) looked: Looked,
}

/// What this member tells gateways about its probes, besides the verdicts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Looked {
    /// Config revision up to which every resource was probed.
    pub(crate) revision: Revision,
    /// Resources that are judged down, but accepted a connection at the last probe.
    pub(crate) answering: BTreeSet<Name>,
}

/// All resources of the group as this agent sees them.
#[derive(Debug, Default)]
pub(super) struct Board {
    resources: BTreeMap<Name, Watched>,
    /// The group's rules, as last seen.
    rules: Rules,
    revision: Revision,
    settled: Vec<Name>,
    told: watch::Sender<Findings>,
}

#[derive(Debug)]
struct Watched {
    kind: ResourceKind,
    /// When the group last changed the login's password.
    password_at: Option<u64>,
    probe: Probe,
    judge: Judge,
    /// `None` while a probe is running, and when none is planned.
    due: Option<Instant>,
    /// Judged since it was added: before that there is nothing to report.
    seen: bool,
    /// When a failed session is forgotten, without probes.
    forgiven: Option<Instant>,
}

impl Board {
    /// What to tell the group.
    pub(super) fn findings(&self) -> watch::Receiver<Findings> {
        self.told.subscribe()
    }

    /// Adds new and changed resources, which are probed at once. Forgets removed resources, and returns their
    /// names.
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
                // A restarted agent continues from its last reported verdict.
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

    /// Plans a probe of every resource at once: the rules have changed.
    pub(super) fn look_at_all(&mut self, now: Instant) {
        self.resources.values_mut().filter_map(|watched| watched.due.as_mut()).for_each(|due| *due = now);
    }

    /// Takes a resource whose probe is due at `now`. The probe counts as running from then on.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(Name, ResourceKind)> {
        let due = |watched: &Watched| watched.due.is_some_and(|due| due <= now);
        let (name, watched) = self.resources.iter_mut().find(|(_, watched)| due(watched))?;
        watched.due = None;
        Some((name.clone(), watched.kind.clone()))
    }

    /// When there is something to do next.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resources.values().flat_map(|watched| [watched.due, watched.forgiven]).flatten().min()
    }

    /// Notes that a session reached its target, or failed. Counts only without probes. Returns the new
    /// verdict if it changed.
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

    /// Forgets old failures of sessions: without probes, the agent would not find out that the target is
    /// back.
    pub(super) fn forgive(&mut self, now: Instant) {
        for (name, watched) in &mut self.resources {
            if watched.forgiven.take_if(|until| *until <= now).is_some() {
                self.told.send_modify(|told| watched.settle(name, Verdict::Up, "", told));
                self.settled.push(name.clone());
            }
        }
    }

    /// Resources whose verdict changed without a probe and without a session.
    pub(super) fn take_settled(&mut self) -> Vec<Name> {
        std::mem::take(&mut self.settled)
    }

    /// Evaluates a probe, and plans the next one after `interval`, plus or minus a fifth. A probe of the
    /// resource's former target or settings does not count.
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
    /// Sets a verdict without a probe.
    fn settle(&mut self, name: &Name, verdict: Verdict, detail: &str, told: &mut Findings) {
        (self.judge, self.seen) = (Judge::resume(verdict), true);
        told.verdicts.insert(name.clone(), (verdict, detail.to_owned()));
    }
}

fn password_at(resource: &Resource, view: &GroupView) -> Option<u64> {
    let secrets = resource.kind.credentials().into_iter();
    secrets.filter_map(|secret| Some(view.state.secrets.get(secret)?.at_ms)).max()
}

/// The verdicts that the group does not have yet from this member. Empty before this agent is a member.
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

/// Four to six fifths of `interval`, so that members do not probe at the same moments.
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
        assert_eq!(board.follow(&site.view(), now), [], "changed is not gone");
        assert_eq!(board.verdict(&db()), Some(Verdict::Up));
        assert_eq!(differing(&board, &site), [], "nothing is known of the new target yet");
        let late = board.judge(&name, &old, Evidence::Certain, "", INTERVAL, now, 0);
        assert_eq!(late, None, "a look at the old target");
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
        assert!(soon - now < INTERVAL / 2, "one good look is not enough, the next comes soon");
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
        assert_eq!(board.next_due(), Some(now), "its setting changed");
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
        assert_eq!(board.hear(&heard(None), now), None, "looks tell more");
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
