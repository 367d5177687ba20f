//! Real and mock servers that tests put behind, or in front of, Warren.

pub mod alert_receivers;
mod data_dir_cache;
pub mod http_app;
pub(crate) mod kubernetes;
pub mod load_balancer;
pub(crate) mod mariadb;
pub(crate) mod pgbouncer;
pub(crate) mod postgres;
pub mod proxy;
pub(crate) mod sqlserver;
pub(crate) mod vault;
