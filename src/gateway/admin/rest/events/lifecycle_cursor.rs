//! The position of an event stream in the list of lifecycle events.

use axum::http::{HeaderMap, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use warren_core::id::{CustomerId, GroupId};
use warren_store::EventId;

use super::WATCH_PARAM;
use crate::{error::Problem, validate};

const LIST_PATH: &str = "/v1/lifecycle-events";
const LAST_EVENT_ID: &str = "Last-Event-ID";

#[derive(Debug, Clone)]
pub(super) struct LifecycleCursor {
    /// The query parameters that select events.
    filters: Vec<(String, String)>,
    /// The last event that the client has. `None` until the start is known, and while there are no
    /// events.
    after: Option<EventId>,
}

/// A response of `GET /v1/lifecycle-events`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct EventList {
    pub(super) events: Vec<Value>,
    pub(super) next_page_token: String,
}

/// A filter that refers to a customer or group by name.
pub(super) struct NameFilter {
    /// `customer` or `group`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// The request that returns the object.
    pub(super) uri: Uri,
}

pub(super) fn is_lifecycle_watch(uri: &Uri) -> bool {
    uri.path() == LIST_PATH
}

impl LifecycleCursor {
    /// Returns `None` if the stream does not watch lifecycle events.
    pub(super) fn from_request(
        watches: &[(String, Uri)],
        headers: &HeaderMap,
    ) -> Result<Option<Self>, Problem> {
        let mut uris = watches
            .iter()
            .map(|(_, uri)| uri)
            .filter(|uri| is_lifecycle_watch(uri));
        let Some(uri) = uris.next() else {
            return Ok(None);
        };
        if uris.next().is_some() {
            return Err(Problem::invalid_field(
                WATCH_PARAM,
                "a stream can watch `lifecycle-events` only once",
            ));
        }
        let mut cursor = Self {
            filters: Vec::new(),
            after: None,
        };
        for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
            match &*name {
                "after" if !value.is_empty() => {
                    cursor.after = Some(validate::parse_field(WATCH_PARAM, &value)?)
                }
                "after" | "newest_first" | "page_size" | "page_token" => {}
                _ => cursor.filters.push((name.to_string(), value.to_string())),
            }
        }
        if let Some(id) = headers.get(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
            cursor.after = Some(validate::parse_field(
                LAST_EVENT_ID,
                id.to_str().unwrap_or_default(),
            )?);
        }
        Ok(Some(cursor))
    }

    pub(super) fn name_filters(&self) -> Vec<NameFilter> {
        let named = self
            .filters
            .iter()
            .filter(|(_, name)| !name.is_empty())
            .filter_map(|(key, name)| {
                let kind = match key.as_str() {
                    "customer" if name.parse::<CustomerId>().is_err() => "customer",
                    "group" if name.parse::<GroupId>().is_err() => "group",
                    _ => return None,
                };
                let uri = format!(
                    "/v1/{kind}s/{}",
                    utf8_percent_encode(name, NON_ALPHANUMERIC)
                )
                .parse()
                .ok()?;
                Some(NameFilter {
                    kind,
                    name: name.clone(),
                    uri,
                })
            });
        named.collect()
    }

    pub(super) fn replace_filter(&mut self, kind: &str, id: &str) {
        for (_, value) in self.filters.iter_mut().filter(|(key, _)| key == kind) {
            id.clone_into(value);
        }
    }

    /// Returns the request for the newest event, unless the client has said where to start.
    pub(super) fn start_uri(&self) -> Option<Uri> {
        format!("{LIST_PATH}?newest_first=true&page_size=1")
            .parse()
            .ok()
            .filter(|_| self.after.is_none())
    }

    /// Returns the request for the events that the client does not have yet.
    pub(super) fn next_uri(&self) -> Option<Uri> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query
            .extend_pairs(&self.filters)
            .append_pair("after", &self.position());
        format!("{LIST_PATH}?{}", query.finish()).parse().ok()
    }

    pub(super) fn position(&self) -> String {
        self.after.unwrap_or_default().to_string()
    }

    /// Parses a response, and moves past its events.
    pub(super) fn advance(&mut self, body: &[u8]) -> EventList {
        let list: EventList = serde_json::from_slice(body).unwrap_or_default();
        let last = list
            .events
            .last()
            .and_then(|event| event["id"].as_str()?.parse().ok());
        self.after = self.after.max(last);
        list
    }
}
