//! Clients that write and read the config at the same time, through the gateways' admin API.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use super::{
    CallOutcome, CallRecord, DocumentId, FINAL_READER, HistoryRecorder, Op, RecordedHistory,
    Revision,
};
use crate::{
    GROUP, Site,
    load::SeededRng,
    rpc::{
        RpcClient, RpcError,
        admin::{CALL_TIMEOUT, GetHistoryRequest, GetHistoryResponse, RevisionResponse},
    },
    thread_group::ThreadGroup,
    wait::Pacer,
};

/// Name of the resource whose description holds the document ID.
const MARKER_RESOURCE: &str = "mark";
/// A revision that no group reaches. A write that expects it is always rejected, and the error
/// reports the current revision.
const IMPOSSIBLE_REVISION: Revision = 1 << 60;

/// The number of clients that use the admin API, and the interval between each client's calls.
#[derive(Debug, Clone, Copy)]
pub struct EditorLoad {
    pub clients: usize,
    pub interval: Duration,
}

/// Clients that edit the config concurrently in the background.
#[derive(Debug)]
pub struct ConfigEditors {
    history: Arc<HistoryRecorder>,
    clients: ThreadGroup<()>,
    template: DocumentTemplate,
    /// The config at the history's start.
    initial: (Revision, DocumentId),
}

/// A config document with a placeholder for the document ID.
#[derive(Debug, Clone)]
struct DocumentTemplate(String);

impl ConfigEditors {
    /// Adds a resource `mark` to the site's current config and edits it until `finish`. No other
    /// client may edit the config meanwhile.
    pub fn start(
        site: &mut Site,
        target: impl ToString,
        load: EditorLoad,
        start: Instant,
        seed: u64,
    ) -> Self {
        let target = target.to_string();
        site.create_resource(MARKER_RESOURCE, &target);
        let admin = site.admin_client();
        let template = DocumentTemplate::from_config(
            &admin
                .get_config()
                .expect("get config of a healthy group")
                .document,
        );
        let initial = admin
            .set_config(template.render(0), None)
            .expect("edit config of a healthy group");
        let history = Arc::new(HistoryRecorder::new(start));
        let next_document = Arc::new(AtomicU64::new(1));
        let client = |number: usize| EditorClient {
            number,
            history: history.clone(),
            next_document: next_document.clone(),
            known_revision: initial.revision,
            random: SeededRng::new(seed.wrapping_add(number as u64).wrapping_mul(0x9E37_79B9)),
        };
        let mut clients = ThreadGroup::default();
        for number in 0..load.clients {
            let mut client = client(number);
            let admin = site.admin_client();
            let template = template.clone();
            clients.spawn(move |stop| {
                let offset = load.interval.mul_f64(number as f64 / load.clients as f64);
                let mut pacer = Pacer::new(offset, load.interval);
                while !stop.is_set() {
                    pacer.wait();
                    client.call_gateway(&admin, &template);
                }
            });
        }
        let initial = (initial.revision, 0);
        Self {
            history,
            clients,
            template,
            initial,
        }
    }

    /// All calls that have finished so far.
    pub fn calls(&self) -> Vec<CallRecord> {
        self.history.calls()
    }

    /// Stops the clients and returns all calls, followed by reads of the group's revision history.
    pub fn finish(self, site: &Site) -> RecordedHistory {
        self.clients
            .stop_and_join()
            .into_iter()
            .for_each(|client| client.expect("a client does not panic"));
        let admin = site.admin_client();
        // The rejection reports the latest committed revision.
        let op = Op::Write {
            expected: Some(IMPOSSIBLE_REVISION),
            document: IMPOSSIBLE_REVISION,
        };
        self.history.record(FINAL_READER, op, || {
            set_config(&admin, self.template.render(0), Some(IMPOSSIBLE_REVISION))
        });
        let request = GetHistoryRequest {
            group: GROUP.to_owned(),
            limit: 1_000,
        };
        let revisions: Result<GetHistoryResponse, RpcError> =
            admin.call("Config/GetHistory", request, CALL_TIMEOUT);
        for revision in revisions.map(|results| results.entries).unwrap_or_default() {
            let seen = parse_document_id(&revision.document).map(|document| CallOutcome::Read {
                revision: revision.revision,
                document,
            });
            self.history.record(FINAL_READER, Op::Read, || {
                seen.unwrap_or(CallOutcome::ReadFailed)
            });
        }
        RecordedHistory {
            initial: self.initial,
            calls: self.history.calls(),
        }
    }
}

/// The state of one client.
struct EditorClient {
    number: usize,
    history: Arc<HistoryRecorder>,
    next_document: Arc<AtomicU64>,
    /// The newest revision that the client knows.
    known_revision: Revision,
    random: SeededRng,
}

impl EditorClient {
    fn call_gateway(&mut self, admin: &RpcClient, template: &DocumentTemplate) {
        let outcome = match self.choose_operation() {
            None => self
                .history
                .record(self.number, Op::Read, || read_config(admin)),
            Some(expected) => {
                let document = self.next_document.fetch_add(1, SeqCst);
                let op = Op::Write { expected, document };
                let text = template.render(document);
                self.history
                    .record(self.number, op, || set_config(admin, text, expected))
            }
        };
        self.update_known_revision(outcome);
    }

    /// Picks the next operation: `None` for a read (20%), or the revision that a write expects: the
    /// known one (60%), none (10%) or an impossible one (10%).
    fn choose_operation(&mut self) -> Option<Option<Revision>> {
        match self.random.below(10) {
            0..6 => Some(Some(self.known_revision)),
            6 => Some(None),
            7 => Some(Some(IMPOSSIBLE_REVISION)),
            _ => None,
        }
    }

    fn update_known_revision(&mut self, outcome: CallOutcome) {
        if let CallOutcome::Written { revision }
        | CallOutcome::Stale { actual: revision }
        | CallOutcome::Read { revision, .. } = outcome
        {
            self.known_revision = self.known_revision.max(revision);
        }
    }
}

fn read_config(admin: &RpcClient) -> CallOutcome {
    let seen = admin
        .get_config()
        .ok()
        .filter(|response| !response.stale)
        .and_then(|response| Some((response.revision, parse_document_id(&response.document)?)));
    seen.map_or(CallOutcome::ReadFailed, |(revision, document)| {
        CallOutcome::Read { revision, document }
    })
}

fn set_config(
    admin: &RpcClient,
    document: String,
    expected_revision: Option<Revision>,
) -> CallOutcome {
    match admin.set_config(document, expected_revision) {
        Ok(RevisionResponse { revision }) => CallOutcome::Written { revision },
        Err(failure) => classify_failure(&failure),
    }
}

/// Maps an error to an outcome. A write that the group reports as rejected must never become
/// visible.
fn classify_failure(failure: &RpcError) -> CallOutcome {
    match failure {
        RpcError::NotSent(_) => CallOutcome::Rejected,
        RpcError::NoResponse(_) => CallOutcome::Unknown,
        RpcError::Status { reason, message } => match reason.as_str() {
            "revision_conflict" => parse_actual_revision(message)
                .map_or(CallOutcome::Unknown, |actual| CallOutcome::Stale { actual }),
            "timeout" | "unreachable" | "transport" | "stopped" | "invalid_agent_response" => {
                CallOutcome::Unknown
            }
            _ if message.contains("may still be") => CallOutcome::Unknown,
            _ => CallOutcome::Rejected,
        },
    }
}

/// Parses an error of the form `… the current revision is 7; …`.
fn parse_actual_revision(message: &str) -> Option<Revision> {
    let rest = message.split_once("revision is ")?.1;
    rest.split(';').next()?.parse().ok()
}

impl DocumentTemplate {
    /// Adds the placeholder to the description of the resource `mark`.
    fn from_config(document: &str) -> Self {
        let lines = document.lines().flat_map(|line| {
            let is_marker = line.trim_end() == format!("  {MARKER_RESOURCE}:");
            [
                Some(line.to_owned()),
                is_marker.then(|| "    description: edit-#".to_owned()),
            ]
        });
        Self(lines.flatten().collect::<Vec<_>>().join("\n"))
    }

    fn render(&self, document: DocumentId) -> String {
        self.0.replace("edit-#", &format!("edit-{document}"))
    }
}

fn parse_document_id(document: &str) -> Option<DocumentId> {
    let rest = document.split_once("edit-")?.1;
    let end = rest
        .find(|letter: char| !letter.is_ascii_digit())
        .unwrap_or(rest.len());
    rest[..end].parse().ok()
}
