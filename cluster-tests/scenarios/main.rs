//! End-to-end tests that run real `warren` processes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod address_change;
mod address_families;
mod admin_state;
mod agent_ports;
mod bad_input;
mod black_hole;
mod callers;
mod certificates;
mod chaos;
mod cli;
mod command_limits;
mod commands;
mod config_restore;
mod console;
mod crash_resets;
mod degraded;
mod demo;
mod doctor;
mod drain;
mod drain_migration;
mod drill;
mod enrollment;
mod failover;
mod faults;
mod flood;
mod folders;
mod frozen_agent;
mod gateway_restart;
mod generated_clients;
mod group_isolation;
mod hostile_gateway;
mod hostname_routing;
mod http_resources;
mod http_resources_tls;
mod install;
mod isolation;
mod issued_tokens;
mod ldap;
mod linearizability;
mod logins_idle_clients;
mod logins_mysql;
mod logins_postgres;
mod logins_scram;
mod logins_sqlserver;
mod logins_unauthenticated;
mod malformed_frames;
mod metrics_endpoints;
mod multi_gateway;
mod notifications;
mod outbound_proxies;
mod outbound_proxies_http_client;
mod peer_relay;
mod port_limits;
mod preconnect;
mod quick_start;
mod rebootstrap;
mod record_layer;
mod recover;
mod remote_logs;
mod resource_ports;
mod rest_api;
mod rogue_agent;
mod rotation;
mod s3;
mod scale_down;
mod scale_up;
mod sealing;
mod secret_policy;
mod session_resumption;
mod slow_disks;
mod slow_reader;
mod sso;
mod stalled_handshakes;
mod status_page;
mod target_failures;
mod traces;
mod tunnel_liveness;
mod upgrade_baseline;
mod vault;

/// `.ci/run` skips these tests by the module's name. The scheduled workflow runs them.
mod manual {
    mod mixed_versions;
}
