//! A black-box test harness that runs the `warren` binary as real processes, with real TLS and
//! disks.
//!
//! A test creates a [`Site`] (a gateway, a group and its agents) and points it at in-process
//! [`target`]s. It injects faults through [`Process`] and through a [`Relay`] between the agents
//! and the gateway, and checks the results with a [`caller`] or a verifying [`load`]. Tests of
//! misbehaving peers use [`tls`] and [`tunnel`] to speak the protocols directly.
//!
//! The harness is blocking and does not use the product's runtime, which could hide a bug. Tests
//! wait by polling a condition with a timeout ([`eventually`]). Logs are kept when a test fails,
//! and all processes exit with the test.

pub mod caller;
mod deployment;
mod extra_gateway;
pub mod faults;
pub mod history;
pub mod http;
pub mod load;
pub mod ports;
mod process;
pub mod release_fixtures;
pub mod requirements;
mod rest;
pub mod rpc;
pub mod servers;
mod site;
pub mod status_oracle;
pub mod target;
pub mod thread_group;
pub mod tls;
pub mod tunnel;
pub mod wait;

pub use deployment::Deployment;
pub use extra_gateway::ExtraGateway;
pub use faults::clock::FakeClock;
pub use faults::relay::Relay;
pub use process::binary::{cargo, warren, warren_binary, warren_in};
pub use process::empty_release::with_empty_release;
pub use process::launch_env::LaunchEnv;
pub use process::timers::measure_in_real_time;
pub use process::{Process, child::ChildGuard, usage};
pub use rest::RestClient;
pub use servers::kubernetes::FakeKubernetesApi;
pub use servers::mariadb::{MariaDb, is_mysql, mysql_client, mysql_shell_command};
pub use servers::pgbouncer::PgBouncer;
pub use servers::postgres::Postgres;
pub use servers::sqlserver::{SqlClient, SqlLogin, SqlServer, SqlServerOptions, SqlSession};
pub use servers::vault::VaultServer;
pub use site::{AgentProcess, CliOutput, GROUP, Site, SiteBuilder, raise_open_file_limit};
pub use wait::{assert_holds, eventually, poll_until, uninterrupted};
