//! All scenarios, as Warren's users would see them.

#![allow(clippy::unwrap_used, reason = "a scenario that cannot go on has failed")]

mod scenarios {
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
    mod folders;
    mod frames;
    mod frozen;
    mod gateway_restart;
    mod growth;
    mod heirs;
    mod history;
    mod install;
    mod intents;
    mod killed;
    mod log;
    mod logins;
    mod logins_ahead;
    mod logins_crowd;
    mod logins_mysql;
    mod logins_scram;
    mod logins_sqlserver;
    mod main_job;
    mod mixed_versions;
    mod moved;
    mod names;
    mod notifications;
    mod other_group;
    mod ports;
    mod probes;
    mod proxies;
    mod quick_start;
    mod recover;
    mod rest;
    mod resume;
    mod rogue;
    mod rotation;
    mod s3;
    mod scale_down;
    mod several_gateways;
    mod slow_disks;
    mod slow_reader;
    mod status_page;
    mod strangers;
    mod targets;
    mod traces;
    mod vault;
}
