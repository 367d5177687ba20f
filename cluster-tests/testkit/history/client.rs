//! Clients that write and read the config at the same time: several through the gateway's admin API, and one
//! on the site.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use super::{Document, Entry, History, LOOK_BACK, Op, Outcome, Revision, Told, on_site::OnSite};
use crate::{
    GROUP, Site,
    crew::{Crew, Stop},
    load::Random,
    rpc::{
        Failure, Rpc,
        admin::{Changed, ConfigDocument, ConfigHistory, ConfigRevisions, GetConfig, SetConfig},
    },
    wait,
};

/// Name of the resource whose description holds the document ID.
pub(super) const MARK: &str = "mark";
/// Longer than the gateway's own timeout for requests to the group.
const CALL_MAX: Duration = Duration::from_secs(10);
/// A revision that no group reaches. A write that expects it is always rejected, and the error reports the
/// current revision.
const NEVER: Revision = 1 << 60;

/// The number of clients that use the admin API, and the interval between each client's calls. One more
/// client calls the members directly.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    pub clients: usize,
    pub every: Duration,
}

/// Clients that edit the config concurrently in the background.
#[derive(Debug)]
pub struct Editors {
    history: Arc<History>,
    /// Each client returns the contradictions that it found.
    clients: Crew<Vec<String>>,
    base: Base,
    /// The config at the history's start.
    first: (Revision, Document),
}

/// A config document with a placeholder for the document ID.
#[derive(Debug, Clone)]
struct Base(String);

impl Editors {
    /// Adds a resource `mark` to the site's current config and edits it until `finish`. No other client may
    /// edit the config meanwhile.
    pub fn start(site: &mut Site, target: impl ToString, pace: Pace, start: Instant, seed: u64) -> Self {
        let target = target.to_string();
        site.resource(MARK, &target);
        let admin = site.admin();
        let base = Base::of(&get(&admin).expect("get config of a healthy group").document);
        let set = SetConfig { group: GROUP.to_owned(), document: base.numbered(0), expected_revision: None };
        let first: Changed = admin.call("Config/Set", set, CALL_MAX).expect("edit config of a healthy group");
        let history = Arc::new(History::new(start));
        let documents = Arc::new(AtomicU64::new(1));
        let client = |number: usize| Client {
            number,
            history: history.clone(),
            documents: documents.clone(),
            known: first.revision,
            random: Random::new(seed.wrapping_add(number as u64).wrapping_mul(0x9E37_79B9)),
        };
        let mut clients = Crew::default();
        for number in 0..pace.clients {
            let (mut client, admin, base) = (client(number), site.admin(), base.clone());
            clients.spawn(move |stop| {
                pace.keep(number, stop, || client.ask_gateway(&admin, &base));
                Vec::new()
            });
        }
        let mut client = client(pace.clients);
        let mut members = OnSite::new(site, &target, seed);
        clients.spawn(move |stop| {
            let mut contradictions = Vec::new();
            pace.keep(pace.clients, stop, || contradictions.extend(client.ask_members(&mut members)));
            contradictions.extend(members.complain());
            contradictions
        });
        let first = (first.revision, 0);
        Self { history, clients, base, first }
    }

    /// All calls that have finished so far.
    pub fn entries(&self) -> Vec<Entry> {
        self.history.entries()
    }

    /// Stops the clients and returns all calls, followed by reads of the group's revision history.
    pub fn finish(self, site: &Site) -> Told {
        let told = self.clients.finish().into_iter();
        let contradictions = told.flat_map(|client| client.expect("a client does not panic")).collect();
        let admin = site.admin();
        // The rejection reports the latest committed revision.
        let op = Op::Write { expected: Some(NEVER), document: NEVER };
        self.history.call(LOOK_BACK, op, || set(&admin, self.base.numbered(0), Some(NEVER)));
        let ask = ConfigHistory { group: GROUP.to_owned(), limit: 1_000 };
        let revisions: Result<ConfigRevisions, Failure> = admin.call("Config/GetHistory", ask, CALL_MAX);
        for revision in revisions.map(|told| told.entries).unwrap_or_default() {
            let seen = number_of(&revision.document)
                .map(|document| Outcome::Seen { revision: revision.revision, document });
            self.history.call(LOOK_BACK, Op::Read, || seen.unwrap_or(Outcome::Unseen));
        }
        Told { first: self.first, entries: self.history.entries(), contradictions }
    }
}

impl Pace {
    /// Runs `call` at the interval until stopped. Start times are staggered across clients.
    fn keep(self, number: usize, stop: &Stop, mut ask: impl FnMut()) {
        let mut due = Instant::now() + self.every.mul_f64(number as f64 / (self.clients + 1) as f64);
        while !stop.is_set() {
            wait::until(due);
            ask();
            due = (due + self.every).max(Instant::now());
        }
    }
}

/// The state of one client.
struct Client {
    number: usize,
    history: Arc<History>,
    documents: Arc<AtomicU64>,
    /// The newest revision that the client knows.
    known: Revision,
    random: Random,
}

impl Client {
    fn ask_gateway(&mut self, admin: &Rpc, base: &Base) {
        let outcome = match self.expected() {
            None => self.history.call(self.number, Op::Read, || read(admin)),
            Some(expected) => {
                let document = self.documents.fetch_add(1, SeqCst);
                let (op, text) = (Op::Write { expected, document }, base.numbered(document));
                self.history.call(self.number, op, || set(admin, text, expected))
            }
        };
        self.learn(outcome);
    }

    /// Writes directly through the members. Returns a contradiction if one is detected.
    fn ask_members(&mut self, members: &mut OnSite) -> Option<String> {
        let expected = self.expected().unwrap_or(Some(self.known));
        let document = self.documents.fetch_add(1, SeqCst);
        let mut contradiction = None;
        let outcome = self.history.call(self.number, Op::Write { expected, document }, || {
            members.write(expected, document).unwrap_or_else(|why| {
                contradiction = Some(why);
                Outcome::Unknown
            })
        });
        self.learn(outcome);
        contradiction
    }

    /// Picks the next operation: `None` for a read (20%), or the revision that a write expects: the known one
    /// (60%), none (10%) or an impossible one (10%).
    fn expected(&mut self) -> Option<Option<Revision>> {
        match self.random.below(10) {
            0..6 => Some(Some(self.known)),
            6 => Some(None),
            7 => Some(Some(NEVER)),
            _ => None,
        }
    }

    fn learn(&mut self, outcome: Outcome) {
        if let Outcome::Written { revision }
        | Outcome::Stale { actual: revision }
        | Outcome::Seen { revision, .. } = outcome
        {
            self.known = self.known.max(revision);
        }
    }
}

fn get(admin: &Rpc) -> Result<ConfigDocument, Failure> {
    admin.call("Config/Get", GetConfig { group: GROUP.to_owned() }, CALL_MAX)
}

fn read(admin: &Rpc) -> Outcome {
    let seen = get(admin).ok().and_then(|told| Some((told.revision, number_of(&told.document)?)));
    seen.map_or(Outcome::Unseen, |(revision, document)| Outcome::Seen { revision, document })
}

fn set(admin: &Rpc, document: String, expected_revision: Option<Revision>) -> Outcome {
    let ask = SetConfig { group: GROUP.to_owned(), document, expected_revision };
    match admin.call("Config/Set", ask, CALL_MAX) {
        Ok(Changed { revision }) => Outcome::Written { revision },
        Err(failure) => read_failure(&failure),
    }
}

/// Maps an error to an outcome. A write that the group reports as rejected must never become visible.
fn read_failure(failure: &Failure) -> Outcome {
    match failure {
        Failure::NotSent(_) => Outcome::Refused,
        Failure::Silence(_) => Outcome::Unknown,
        Failure::Said { reason, message } => match reason.as_str() {
            "revision_conflict" => {
                actual(message).map_or(Outcome::Unknown, |actual| Outcome::Stale { actual })
            }
            "timeout" | "unreachable" | "transport" | "stopped" | "invalid_agent_response" => {
                Outcome::Unknown
            }
            _ if message.contains("may still be") => Outcome::Unknown,
            _ => Outcome::Refused,
        },
    }
}

/// Parses an error of the form `revision is 7, not 5 as expected: …`.
fn actual(message: &str) -> Option<Revision> {
    let rest = message.split_once("revision is ")?.1;
    rest.split(',').next()?.parse().ok()
}

impl Base {
    /// Adds the placeholder to the description of the resource `mark`.
    fn of(document: &str) -> Self {
        let lines = document.lines().flat_map(|line| {
            let of_mark = line.trim_end() == format!("  {MARK}:");
            [Some(line.to_owned()), of_mark.then(|| "    description: edit-#".to_owned())]
        });
        Self(lines.flatten().collect::<Vec<_>>().join("\n"))
    }

    fn numbered(&self, document: Document) -> String {
        self.0.replace("edit-#", &format!("edit-{document}"))
    }
}

fn number_of(document: &str) -> Option<Document> {
    let rest = document.split_once("edit-")?.1;
    let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
    rest[..end].parse().ok()
}
