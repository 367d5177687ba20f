//! Tells when a PostgreSQL replication connection can be closed (PostgreSQL manual, "Streaming
//! Replication Protocol").
//!
//! Between commands, such a connection may hold an exported snapshot, although `ReadyForQuery` says
//! that it is idle. Only once it streams changes can its client resume on another connection.

use bytes::Bytes;

use super::{Startup, TERMINATE, activity::message_len, error::encode_shutdown_error};
use crate::activity::{Activity, ActivityTracker, MessageScanner, RequestKind};

/// Enough for `CREATE_REPLICATION_SLOT`, a quoted name of 63 bytes, `TEMPORARY` and whitespace.
const COMMAND_HEAD_LEN: usize = 256;
/// The first command on the connections of `pg_basebackup`, which never reconnects its WAL stream,
/// even on a permanent slot. `pg_receivewal` sends it too, and a standby does not.
const BACKUP_GREETING: &[u8] = b"SHOW data_directory_mode";

/// Tracks a replication connection from the server's `AuthenticationOk` on.
#[derive(Debug)]
pub struct ReplicationTracker {
    client: MessageScanner<COMMAND_HEAD_LEN>,
    server: MessageScanner,
    state: ReplicationState,
    /// The connection is for physical replication, and its name does not rule out `pg_basebackup`.
    may_be_base_backup: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplicationState {
    /// It runs commands, such as `BASE_BACKUP`, or waits between them.
    Commands,
    /// From `CopyBothResponse` until the server ends the stream.
    Streaming,
    /// Its client cannot resume, so its stream is part of a job.
    Job,
    Untracked,
}

impl ReplicationTracker {
    pub fn new(startup: &Startup) -> Self {
        let application = startup.get("application_name");
        let is_logical = startup.get("replication") == Some("database");

        Self {
            client: MessageScanner::default(),
            server: MessageScanner::default(),
            state: ReplicationState::Commands,
            may_be_base_backup: !is_logical && application != Some("pg_receivewal"),
        }
    }

    const fn is_settled(&self) -> bool {
        matches!(
            self.state,
            ReplicationState::Job | ReplicationState::Untracked
        )
    }
}

impl ActivityTracker for ReplicationTracker {
    fn observe_client(&mut self, bytes: &[u8]) {
        if self.is_settled() {
            return;
        }

        let scanned = self.client.scan(bytes, message_len, |head| {
            let [b'Q', _, _, _, _, command @ ..] = head else {
                return Some(());
            };

            let is_base_backup = self.may_be_base_backup && command.starts_with(BACKUP_GREETING);
            if is_base_backup || creates_temporary_slot(command) {
                self.state = ReplicationState::Job;
            }
            Some(())
        });
        if scanned.is_none() {
            self.state = ReplicationState::Untracked;
        }
    }

    fn observe_server(&mut self, bytes: &[u8]) {
        if self.is_settled() {
            return;
        }

        let scanned = self.server.scan(bytes, message_len, |head| {
            match head.first()? {
                // CopyBothResponse.
                b'W' => self.state = ReplicationState::Streaming,
                // CopyDone, CommandComplete and ErrorResponse.
                b'c' | b'C' | b'E' => self.state = ReplicationState::Commands,
                _ => {}
            }
            Some(())
        });
        if scanned.is_none() {
            self.state = ReplicationState::Untracked;
        }
    }

    fn activity(&self) -> Activity {
        match self.state {
            ReplicationState::Commands | ReplicationState::Job => Activity::Job,
            ReplicationState::Streaming => Activity::Streaming,
            ReplicationState::Untracked => Activity::Untracked,
        }
    }

    fn classify_request(&self, _bytes: &[u8]) -> RequestKind {
        RequestKind::Other
    }

    fn encode_quit(&self) -> Bytes {
        Bytes::from_static(&TERMINATE)
    }

    fn encode_shutdown_error(&self, message: &str) -> Bytes {
        encode_shutdown_error(message)
    }
}

/// Returns whether `command` may create a slot that ends with its connection.
fn creates_temporary_slot(command: &[u8]) -> bool {
    // A logical connection also takes SQL. Mistaking another `true` only makes a drain wait.
    let sql = String::from_utf8_lossy(command).to_ascii_lowercase();
    if let Some((_, arguments)) = sql.split_once("pg_create_logical_replication_slot") {
        return arguments.contains("true");
    }

    // A slot's name cannot contain whitespace.
    let mut words = command
        .split(|byte| byte.is_ascii_whitespace() || *byte == b'"')
        .filter(|word| !word.is_empty());
    let (Some(verb), Some(option)) = (words.next(), words.nth(1)) else {
        return false;
    };
    verb.eq_ignore_ascii_case(b"CREATE_REPLICATION_SLOT")
        && option.eq_ignore_ascii_case(b"TEMPORARY")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        activity::{
            Activity::{Job, Streaming},
            testing::{Step, assert_steps},
        },
        postgres::message::encode,
    };

    /// Runs `command` and then a stream, during which the connection must be `streaming`.
    fn assert_stream_after([mode, application]: [&str; 2], command: &str, streaming: Activity) {
        let query = |text: &str| encode(b'Q', &[text.as_bytes(), &[0]]);
        let steps = [
            Step::Server(encode(b'Z', &[b"I"]), Job),
            Step::Client(query(command), Job),
            Step::Server(encode(b'C', &[]), Job),
            Step::Server(encode(b'Z', &[b"I"]), Job),
            Step::Client(query("START_REPLICATION SLOT a LOGICAL 0/0"), Job),
            Step::Server(encode(b'W', &[&[0; 3]]), streaming),
            Step::Server(encode(b'd', &[&[b'c'; 99]]), streaming),
            Step::Client(encode(b'd', &[&[b'r'; 34]]), streaming),
            Step::Server(encode(b'c', &[]), Job),
        ];

        let mut startup = Startup::new("app");
        startup.set("replication", mode);
        startup.set("application_name", application);
        assert_steps(|| ReplicationTracker::new(&startup), &steps);
    }

    #[test]
    fn connection_is_busy_until_it_streams_even_if_the_server_says_idle() {
        let export = "CREATE_REPLICATION_SLOT temporary LOGICAL pgoutput EXPORT_SNAPSHOT";
        assert_stream_after(["database", "Debezium Streaming"], export, Streaming);
    }

    #[test]
    fn stream_of_a_client_that_reconnects_is_no_job() {
        let create = "SELECT pg_create_logical_replication_slot('a', 'pgoutput')";
        assert_stream_after(["database", "app"], create, Streaming);
        assert_stream_after(["database", "app"], "SHOW data_directory_mode", Streaming);
        assert_stream_after(
            ["true", "pg_receivewal"],
            "SHOW data_directory_mode",
            Streaming,
        );
        assert_stream_after(["true", "standby-1"], "IDENTIFY_SYSTEM", Streaming);
    }

    #[test]
    fn stream_that_cannot_resume_is_a_job() {
        let name = "n".repeat(63);
        let create = format!("CREATE_REPLICATION_SLOT \"{name}\" TEMPORARY PHYSICAL");
        assert_stream_after(["true", "walreceiver"], &create, Job);

        let create = "SELECT pg_create_logical_replication_slot('a', 'pgoutput', TRUE)";
        assert_stream_after(["database", "app"], create, Job);
        assert_stream_after(["true", "nightly"], "SHOW data_directory_mode", Job);
    }
}
