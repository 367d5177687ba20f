//! PostgreSQL, MySQL, SQL Server and LDAP resources.

mod idle_clients;
mod keepalives;
pub(crate) mod ldap;
pub(crate) mod mysql;
pub(crate) mod postgres;
mod postgres_sessions;
mod scram;
mod sqlserver;
mod tls_records;
mod unauthenticated;
