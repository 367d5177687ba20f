//! Keeps the sessions of a lingering process under the rules, limits and status page of its
//! successor.
//!
//! Only the successor has the group's current config, the site's config file and the pause. So the
//! old process describes its sessions, and the successor says which ones must end. The old version
//! never has to read anything that the new one writes, apart from an [`Instruction`]. Both directions
//! carry JSON lines.

use std::{collections::BTreeMap, io, sync::Arc};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, split},
    time::sleep,
};
use warren_agent_targets::ConnectionGuard;
use warren_core::bandwidth::{Demand, LimitKey};
use warren_exec::ExternalCalls;
use warren_net::handover::{self, write_json_lines};

use super::{
    SessionHandler, SessionPermit,
    bandwidth::{PredecessorShare, Rates},
    grant::SessionGrant,
    open_sessions::{ByteCounts, ExportedSession, TrackedSession},
};

/// From the lingering process.
#[derive(Debug, Serialize, Deserialize)]
enum SessionUpdate {
    Open(u64, ExportedSession),
    Progress(u64, ByteCounts),
    Closed(u64),
    /// The number of running and waiting calls of each command.
    Calls(BTreeMap<String, usize>),
    Bandwidth(Vec<(LimitKey, Demand)>),
}

/// From the successor.
#[derive(Debug, Serialize, Deserialize)]
enum Instruction {
    /// This session is no longer allowed.
    Revoke { id: u64, detail: String },
    /// The process's part of each bandwidth limit.
    Limit(Rates),
}

/// What a predecessor's session holds in this process.
struct SupervisedSession {
    grant: Arc<SessionGrant>,
    _permit: SessionPermit,
    _tracked: TrackedSession,
    _connection: Option<ConnectionGuard>,
}

impl SessionHandler {
    /// Reports this process's sessions to a successor, and ends those that it revokes, until it
    /// closes `link`.
    pub(crate) async fn report_to_successor(
        &self,
        link: impl AsyncRead + AsyncWrite,
    ) -> io::Result<()> {
        let (reader, mut writer) = split(link);

        let reporting = async {
            let mut reported = BTreeMap::new();
            loop {
                let current = self.0.tracker.list_byte_counts();
                let mut updates = self.list_updates(&reported, &current);
                updates.insert(
                    0,
                    SessionUpdate::Calls(self.0.applications.services.executor.count_calls()),
                );
                let demand = self.0.shapers.own_demand().into_iter().collect();
                updates.push(SessionUpdate::Bandwidth(demand));
                write_json_lines(&mut writer, &updates).await?;

                reported = current;
                sleep(handover::SESSION_REPORT_INTERVAL).await;
            }
        };

        let obeying = async {
            let mut lines = BufReader::new(reader).lines();
            while let Some(line) = lines.next_line().await? {
                match serde_json::from_str(&line)? {
                    Instruction::Revoke { id, detail } => self.0.tracker.revoke(id, &detail),
                    Instruction::Limit(rates) => {
                        self.0.shapers.assigned.send_replace(Some(rates));
                    }
                }
            }
            Ok(())
        };

        tokio::select! {
            result = reporting => result,
            result = obeying => result,
        }
    }

    /// Counts, lists and checks a predecessor's sessions, until it closes `link`.
    pub(crate) async fn supervise_predecessor(
        &self,
        generation: u32,
        link: impl AsyncRead + AsyncWrite,
    ) -> io::Result<()> {
        let (reader, mut writer) = split(link);
        let mut lines = BufReader::new(reader).lines();
        let mut rules_changed = self.0.rules_changed.subscribe();
        let mut sessions = BTreeMap::new();
        let mut calls = self.0.applications.services.executor.track_external_calls();
        let shapers = &self.0.shapers;
        let share = PredecessorShare {
            shapers,
            generation,
        };

        loop {
            let instructions = tokio::select! {
                line = lines.next_line() => {
                    let Some(line) = line? else { return Ok(()) };
                    self.apply_update(serde_json::from_str(&line)?, &mut sessions, &mut calls, &share).await
                }
                Ok(()) = rules_changed.changed() => self.list_revocations(sessions.iter()),
            };
            write_json_lines(&mut writer, &instructions).await?;
        }
    }

    fn list_updates(
        &self,
        reported: &BTreeMap<u64, ByteCounts>,
        current: &BTreeMap<u64, ByteCounts>,
    ) -> Vec<SessionUpdate> {
        let closed = reported.keys().filter(|id| !current.contains_key(id));
        let mut updates: Vec<_> = closed.map(|id| SessionUpdate::Closed(*id)).collect();

        for (&id, &bytes) in current {
            if !reported.contains_key(&id) {
                updates.extend(
                    self.0
                        .tracker
                        .export(id)
                        .map(|session| SessionUpdate::Open(id, session)),
                );
            }
            if reported.get(&id) != Some(&bytes) {
                updates.push(SessionUpdate::Progress(id, bytes));
            }
        }
        updates
    }

    async fn apply_update(
        &self,
        update: SessionUpdate,
        sessions: &mut BTreeMap<u64, SupervisedSession>,
        calls: &mut ExternalCalls,
        share: &PredecessorShare<'_>,
    ) -> Vec<Instruction> {
        match update {
            SessionUpdate::Open(id, exported) => {
                sessions.insert(id, self.import(id, exported).await);
                return self.list_revocations(sessions.range(id..=id));
            }
            SessionUpdate::Progress(id, bytes) => self.0.tracker.set_byte_counts(id, bytes),
            SessionUpdate::Closed(id) => drop(sessions.remove(&id)),
            SessionUpdate::Calls(counts) => calls.update(counts),
            SessionUpdate::Bandwidth(demand) => {
                let rates = share.update(demand.into_iter().collect());
                return vec![Instruction::Limit(rates)];
            }
        }
        Vec::new()
    }

    /// Counts a session toward the limits, even beyond them, since it is already open.
    async fn import(&self, id: u64, exported: ExportedSession) -> SupervisedSession {
        let grant = exported.grant.clone();

        let resource_slot = self
            .0
            .resource_slots
            .acquire_slot(&grant.resource, None)
            .await
            .ok();
        self.0.open_count.send_modify(|open_count| *open_count += 1);
        let permit = SessionPermit {
            handler: self.0.clone(),
            resource_slot,
            is_in_metrics: false,
        };

        let connection = grant.occupied_target().map(|target| {
            self.0
                .targets
                .connections
                .track(target.clone(), Arc::default())
        });

        SupervisedSession {
            grant,
            _connection: connection,
            _permit: permit,
            _tracked: self.0.tracker.import(id, exported),
        }
    }

    fn list_revocations<'a>(
        &self,
        sessions: impl Iterator<Item = (&'a u64, &'a SupervisedSession)>,
    ) -> Vec<Instruction> {
        self.with_rules(|rules| {
            let errors =
                sessions.filter_map(|(id, session)| Some((*id, session.grant.check(rules).err()?)));
            errors
                .map(|(id, error)| Instruction::Revoke {
                    id,
                    detail: error.to_string(),
                })
                .collect()
        })
    }
}
