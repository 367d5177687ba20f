//! A test harness that uses Warren as its users do: real processes of the real binary, real TLS, real disks,
//! real kill -9.
//!
//! A test makes a [`Site`] (one gateway, a group, some agents) and points it at [`target`]s that the test
//! itself serves. It causes faults with the methods of [`Process`] and of a [`Relay`] between agents and
//! gateway. It judges by what a [`caller`] or a checked [`load`] gets. A test of misbehaving peers writes
//! [`tls`] and the [`tunnel`] protocol by hand. All code is blocking and does not use the product's runtime,
//! which could hide a fault. Waits are predicates with a deadline ([`eventually`]). Logs are kept when a test
//! fails, and every process ends with the test.

pub mod application;
mod binary;
pub mod caller;
mod clock;
pub mod crew;
pub mod disk;
#[cfg(feature = "cluster")]
pub mod history;
pub mod http;
pub mod inbox;
mod kubernetes;
pub mod load;
mod mariadb;
pub mod netns;
mod openbao;
pub mod opens;
#[cfg(feature = "cluster")]
mod other_gateway;
mod place;
mod postgres;
mod process;
pub mod proxy;
pub mod relay;
#[cfg(feature = "cluster")]
pub mod rpc;
#[cfg(feature = "cluster")]
mod site;
mod sqlserver;
pub mod target;
pub mod tls;
pub mod tools;
pub mod tunnel;
pub mod wait;

pub use binary::{cargo, warren, warren_binary, warren_in};
pub use clock::Clock;
pub use kubernetes::Kubernetes;
pub use mariadb::{MariaDb, is_mysql};
pub use openbao::OpenBao;
#[cfg(feature = "cluster")]
pub use other_gateway::OtherGateway;
pub use place::Place;
pub use postgres::Postgres;
pub use process::Process;
pub use relay::Relay;
#[cfg(feature = "cluster")]
pub use site::{AgentProcess, Answer, GROUP, Site, SiteBuilder};
pub use sqlserver::{SqlClient, SqlLogin, SqlServer, SqlServerOptions, SqlSession};
pub use wait::{eventually, hold, within};
