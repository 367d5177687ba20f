//! End-to-end tests that run real `warren` processes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod agent_ports;
mod applications;
mod applications_tls;
mod bad_input;
mod black_hole;
mod callers;
mod certificates;
mod chaos;
mod cli;
mod clients;
mod commands;
mod commands_bounds;
mod company_login;
mod console;
mod demo;
mod doctor;
mod drain;
mod drain_move;
mod drill;
mod echo_recycle;
mod enrolment;
mod faults;
mod flood;
mod folders;
mod frames;
mod frozen;
mod gateway_restart;
mod growth;
mod heirs;
mod history;
mod hostile_gateway;
mod install;
mod intents;
mod isolation;
mod issued_tokens;
mod killed;
mod ldap;
mod log;
mod logins;
mod logins_crowd;
mod logins_mysql;
mod logins_scram;
mod logins_sqlserver;
mod logins_unauthenticated;
mod main_job;
mod moved;
mod names;
mod notifications;
mod other_group;
mod port_limits;
mod ports;
mod preconnect;
mod probes;
mod proxies;
mod proxies_http_client;
mod quick_start;
mod record_layer;
mod recover;
mod rest;
mod resume;
mod rogue;
mod rotation;
mod s3;
mod scale_down;
mod sealing;
mod secret_policy;
mod several_gateways;
mod slow_disks;
mod slow_reader;
mod status_page;
mod strangers;
mod targets;
mod traces;
mod upgrade_baseline;
mod vault;

/// `.ci/run` skips these tests by the module's name. The scheduled workflow runs them.
mod manual {
    mod mixed_versions;
}
