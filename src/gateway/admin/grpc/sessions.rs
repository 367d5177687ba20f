//! The `Sessions` service: lists and terminates the sessions of all gateways.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use tokio::task::yield_now;
use tonic::{Code, Request, Response, Status};
use warren_api::v1::{
    GetSessionRequest, ListSessionsRequest, ListSessionsResponse, Session, TerminateSessionRequest,
    TerminateSessionResponse, sessions_server::Sessions,
};
use warren_core::{
    id::{AgentId, GroupId},
    trace::TraceId,
};
use warren_proxy::sessions::{CalledBy, SessionFilter};

use super::Services;
use crate::{
    api::Api,
    auth::Actor,
    error::Problem,
    peers::{fanout::Missing, forward::Asked},
    validate,
};

mod convert;
mod cursor;
mod id;
mod merge;

use cursor::Cursor;
use id::SessionId;

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;
/// How many records are converted before yielding to other tasks.
const AT_ONCE: usize = 200;

#[tonic::async_trait]
impl Sessions for Services {
    async fn list(
        &self,
        request: Request<ListSessionsRequest>,
    ) -> Result<Response<ListSessionsResponse>, Status> {
        let (api, others) = (self.api(&request)?, Asked::of(&request));
        let asked = request.into_inner();
        let mut cursor: Cursor = asked.page_token.parse()?;
        let filter =
            SessionFilter { after: cursor.at(api.context.gateway), ..api.session_filter(&asked).await? };
        let limit = filter.limit;
        let names = api.group_names().await?;
        let (records, open) = api.records.sessions(filter).await.map_err(Problem::from)?;
        let mut sessions = Vec::with_capacity(records.len());
        for mut record in records {
            if asked.omit_attempts {
                record.attempts.clear();
            }
            sessions.push(api.context.shown(record, &names));
            if sessions.len() % AT_ONCE == 0 {
                yield_now().await;
            }
        }
        let total_open = u64::try_from(open).unwrap_or(u64::MAX);
        let mut list = ListSessionsResponse { sessions, total_open, ..Default::default() };
        if let Some(others) = others {
            let hear = |gateway, theirs| merge::join(&mut list, gateway, theirs, limit);
            let missing = api.ask_every(&others, &asked, hear).await?;
            list.unreachable = merge::told(missing);
        }
        if list.sessions.len() == limit {
            cursor.pass(&list.sessions);
            list.next_page_token = cursor.to_string();
        }
        Ok(Response::new(list))
    }

    async fn get(&self, request: Request<GetSessionRequest>) -> Result<Response<Session>, Status> {
        let (api, others) = (self.api(&request)?, Asked::of(&request));
        let asked = request.into_inner();
        let here = api.context.gateway;
        let (own, elsewhere) = match asked.id.parse()? {
            SessionId::Number { number, at } if at.is_none_or(|at| at == here) => {
                (api.records.session(number).await, None)
            }
            SessionId::Number { number, at } => (Ok(None), Some((number.to_string(), at))),
            SessionId::Trace(trace) => {
                (api.records.session_of_trace(trace).await, Some((asked.id.clone(), None)))
            }
        };
        let mut found = None;
        if let Some(own) = own.map_err(Problem::from)? {
            found = Some(api.context.shown(own, &api.group_names().await?));
        }
        let tells_all = found.as_ref().is_some_and(|session| !session.attempts.is_empty());
        let mut missing = Missing::new();
        if let (Some(others), Some((id, at)), false) = (others, elsewhere, tells_all) {
            let hear =
                |gateway, theirs| found = Some(merge::better(found.take(), convert::named(theirs, gateway)));
            let request = GetSessionRequest { id };
            missing = match at {
                Some(gateway) => api.ask_one(&others, &request, gateway, hear).await,
                None => api.ask_every(&others, &request, hear).await?,
            };
        }
        found.map(Response::new).ok_or_else(|| merge::not_found(&asked.id, &missing).into())
    }

    async fn terminate(
        &self,
        request: Request<TerminateSessionRequest>,
    ) -> Result<Response<TerminateSessionResponse>, Status> {
        let others = Asked::of(&request);
        let work = |api: Api, Actor(user): Actor, asked: TerminateSessionRequest| async move {
            let here = api.context.gateway;
            let (own, at) = match asked.id.parse()? {
                SessionId::Number { number, at } if at.is_none_or(|at| at == here) => {
                    (api.records.session(number).await?, Some(here))
                }
                SessionId::Number { at, .. } => (None, at),
                SessionId::Trace(trace) => (api.records.session_of_trace(trace).await?, None),
            };
            if let Some(own) = &own {
                if own.closed.is_some() {
                    let message = format!(
                        "session `{}` is no longer open (outcome: {})",
                        asked.id,
                        own.outcome.as_str()
                    );
                    return Err(Problem::new(Code::FailedPrecondition, "session_ended", message));
                }
                if api.context.registry.end_session(own, &format!("terminated by {}", user.label())) {
                    return Ok(TerminateSessionResponse {});
                }
            }
            // The gateway that has the agent's tunnel knows a forwarded session by its trace ID.
            let id = own.as_ref().map(|own| TraceId(own.trace).to_string());
            let (mut ended, mut missing) = (false, Missing::new());
            if let Some(others) = others {
                let request = TerminateSessionRequest { id: id.clone().unwrap_or_else(|| asked.id.clone()) };
                let hear = |_, TerminateSessionResponse {}| ended = true;
                missing = match at.filter(|_| id.is_none()) {
                    Some(gateway) => api.ask_one(&others, &request, gateway, hear).await,
                    None => api.ask_every(&others, &request, hear).await?,
                };
            }
            if ended { Ok(TerminateSessionResponse {}) } else { Err(merge::not_found(&asked.id, &missing)) }
        };
        self.change(request, "sessions.terminate", work, |asked| asked.id.clone()).await
    }
}

impl Api {
    async fn group_names(&self) -> Result<BTreeMap<GroupId, String>, Problem> {
        Ok(self.records.groups().await?.into_iter().map(|group| (group.id, group.label())).collect())
    }

    async fn session_filter(&self, asked: &ListSessionsRequest) -> Result<SessionFilter, Problem> {
        let since_ms = validate::millis("since_time", asked.since_time)?;
        Ok(SessionFilter {
            group: match asked.group.as_str() {
                "" => None,
                text => Some(self.find_group(text).await?.id),
            },
            resource: match asked.resource.as_str() {
                "" => None,
                text => Some(validate::parse("resource", text)?),
            },
            member: self.member_filter(&asked.agent).await?,
            caller: (!asked.caller.is_empty()).then(|| CalledBy::new(&asked.caller)),
            failed: asked.failed,
            since: (since_ms > 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(since_ms)),
            ended: asked.include_closed || asked.failed,
            limit: match usize::try_from(asked.page_size).unwrap_or(usize::MAX) {
                0 => LIMIT_DEFAULT,
                limit => limit.min(LIMIT_MAX),
            },
            ..Default::default()
        })
    }

    /// Resolves the agent filter. An ID is not looked up, because sessions of a deleted agent stay in the
    /// log.
    async fn member_filter(&self, text: &str) -> Result<Option<AgentId>, Problem> {
        match (text, text.parse()) {
            ("", _) => Ok(None),
            (_, Ok(id)) => Ok(Some(id)),
            (name, Err(_)) => Ok(Some(self.find_agent(name).await?.id)),
        }
    }
}
