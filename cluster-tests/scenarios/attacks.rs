//! Hostile clients, customers, agents and gateways.

mod agent_ports;
mod flood;
mod group_isolation;
mod hostile_customer;
mod hostile_gateway;
mod isolation;
mod local_user;
mod malformed_frames;
mod rogue_agent;
mod stalled_handshakes;
mod stolen_keys;
