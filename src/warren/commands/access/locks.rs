//! `warren lock` and `warren unlock`: suspend and resume access.

use clap::{Args, Subcommand};
use warren_api::{
    enum_names::ApiEnum,
    v1::{self, LockKind},
};
use warren_client::with_deadline;
use warren_terminal::output::{OutputFormat, PaginationArgs};

use crate::commands::ApiCommand;

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  warren lock resource site-1/orders --reason \"incident 4711\"\n  \
                        warren lock customer acme\n  warren lock list"
)]
pub(crate) struct LockArgs {
    #[command(flatten)]
    command: ApiCommand<LockCommand>,
    /// Why access is suspended; shown in the list of locks and the audit log, but not to callers
    #[arg(long, value_name = "TEXT", global = true)]
    reason: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    #[command(flatten)]
    Target(Target),
    /// List locks
    List {
        #[command(flatten)]
        pagination: PaginationArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Target {
    /// All sessions to one resource
    Resource {
        /// The resource, as GROUP/RESOURCE
        resource: String,
    },
    /// All sessions to a group's resources
    Group {
        /// Group name or ID
        group: String,
    },
    /// All sessions to a customer's resources
    Customer {
        /// Customer name or ID
        customer: String,
    },
    /// All sessions of one caller
    Caller {
        /// Caller name or ID
        caller: String,
    },
}

pub(crate) async fn lock(args: LockArgs, format: OutputFormat) -> anyhow::Result<()> {
    let mut locks = args.command.api.connect().await?.locks();

    match args.command.subcommand {
        LockCommand::Target(target) => {
            let (kind, target) = target.into_parts();
            let request = v1::CreateLockRequest {
                kind: kind.into(),
                target,
                reason: args.reason.unwrap_or_default(),
            };
            let lock = with_deadline(locks.create(request)).await?;

            let kind = lock.kind().json_name();
            let target = &lock.target;
            let message = format!(
                "Locked {kind} {target}. Its sessions end now, and new ones are refused.\n\
                 To resume access, run: warren unlock {kind} {target}"
            );
            format.show_result(&lock, message)
        }
        LockCommand::List {
            pagination: PaginationArgs { limit, page_token },
        } => {
            let response = with_deadline(locks.list(v1::ListLocksRequest {
                page_size: limit,
                page_token,
            }))
            .await?;
            PaginationArgs::print_next_page_hint(&response.next_page_token);
            format.show(&response)
        }
    }
}

pub(crate) async fn unlock(
    command: ApiCommand<Target>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut locks = command.api.connect().await?.locks();
    let (kind, target) = command.subcommand.into_parts();
    let response = with_deadline(locks.delete(v1::DeleteLockRequest {
        kind: kind.into(),
        target: target.clone(),
    }))
    .await?;
    format.show_result(
        &response,
        format!("Unlocked {} {target}.", kind.json_name()),
    )
}

impl Target {
    fn into_parts(self) -> (LockKind, String) {
        match self {
            Self::Resource { resource } => (LockKind::Resource, resource),
            Self::Group { group } => (LockKind::Group, group),
            Self::Customer { customer } => (LockKind::Customer, customer),
            Self::Caller { caller } => (LockKind::Caller, caller),
        }
    }
}
