//! Runs the commands that a site exposes to callers, over a JSON API and as Model Context Protocol
//! (MCP) tools.
//!
//! ```text
//! POST /reindex ─┬─▶ validate parameters ─┬─▶ new process ───────▶ output and exit code
//! POST /mcp ─────┘                        └─▶ persistent worker ─▶ JSON result
//! ```
//! Only the agent's config file defines what a [`CommandSpec`] runs. Callers supply values for
//! named parameters, which never pass through a shell. [`Executor::handle`] serves one request, and
//! the gateway has already authenticated its caller.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::collections::BTreeMap;

use hyper::{Request, body::Incoming};
use thiserror::Error;
use warren_core::id::Name;

mod argument_template;
mod call_queue;
mod command_spec;
mod handler;
mod mcp;
mod mcp_stream;
mod ndjson_output;
mod output_limit;
mod process;
mod unix_user;
mod worker_pool;

use call_queue::CallQueues;
pub use call_queue::{COMMAND_QUEUE_CALLS_TOTAL, COMMAND_QUEUE_LENGTH, ExternalCalls};
pub use command_spec::{
    CommandArgument, CommandLimits, CommandSpec, CommandSpecError, MCP_PATH, UnixUser,
};
pub use unix_user::{UserError, find_user};
use worker_pool::WorkerPool;

/// The commands that callers reach through one resource, by name.
pub type CommandSet = BTreeMap<Name, CommandSpec>;

/// Runs commands, and queues calls beyond their concurrency limits. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Executor {
    queues: CallQueues,
    workers: WorkerPool,
}

/// A command cannot run on this host.
#[derive(Debug, Error)]
pub enum NotRunnableError {
    #[error("command `{name}`: {program} does not exist or is not executable")]
    NotExecutable { name: Name, program: String },
    #[error("command `{name}`: {error}")]
    User { name: Name, error: UserError },
}

impl Executor {
    /// Returns the number of running and waiting calls of each command that has any, by
    /// `SET/COMMAND`.
    pub fn count_calls(&self) -> BTreeMap<String, usize> {
        self.queues.count_calls()
    }

    /// Returns a handle that counts the calls of another process toward the concurrency limits.
    pub fn track_external_calls(&self) -> ExternalCalls {
        ExternalCalls::new(self.queues.clone())
    }

    /// Serves one request to the command set named `set`. Failures are reported in the response.
    pub async fn handle(
        &self,
        set: &Name,
        commands: &CommandSet,
        request: Request<Incoming>,
    ) -> handler::CommandResponse {
        handler::handle_request(self, set, commands, request).await
    }
}

/// Checks that every command in the set could be started, without running any.
///
/// # Errors
///
/// Fails if an executable is missing, or if the agent cannot switch to a command's user.
pub fn check_runnable(commands: &CommandSet) -> Result<(), NotRunnableError> {
    for (name, command) in commands {
        let program = command.executable();
        if !is_executable(program) {
            return Err(NotRunnableError::NotExecutable {
                name: name.clone(),
                program: program.to_owned(),
            });
        }

        if let Some(user) = &command.limits.user {
            unix_user::check_can_run_as(user).map_err(|error| NotRunnableError::User {
                name: name.clone(),
                error,
            })?;
        }
    }

    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn is_executable(path: &str) -> bool {
    let Ok(metadata) = std::fs::metadata(path) else {
        return false;
    };
    #[cfg(unix)]
    if std::os::unix::fs::PermissionsExt::mode(&metadata.permissions()) & 0o111 == 0 {
        return false;
    }
    metadata.is_file()
}
