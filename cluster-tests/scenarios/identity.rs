//! Enrollment, and the life of agents' certificates.

mod acme;
mod certificates;
mod enrollment;
mod ephemeral_agents;
mod identities;
mod public_certificate;
mod quick_start;
mod rotation;
mod service_accounts;
