//! HTTP, folder and command resources.

mod command_limits;
pub(crate) mod commands;
mod differential;
mod folder_mounts;
mod folders;
mod http_pooling;
pub(crate) mod http_resources;
mod http_resources_tls;
mod http_unusual_messages;
pub(crate) mod http_wire;
mod mcp;
mod rclone;
mod s3;
