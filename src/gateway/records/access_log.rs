//! The access log, with one entry for each ended session.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::SystemTime};

use jiff::Timestamp;
use serde::Serialize;
use tracing::info;
use warren_core::{
    id::{AgentId, GatewayId, Name},
    trace::TraceId,
};
use warren_fleet::metrics::count_access_log_entries;
use warren_fs::line_appender::{AppenderOptions, LineAppender, LineResult, LogRotation};
use warren_gateway_config::config::AccessLogTarget;

use super::live_record::ActiveSession;

/// Where access log entries are written. Cheap to clone, and off by default.
#[derive(Debug, Clone, Default)]
pub enum AccessLog {
    #[default]
    Off,
    Log,
    File(LineAppender<AccessLogEntry>),
}

/// One entry of the access log. Its fields have the same names as in the API's `Session`.
#[derive(Debug, Serialize)]
pub struct AccessLogEntry {
    #[serde(skip)]
    id: u64,
    #[serde(skip)]
    trace: TraceId,
    group: Arc<str>,
    resource: Name,
    caller_address: SocketAddr,
    caller_name: Option<Arc<str>>,
    agent_id: Option<AgentId>,
    agent_name: String,
    start_time: Timestamp,
    end_time: Timestamp,
    bytes_to_target: u64,
    bytes_to_caller: u64,
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    http_status: Option<u16>,
    message: String,
}

impl AccessLog {
    /// Opens the configured destination.
    ///
    /// # Errors
    ///
    /// Returns the file's path and the I/O error if the file cannot be opened.
    pub fn open(to: &AccessLogTarget, gateway: GatewayId) -> Result<Self, (PathBuf, io::Error)> {
        // Register every result up front. `rate()` misses the first increment of a new series.
        for result in LineResult::ALL {
            count_access_log_entries(result, 0);
        }

        match to {
            AccessLogTarget::Off => Ok(Self::Off),
            AccessLogTarget::Log => Ok(Self::Log),
            AccessLogTarget::File(path) => {
                let options = AppenderOptions {
                    rotation: LogRotation::External,
                    queue_capacity: 16_384,
                    count: count_access_log_entries,
                    format_gap: |_, _| {},
                };
                let file = LineAppender::start(
                    path,
                    options,
                    move |entry: &AccessLogEntry, text: &mut Vec<u8>| {
                        entry.write_json(gateway, text)
                    },
                );
                file.map(Self::File).map_err(|error| (path.clone(), error))
            }
        }
    }

    /// Builds the entry for a session that has just ended, or returns `None` if the access log is
    /// off.
    pub(super) fn entry_for(&self, active: &ActiveSession) -> Option<Box<AccessLogEntry>> {
        if matches!(self, Self::Off) {
            return None;
        }
        let record = &active.record;
        Some(Box::new(AccessLogEntry {
            id: record.id,
            trace: TraceId(record.trace),
            group: active.label.clone(),
            resource: record.resource.clone(),
            caller_address: record.caller,
            caller_name: record.caller_name.clone(),
            agent_id: record.member,
            agent_name: record.member_name.clone(),
            start_time: to_timestamp(record.opened),
            end_time: to_timestamp(record.closed.unwrap_or(record.opened)),
            bytes_to_target: record.bytes_up,
            bytes_to_caller: record.bytes_down,
            outcome: record.outcome.as_str(),
            http_status: record.http_status,
            message: record.detail.clone(),
        }))
    }

    pub(super) fn write(&self, line: Box<AccessLogEntry>) {
        match self {
            Self::Off => {}
            Self::Log => info!(
                session = line.id,
                trace_id = %line.trace,
                group = &*line.group,
                resource = %line.resource,
                caller_address = %line.caller_address,
                caller_name = line.caller_name.as_deref(),
                agent_id = line.agent_id.map(tracing::field::display),
                opened = %line.start_time,
                bytes_to_target = line.bytes_to_target,
                bytes_to_caller = line.bytes_to_caller,
                outcome = line.outcome,
                http_status = line.http_status,
                "session ended"
            ),
            Self::File(file) => file.append(line),
        }
    }

    /// Waits until all earlier entries are written.
    pub(super) async fn flush(&self) {
        if let Self::File(file) = self {
            file.flush().await;
        }
    }
}

impl AccessLogEntry {
    fn write_json(&self, gateway: GatewayId, text: &mut Vec<u8>) {
        /// Adds the IDs, which the writer formats so that the session need not.
        #[derive(Serialize)]
        struct JsonEntry<'a> {
            id: String,
            #[serde(flatten)]
            entry: &'a AccessLogEntry,
            trace_id: String,
            gateway: GatewayId,
        }
        let fields = JsonEntry {
            id: format!("{}@{gateway}", self.id),
            entry: self,
            trace_id: self.trace.to_string(),
            gateway,
        };
        // Serializing to a `Vec` with string keys cannot fail.
        if serde_json::to_writer(&mut *text, &fields).is_ok() {
            text.push(b'\n');
        }
    }
}

fn to_timestamp(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use serde_json::Value;
    use warren_core::id::GroupId;
    use warren_fleet::{registry::session_meters::SessionMeters, resource_key::ResourceKey};

    use super::*;
    use crate::{SessionLog, SessionOutcome};

    fn record_session(log: &SessionLog, resource: &str) {
        let resource_key = ResourceKey {
            group: GroupId::from_random(1),
            resource: resource.parse().unwrap(),
        };
        let meters = SessionMeters::for_group("acme/site".into());
        let entry = log.begin(
            &resource_key,
            &meters,
            "192.0.2.7:9".parse().unwrap(),
            [7; 16],
        );
        entry.end(
            SessionOutcome::Closed,
            "a \"detail\"\nof two lines".to_owned(),
        );
    }

    fn read_entries(path: &Path) -> Vec<Value> {
        let text = fs::read_to_string(path).unwrap();
        text.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    #[tokio::test]
    async fn access_log_follows_external_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sessions.jsonl");
        let former = dir.path().join("sessions.jsonl.1");
        let gateway = GatewayId::from_random(3);
        let access_log = AccessLog::open(&AccessLogTarget::File(path.clone()), gateway).unwrap();
        let log = SessionLog::default().with_access_log(access_log);
        record_session(&log, "db");
        record_session(&log, "web");
        log.flush().await;
        fs::rename(&path, &former).unwrap();
        record_session(&log, "ssh");
        log.flush().await;

        let entries = read_entries(&former);
        assert_eq!(
            (entries.len(), &entries[1]["resource"]),
            (2, &Value::from("web"))
        );
        let line = &entries[0];
        assert_eq!(line["id"], format!("1@{gateway}"));
        assert_eq!(line["trace_id"], "07".repeat(16));
        for (field, expected) in [
            ("group", "acme/site"),
            ("resource", "db"),
            ("caller_address", "192.0.2.7:9"),
            ("outcome", "closed"),
            ("message", "a \"detail\"\nof two lines"),
        ] {
            assert_eq!(line[field], expected);
        }
        assert!(
            line["start_time"].as_str().unwrap().ends_with('Z')
                && line["bytes_to_target"] == 0
                && line["agent_id"].is_null()
        );
        assert_eq!(read_entries(&path)[0]["resource"], "ssh");
    }

    #[test]
    fn unwritable_access_log_fails_at_startup() {
        let nowhere = AccessLogTarget::File("/nowhere/sessions.jsonl".into());
        let (path, _) = AccessLog::open(&nowhere, GatewayId::from_random(3)).unwrap_err();
        assert_eq!(path, Path::new("/nowhere/sessions.jsonl"));
    }
}
