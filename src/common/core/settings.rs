//! Reads and dumps the config files of the gateway and the agent, and other files that users
//! provide.

pub mod config_reader;
pub mod config_schema;
pub mod duplicate_keys;
pub mod log_format;
pub mod text_file;
pub mod threads;
