//! The `Sessions` service: lists and terminates the sessions of all gateways.

use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    time::{Duration, SystemTime},
};

use tokio::task::yield_now;
use tonic::{Request, Response};
use warren_api::v1::{
    BatchTerminateSessionsRequest, BatchTerminateSessionsResponse, GetSessionRequest,
    ListSessionsRequest, ListSessionsResponse, Session, TerminateSessionRequest,
    TerminateSessionResponse, sessions_server::Sessions,
};
use warren_core::{
    id::{AgentId, GatewayId, GroupId},
    metadata::MetadataFilter,
    trace::TraceId,
};
use warren_problem::{Problem, RpcResult};
use warren_records::{CallerFilter, SearchResult, SessionFilter, SessionRecord, TextSearch};

use super::AdminServices;
use crate::{
    api::{
        ScopedApi,
        fanout::{PeerFailures, unreachable_gateways},
    },
    validate,
};

pub(super) mod batch;
mod convert;
mod counts;
mod cursor;
mod id;
mod merge;

use cursor::SessionCursor;
use id::SessionRef;

const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1_000;
const MAX_SEARCH_BYTES: usize = 200;
/// How many records are converted before yielding to other tasks.
const RECORDS_PER_YIELD: usize = 200;

impl Sessions for AdminServices {
    async fn list(&self, request: Request<ListSessionsRequest>) -> RpcResult<ListSessionsResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let mut cursor: SessionCursor = params.page_token.parse()?;
        let filter = SessionFilter {
            after: cursor.position(api.context.gateway),
            text: parse_search(&api, &params.search).await?,
            ..build_session_filter(&api, &params).await?
        };
        let limit = filter.limit;

        let interval_s = validate::duration_seconds(
            "count_interval",
            params.count_interval,
            counts::MAX_INTERVAL,
        )?;
        let mut counts = Vec::new();
        if let Some(interval_s) = interval_s.and_then(NonZeroU64::new) {
            let counted = api
                .store
                .session_counts(counts::counting_filter(&filter, interval_s))
                .await;
            counts = counts::counts_to_proto(counted.map_err(Problem::from)?);
        }

        let SearchResult {
            sessions: records,
            open_local,
        } = api.store.sessions(filter).await.map_err(Problem::from)?;
        let sessions = records_to_proto(&api, &params, records).await?;
        let total_open = u64::try_from(open_local).unwrap_or(u64::MAX);
        let mut list = ListSessionsResponse {
            sessions,
            total_open,
            counts,
            ..Default::default()
        };
        add_peer_sessions(&api, &params, limit, &mut list).await?;

        if list.sessions.len() == limit {
            cursor.advance_past(&list.sessions);
            list.next_page_token = cursor.to_string();
        }
        Ok(Response::new(list))
    }

    async fn get(&self, request: Request<GetSessionRequest>) -> RpcResult<Session> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();

        let reference: SessionRef = params.id.parse()?;
        let id = match &reference {
            SessionRef::Number { number, .. } => number.to_string(),
            SessionRef::Trace(_) => params.id.clone(),
        };
        let Located { local, at } = locate(&api, reference).await?;

        let mut session = None;
        if let Some(local) = local {
            let names = group_names(&api, &[local.group]).await?;
            session = Some(api.context.session_to_proto(local, &names));
        }

        let is_complete = session
            .as_ref()
            .is_some_and(|session| !session.attempts.is_empty());
        let mut failures = PeerFailures::new();
        if !is_complete && let Some(fanout) = &api.fanout {
            let request = GetSessionRequest { id };
            failures = api
                .query_peer_or_all(fanout, &request, at, |gateway, response| {
                    let remote = api.context.identify_session(response, gateway);
                    session = Some(merge::pick_fuller_record(session.take(), remote));
                })
                .await?;
        }

        match session {
            Some(session) => Ok(Response::new(session)),
            None => Err(merge::session_not_found_error(&params.id, &failures).into()),
        }
    }

    async fn terminate(
        &self,
        request: Request<TerminateSessionRequest>,
    ) -> RpcResult<TerminateSessionResponse> {
        self.run_change(request, terminate_session, |params| params.id.clone())
            .await
    }

    async fn batch_terminate(
        &self,
        request: Request<BatchTerminateSessionsRequest>,
    ) -> RpcResult<BatchTerminateSessionsResponse> {
        if request.get_ref().dry_run {
            return Ok(Response::new(
                batch::terminate(&self.scoped_api(&request)?, request.get_ref()).await?,
            ));
        }

        self.run_change(request, terminate_batch, batch::describe_filters)
            .await
    }
}

/// What this process knows about a session that a request names.
struct Located {
    local: Option<SessionRecord>,
    /// The gateway to ask next, or `None` to ask all.
    at: Option<GatewayId>,
}

async fn locate(api: &ScopedApi, reference: SessionRef) -> Result<Located, Problem> {
    let own_id = api.context.gateway;
    Ok(match reference {
        // If this process does not have the session, one of its predecessors may.
        SessionRef::Number { number, gateway } if gateway.is_none_or(|at| at == own_id) => {
            Located {
                local: api.store.session(number).await?,
                at: Some(own_id),
            }
        }
        SessionRef::Number { gateway, .. } => Located {
            local: None,
            at: gateway,
        },
        SessionRef::Trace(trace) => Located {
            local: api.store.session_by_trace(trace).await?,
            at: None,
        },
    })
}

async fn records_to_proto(
    api: &ScopedApi,
    params: &ListSessionsRequest,
    records: Vec<SessionRecord>,
) -> Result<Vec<Session>, Problem> {
    let groups: Vec<_> = records.iter().map(|record| record.group).collect();
    let names = group_names(api, &groups).await?;

    let mut sessions = Vec::with_capacity(records.len());
    for mut record in records {
        if params.omit_attempts {
            record.attempts.clear();
        }
        sessions.push(api.context.session_to_proto(record, &names));
        if sessions.len() % RECORDS_PER_YIELD == 0 {
            yield_now().await;
        }
    }
    Ok(sessions)
}

/// Merges the sessions of the other gateways into `list`, which keeps at most `limit`.
async fn add_peer_sessions(
    api: &ScopedApi,
    params: &ListSessionsRequest,
    limit: usize,
    list: &mut ListSessionsResponse,
) -> Result<(), Problem> {
    let Some(fanout) = &api.fanout else {
        return Ok(());
    };

    let failures = api
        .query_all_peers(
            fanout,
            params,
            |gateway, mut response: ListSessionsResponse| {
                response.sessions = response
                    .sessions
                    .into_iter()
                    .map(|session| api.context.identify_session(session, gateway))
                    .collect();
                merge::merge_peer_sessions(list, response, limit);
            },
        )
        .await?;
    list.unreachable = unreachable_gateways(failures);
    Ok(())
}

async fn terminate_session(
    api: ScopedApi,
    params: TerminateSessionRequest,
) -> Result<TerminateSessionResponse, Problem> {
    let Located { local, at } = locate(&api, params.id.parse()?).await?;

    if let Some(local) = &local {
        if local.closed.is_some() {
            let message = format!(
                "session `{}` is no longer open (outcome: {})",
                params.id,
                local.outcome.as_str()
            );
            return Err(Problem::failed_precondition("session_ended", message));
        }

        let detail = format!("terminated by {}", api.user.label());
        if api
            .context
            .registry
            .reset_session(&local.to_carried(), &detail)
        {
            return Ok(TerminateSessionResponse {});
        }
    }

    let mut terminated = false;
    let mut failures = PeerFailures::new();
    if let Some(fanout) = &api.fanout {
        let (id, at) = match &local {
            // The gateway that has the agent's tunnel knows a forwarded session by its trace ID.
            Some(local) => (TraceId(local.trace).to_string(), None),
            None => (params.id.clone(), at),
        };
        let request = TerminateSessionRequest { id };
        failures = api
            .query_peer_or_all(fanout, &request, at, |_, TerminateSessionResponse {}| {
                terminated = true
            })
            .await?;
    }

    if !terminated {
        return Err(merge::session_not_found_error(&params.id, &failures));
    }
    Ok(TerminateSessionResponse {})
}

/// Converts a filter's Unix time in milliseconds.
fn time_bound(unix_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms)
}

async fn terminate_batch(
    api: ScopedApi,
    params: BatchTerminateSessionsRequest,
) -> Result<BatchTerminateSessionsResponse, Problem> {
    let response = batch::terminate(&api, &params).await?;
    api.audit
        .record_old_value(format_args!("{} sessions", response.count));
    Ok(response)
}

async fn group_names(
    api: &ScopedApi,
    ids: &[GroupId],
) -> Result<BTreeMap<GroupId, String>, Problem> {
    let groups = api.store.groups_by_id(ids).await?.into_iter();
    Ok(groups.map(|(id, group)| (id, group.label())).collect())
}

/// A search also matches the names of groups.
async fn parse_search(api: &ScopedApi, text: &str) -> Result<TextSearch, Problem> {
    if text.is_empty() {
        return Ok(TextSearch::default());
    }
    let groups = api
        .store
        .list_groups(api.store.scope(), &MetadataFilter::default())
        .await?;
    let names = groups
        .iter()
        .map(|group| (group.id, group.label.to_string()));
    Ok(TextSearch::new(text, &names.collect()))
}

async fn build_session_filter(
    api: &ScopedApi,
    request: &ListSessionsRequest,
) -> Result<SessionFilter, Problem> {
    let since_ms = validate::timestamp_millis("since_time", request.since_time)?;
    let until_ms = validate::timestamp_millis("until_time", request.until_time)?;
    if request.search.len() > MAX_SEARCH_BYTES {
        return Err(Problem::invalid_field(
            "search",
            format!("must be at most {MAX_SEARCH_BYTES} bytes"),
        ));
    }

    Ok(SessionFilter {
        group: match request.group.as_str() {
            "" => None,
            text => Some(api.find_group(text).await?.id),
        },
        resource: match request.resource.as_str() {
            "" => None,
            text => Some(validate::parse_field("resource", text)?),
        },
        member: resolve_agent_filter(api, &request.agent).await?,
        caller: (!request.caller.is_empty()).then(|| CallerFilter::new(&request.caller)),
        outdated_in: request.outdated.then(|| api.context.registry.clone()),
        failed: request.failed,
        since: since_ms.map(time_bound),
        until: until_ms.map(time_bound),
        outcome: (!request.outcome.is_empty()).then(|| request.outcome.clone()),
        omit_open: request.omit_open,
        ended: request.include_closed
            || request.failed
            || request.omit_open
            || !request.outcome.is_empty(),
        limit: match usize::try_from(request.page_size).unwrap_or(usize::MAX) {
            0 => DEFAULT_PAGE_SIZE,
            limit => limit.min(MAX_PAGE_SIZE),
        },
        ..Default::default()
    })
}

/// Resolves the agent filter. An ID is not looked up, because sessions of a deleted agent stay in
/// the log.
async fn resolve_agent_filter(api: &ScopedApi, text: &str) -> Result<Option<AgentId>, Problem> {
    match (text, text.parse()) {
        ("", _) => Ok(None),
        (_, Ok(id)) => Ok(Some(id)),
        (name, Err(_)) => Ok(Some(api.find_agent(name).await?.id)),
    }
}
