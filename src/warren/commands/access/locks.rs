//! `warren lock` and `warren unlock`: suspend and resume access.

use clap::{Args, Subcommand};
use serde::Serialize;
use warren_api::{
    enum_names::ApiEnum,
    v1::{self, LockKind},
};

use crate::commands::ApiCommand;
use crate::{
    client::with_deadline,
    output::{OutputFormat, PaginationArgs, RowList, TableRow},
    views::DisplayTime,
};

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

#[derive(Debug, Serialize)]
struct LockView {
    id: String,
    kind: String,
    target: String,
    reason: String,
    created_by: String,
    created: DisplayTime,
}

#[derive(Debug, Serialize)]
struct Unlocked<'a> {
    unlocked: &'a str,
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
            let lock = LockView::from(with_deadline(locks.create(request)).await?);
            let LockView { kind, target, .. } = &lock;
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
            format.show(
                &response
                    .locks
                    .into_iter()
                    .map(LockView::from)
                    .collect::<RowList<_>>(),
            )
        }
    }
}

pub(crate) async fn unlock(
    command: ApiCommand<Target>,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut locks = command.api.connect().await?.locks();
    let (kind, target) = command.subcommand.into_parts();
    with_deadline(locks.delete(v1::DeleteLockRequest {
        kind: kind.into(),
        target: target.clone(),
    }))
    .await?;
    format.show_result(
        &Unlocked { unlocked: &target },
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

impl From<v1::Lock> for LockView {
    fn from(lock: v1::Lock) -> Self {
        Self {
            kind: lock.kind().json_name(),
            id: lock.id,
            target: lock.target,
            reason: lock.reason,
            created_by: lock.created_by,
            created: lock.create_time.into(),
        }
    }
}

impl TableRow for LockView {
    const COLUMNS: &'static [&'static str] = &["KIND", "TARGET", "LOCKED", "BY", "REASON"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.kind.clone(),
            self.target.clone(),
            self.created.relative(),
            self.created_by.clone(),
            self.reason.clone(),
        ]
    }
}
