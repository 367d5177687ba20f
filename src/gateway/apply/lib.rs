//! Reads a setup file, and plans the changes that it calls for. `warren-admin` reads the current
//! state and carries out the plan.
//!
//! ```text
//! text ─▶ document ─▶ plan ◀─ current state
//!            ▲          └─▶ steps, in order
//!     external values
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![allow(
    missing_debug_implementations,
    reason = "documents and plans hold tokens"
)]

pub mod conflicts;
mod default_owner;
pub mod document;
mod external_values;
mod ownership;
pub mod patch;
pub mod plan;
mod resource_metadata;
pub mod rules;
pub mod schema;

pub use default_owner::default_owner;
pub use external_values::{ExternalSource, list_external_sources, read_external_values};
pub use resource_metadata::ResourceMetadata;
