//! Status, errors, logs, metrics, traces, alerts and webhooks.

mod agent_status;
mod conditions;
mod doctor;
mod error_messages;
mod metrics_endpoints;
mod notifications;
mod remote_logs;
mod routine_events;
mod status;
mod status_page;
mod support_bundle;
mod traces;
mod traffic_history;
mod webhooks;
