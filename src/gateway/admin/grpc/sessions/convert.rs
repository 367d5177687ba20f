//! Converts session records to their API messages.

use std::{collections::BTreeMap, time::SystemTime};

use warren_api::{
    convert::string_or_empty,
    time,
    v1::{Attempt, Candidate, Session},
};
use warren_balance::CandidateRecord;
use warren_core::{
    config::{Protocol, Resource},
    id::{AgentId, GatewayId, GroupId},
    trace::TraceId,
};
use warren_fleet::resource_key::ResourceKey;
use warren_protocols::activity::Activity;
use warren_records::{NO_GROUP, SessionRecord, advice_for_outcome};

use crate::api::GatewayHandles;

impl GatewayHandles {
    pub(crate) fn session_to_proto(
        &self,
        record: SessionRecord,
        groups: &BTreeMap<GroupId, String>,
    ) -> Session {
        let group = groups.get(&record.group);
        // Sessions without attempts are common in long lists, and need no agent names.
        let names = if record.attempts.is_empty() {
            BTreeMap::new()
        } else {
            self.agent_names(record.group)
        };
        let (resource_type, activity) = self.describe_open_session(&record).unwrap_or_default();

        let mut session = Session {
            resource_type: resource_type.to_owned(),
            activity: activity.to_owned(),
            stranded: self.is_stranded(&record),
            compression_ratio: record.compression_ratio().unwrap_or_default(),
            group: group.map_or_else(|| record.group.to_string(), ToString::to_string),
            resource: record.resource.to_string(),
            caller_address: record.caller.to_string(),
            caller_name: string_or_empty(record.caller_name),
            agent_id: string_or_empty(record.member),
            agent_name: record.member_name,
            targets: record.targets.to_vec(),
            start_time: to_timestamp(record.opened),
            end_time: record.closed.and_then(to_timestamp),
            bytes_to_target: record.bytes_up,
            bytes_to_caller: record.bytes_down,
            outcome: record.outcome.as_str().to_owned(),
            http_status: record.http_status.unwrap_or_default().into(),
            advice: advice_for_outcome(record.outcome.as_str()).to_owned(),
            message: record.detail,
            attempts: record
                .attempts
                .into_iter()
                .map(|attempt| attempt_to_proto(attempt, &names))
                .collect(),
            trace_id: TraceId(record.trace).to_string(),
            gateway: self.gateway.to_string(),
            id: record.id.to_string(),
        };

        if record.group == NO_GROUP {
            session.group.clear();
            session.resource.clear();
        }
        if record.caller.ip().is_unspecified() {
            session.caller_address.clear();
        }

        self.identify_session(session, self.gateway)
    }

    /// Returns the resource's type and the session's activity, or `None` if either has ended.
    fn describe_open_session(
        &self,
        record: &SessionRecord,
    ) -> Option<(&'static str, &'static str)> {
        if record.closed.is_some() {
            return None;
        }

        let key = ResourceKey {
            group: record.group,
            resource: record.resource.clone(),
        };
        let resource_type = self.registry.with_resource(&key, Resource::resource_type)?;
        let is_tracked = resource_type
            .protocol()
            .is_some_and(Protocol::tracks_transactions);
        let activity = match record.activity {
            Some(activity) => activity.into(),
            None if is_tracked => "",
            None => Activity::Untracked.into(),
        };
        Some((resource_type.as_str(), activity))
    }

    fn is_stranded(&self, record: &SessionRecord) -> bool {
        let group = self.registry.get_group(record.group);
        let (Some(group), Some(agent), None) = (group, record.member, &record.closed) else {
            return false;
        };
        group.operator_drain(agent).is_some()
            && group.is_stranded(&self.registry, &record.resource, agent)
    }

    /// Records that `gateway` has the session. If there are peers, appends `@GATEWAY` to an ID that
    /// is only a number.
    pub(super) fn identify_session(&self, mut session: Session, gateway: GatewayId) -> Session {
        if !self.peers.is_standalone() && !session.id.contains('@') {
            session.id = format!("{}@{gateway}", session.id);
        }
        session.gateway = gateway.to_string();
        session
    }

    /// Returns the names of a group's agents, from its replicated state and from the enrollment
    /// records.
    fn agent_names(&self, group: GroupId) -> BTreeMap<AgentId, String> {
        let view = self
            .registry
            .group(group)
            .and_then(|observed| observed.view.clone());
        let members = view
            .iter()
            .flat_map(|view| &view.members)
            .map(|(id, member)| (*id, member.name.clone()));
        members
            .chain(
                self.registry
                    .health()
                    .agent_names(group)
                    .into_iter()
                    .map(|(id, name)| (id, name.to_string())),
            )
            .collect()
    }
}

fn attempt_to_proto(
    attempt: warren_records::SessionAttempt,
    names: &BTreeMap<AgentId, String>,
) -> Attempt {
    let mut candidates: Vec<_> = attempt
        .candidates
        .into_iter()
        .map(|record| candidate_to_proto(record, names))
        .collect();
    candidates.sort_by(|one, other| one.agent_name.cmp(&other.agent_name));
    Attempt {
        agent_id: attempt.chosen.to_string(),
        agent_name: names.get(&attempt.chosen).cloned().unwrap_or_default(),
        rule: attempt.rule.as_str().to_owned(),
        result: attempt.result.to_owned(),
        start_offset: Some(time::duration(attempt.after)),
        duration: Some(time::duration(attempt.took)),
        candidates,
    }
}

fn to_timestamp(at: SystemTime) -> Option<time::Timestamp> {
    let since = at
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    time::from_millis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn candidate_to_proto(candidate: CandidateRecord, names: &BTreeMap<AgentId, String>) -> Candidate {
    Candidate {
        agent_id: candidate.member.to_string(),
        agent_name: names.get(&candidate.member).cloned().unwrap_or_default(),
        score: candidate.score,
        sessions: candidate.sessions,
        exclusion_reason: candidate
            .excluded
            .map(|reason| reason.into_str().to_owned())
            .unwrap_or_default(),
    }
}
