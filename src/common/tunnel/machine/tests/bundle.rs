//! Tests of session migration between tunnels.

mod apps;
mod bulk;
mod cut_at_every_byte;
mod driver;
mod helpers;
mod network;
mod oracle;
mod pipe;
mod scenarios;
mod session_record;
mod sim;
mod simulation;
