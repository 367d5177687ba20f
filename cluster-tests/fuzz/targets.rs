//! The list of targets. A target whose name ends in `_client` or `_server` is named after the peer
//! that sends the input.

use crate::Target;

mod account;
mod activity;
mod certificates;
mod host_names;
mod http;
mod ldap;
mod mysql;
mod ntlm;
mod postgres;
mod proxy;
mod s3;
mod sealed_secret;
mod tds;
mod tls_handshake;
mod tokens;
mod tunnel;

/// Every fuzz target.
pub const TARGETS: &[Target] = &[
    activity::MYSQL,
    activity::POSTGRES,
    certificates::TARGET,
    host_names::TARGET,
    http::REQUEST,
    http::RESPONSE,
    ldap::CLIENT,
    ldap::SERVER,
    mysql::CLIENT,
    mysql::COMMANDS,
    mysql::SERVER,
    ntlm::TARGET,
    postgres::CLIENT,
    postgres::SCRAM_CLIENT,
    postgres::SCRAM_SERVER,
    postgres::SERVER,
    proxy::CLIENT,
    proxy::SERVER,
    s3::CHUNKS,
    s3::SIGV4,
    sealed_secret::TARGET,
    tds::CLIENT,
    tds::SERVER,
    tls_handshake::TARGET,
    tokens::CALLER_TOKEN,
    tokens::ID_TOKEN,
    tokens::REGISTRATION_TOKEN,
    tunnel::COMPRESSION,
    tunnel::FRAMES,
    tunnel::MACHINE,
    tunnel::PEER,
    tunnel::WEBSOCKET,
];
