//! A black-box test harness that runs the `warren` binary as real processes, with real TLS and disks.
//!
//! A test creates a [`Site`] (a gateway, a group and its agents) and points it at in-process [`target`]s. It
//! injects faults through [`Process`] and through a [`Relay`] between the agents and the gateway, and checks
//! the results with a [`caller`] or a verifying [`load`]. Tests of misbehaving peers use [`tls`] and
//! [`tunnel`] to speak the protocols directly.
//!
//! The harness is blocking and does not use the product's runtime, which could hide a bug. Tests wait by
//! polling a condition with a timeout ([`eventually`]). Logs are kept when a test fails, and all processes
//! exit with the test.

pub mod alert_receivers;
mod binary;
pub mod caller;
mod clock;
pub mod connect_load;
pub mod disk;
#[cfg(feature = "cluster")]
mod extra_gateway;
#[cfg(feature = "cluster")]
pub mod history;
pub mod http;
pub mod http_app;
mod kubernetes;
mod launch_env;
pub mod load;
pub mod load_balancer;
mod mariadb;
pub mod netns;
mod openbao;
mod pgbouncer;
pub mod ports;
mod postgres;
mod process;
pub mod proxy;
pub mod relay;
pub mod requirements;
#[cfg(feature = "cluster")]
pub mod rpc;
#[cfg(feature = "cluster")]
mod site;
mod sqlserver;
pub mod target;
pub mod thread_group;
mod timers;
pub mod tls;
pub mod tunnel;
pub mod wait;

pub use binary::{cargo, warren, warren_binary, warren_in};
pub use clock::FakeClock;
#[cfg(feature = "cluster")]
pub use extra_gateway::ExtraGateway;
pub use kubernetes::FakeKubernetesApi;
pub use launch_env::LaunchEnv;
pub use mariadb::{MariaDb, is_mysql, mysql_client, mysql_shell_command};
pub use openbao::OpenBao;
pub use pgbouncer::PgBouncer;
pub use postgres::Postgres;
pub use process::Process;
pub use relay::Relay;
#[cfg(feature = "cluster")]
pub use site::{AgentProcess, CliOutput, GROUP, Site, SiteBuilder};
pub use sqlserver::{SqlClient, SqlLogin, SqlServer, SqlServerOptions, SqlSession};
pub use timers::measure_in_real_time;
pub use wait::{assert_holds, eventually, poll_until, uninterrupted};
