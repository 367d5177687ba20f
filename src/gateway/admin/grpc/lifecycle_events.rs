//! The `LifecycleEvents` service: lists the recorded changes of agents, groups and resources.

use tonic::{Request, Response};
use warren_alerting::lifecycle::{EventCondition, EventData, SPEC_VERSION};
use warren_api::{
    time,
    v1::{
        self, LifecycleEvent, LifecycleEventData, ListLifecycleEventsRequest,
        ListLifecycleEventsResponse, lifecycle_events_server::LifecycleEvents,
    },
};
use warren_apply::rules::check_event_type;
use warren_problem::{Problem, RpcResult};
use warren_store::{EventFilter, EventId, EventRecord, EventSubject};

use super::AdminServices;
use crate::{api::pagination::PageRequest, validate};

const DEFAULT_PAGE_SIZE: u32 = 100;
const MAX_PAGE_SIZE: u32 = 1_000;
/// Maximum size of the data of one page's events.
const MAX_PAGE_DATA_BYTES: usize = 512 << 10;

impl LifecycleEvents for AdminServices {
    async fn list(
        &self,
        request: Request<ListLifecycleEventsRequest>,
    ) -> RpcResult<ListLifecycleEventsResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let page = EventPage::parse("events", params.page_size, &params.page_token)?;

        let mut filter = EventFilter {
            newest_first: params.newest_first,
            ..EventFilter::oldest(page.fetch_limit())
        };
        if !params.after.is_empty() {
            filter.after = Some(validate::parse_field("after", &params.after)?);
        }
        if params.newest_first {
            filter.before = page.previous;
        } else {
            filter.after = filter.after.max(page.previous);
        }

        if !params.r#type.is_empty() {
            check_event_type("type", &params.r#type)?;
            filter.kind = Some(params.r#type);
        }

        // IDs are not looked up, because events outlive their customer and group.
        filter.customer = match params.customer.parse() {
            Ok(id) => Some(id),
            Err(_) if params.customer.is_empty() => None,
            Err(_) => Some(api.find_customer(&params.customer).await?.id),
        };
        filter.group = match params.group.parse() {
            Ok(id) => Some(id),
            Err(_) if params.group.is_empty() => None,
            Err(_) => Some(api.find_group(&params.group).await?.id),
        };

        let mut events = api
            .store
            .lifecycle_events(filter)
            .await
            .map_err(Problem::from)?;
        let next_page_token = page.truncate(&mut events, |event| event);
        let events = events.into_iter().map(event_to_proto).collect();
        Ok(Response::new(ListLifecycleEventsResponse {
            events,
            next_page_token,
        }))
    }
}

/// One page of a list that is sorted by event ID.
pub(super) struct EventPage {
    request: PageRequest,
    size: u32,
    /// The last event of the previous page.
    pub(super) previous: Option<EventId>,
}

impl EventPage {
    pub(super) fn parse(
        list: &'static str,
        page_size: u32,
        page_token: &str,
    ) -> Result<Self, Problem> {
        let request = PageRequest::parse(list, page_size, page_token)?;
        let previous = match request.after.as_str() {
            "" => None,
            key => Some(key.parse().map_err(|_| validate::invalid_page_token())?),
        };
        Ok(Self {
            request,
            size: if page_size == 0 {
                DEFAULT_PAGE_SIZE
            } else {
                page_size.min(MAX_PAGE_SIZE)
            },
            previous,
        })
    }

    /// One more than the page's size, which shows whether there is another page.
    pub(super) const fn fetch_limit(&self) -> u32 {
        self.size + 1
    }

    /// Keeps the entries that fit on the page, and returns the token of the next page.
    pub(super) fn truncate<T>(
        &self,
        entries: &mut Vec<T>,
        event: fn(&T) -> &EventRecord,
    ) -> String {
        let mut count = 0;
        let mut bytes = 0;
        for entry in entries.iter().take(self.size as usize) {
            bytes += event(entry).data.len();
            // A page has at least one entry, however large.
            if count > 0 && bytes > MAX_PAGE_DATA_BYTES {
                break;
            }
            count += 1;
        }
        if count == entries.len() {
            return String::new();
        }

        entries.truncate(count);
        self.request
            .token_after(&event(&entries[count - 1]).id.to_string())
    }
}

pub(super) fn event_to_proto(event: EventRecord) -> LifecycleEvent {
    let data = EventData::of(&event);
    let conditions = data.conditions.into_iter().map(condition_to_proto);
    LifecycleEvent {
        specversion: SPEC_VERSION.to_owned(),
        id: event.id.to_string(),
        source: event.source,
        r#type: event.kind,
        time: time::from_millis(event.created_ms),
        subject: event.subject,
        data: Some(LifecycleEventData {
            customer: data.customer.map(object_to_proto),
            group: data.group.map(object_to_proto),
            agent: data.agent.map(object_to_proto),
            resource: data.resource.map(object_to_proto),
            state: data.state,
            previous_state: data.previous_state,
            reason: data.reason,
            message: data.message,
            severity: v1::Severity::from(data.severity).into(),
            previous_severity: v1::Severity::from(data.previous_severity).into(),
            conditions: conditions.collect(),
        }),
    }
}

fn object_to_proto(EventSubject { id, name, metadata }: EventSubject) -> v1::EventObject {
    v1::EventObject {
        id,
        name,
        display_name: metadata.display_name,
        external_id: metadata.external_id,
        labels: metadata.labels.into_iter().collect(),
    }
}

fn condition_to_proto(condition: EventCondition) -> v1::EventCondition {
    v1::EventCondition {
        subject: condition.subject,
        name: condition.name,
        code: condition.code,
        message: condition.message,
        advice: condition.advice,
        severity: v1::Severity::from(condition.severity).into(),
    }
}
