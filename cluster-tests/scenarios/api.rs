//! The CLI, the REST API, the SDKs and the console.

mod bad_input;
mod cli;
pub(crate) mod console;
mod console_admin;
mod console_operator;
mod declarative_setup;
mod generated_clients;
mod onboarding;
mod rest_api;
mod sdks;
mod unaltered_input;
