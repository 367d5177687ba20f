//! A group's replicated state, and what gateways sign about its config and members.

pub mod epoch_grant;
pub mod instance;
pub mod membership;
pub mod pause;
pub mod signed;
pub mod signed_config;
pub mod state;
pub mod timing;
pub mod view;
