//! `warren top`

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
use warren_wire::time;
use warren_wire::v1;

use crate::{
    client::{Api, ApiArgs, answer},
    output::{Format, Page, Row, View},
    views::{GroupStatus, Session},
};

/// Groups in trouble that are explained; each needs a call of its own.
const EXPLAINED_MAX: u32 = 10;
const FAILED_MAX: u32 = 10;
const FAILED_WITHIN: Duration = Duration::from_secs(3_600);

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    api: ApiArgs,
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
}

/// What an operator looks at first.
#[derive(Debug, Serialize)]
struct Top {
    groups: u32,
    open_sessions: u64,
    /// Those that are not healthy, at most 10 of them.
    unhealthy: Vec<GroupStatus>,
    /// Sessions that failed within the last hour, the newest 10.
    failed: Vec<Session>,
}

pub(crate) async fn run(args: TopArgs, format: Format) -> anyhow::Result<()> {
    if args.once {
        return format.show(&load(&args.api.connect().await?).await?);
    }
    format.watch(async || load(&args.api.connect().await?).await).await
}

async fn load(api: &Api) -> anyhow::Result<Top> {
    let asked = v1::ListGroupsRequest { unhealthy: true, page_size: EXPLAINED_MAX, ..Default::default() };
    let groups = answer(api.groups().list(asked)).await?;
    let total = groups.total_size;
    let explained = groups.groups.into_iter().map(async |group| {
        answer(api.groups().get_status(v1::GetGroupStatusRequest { group: group.id })).await
    });
    // A group may have been deleted a moment ago.
    let unhealthy = join_all(explained).await.into_iter().flatten().map(GroupStatus::from).collect();
    let since =
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(FAILED_WITHIN);
    let since_ms = u64::try_from(since.as_millis()).unwrap_or_default();
    let request = v1::ListSessionsRequest {
        failed: true,
        page_size: FAILED_MAX,
        since_time: time::from_millis(since_ms),
        ..Default::default()
    };
    let found = answer(api.sessions().list(request)).await?;
    let failed = found.sessions.into_iter().map(Session::from).collect();
    Ok(Top { groups: total, open_sessions: found.total_open, unhealthy, failed })
}

impl View for Top {
    fn page(&self, page: &mut Page) {
        page.field("groups", self.groups);
        page.field("open sessions", self.open_sessions);
        if self.unhealthy.is_empty() {
            page.field("problems", "none");
        } else {
            page.table(
                &["GROUP", "STATE", "SINCE", "REASON"],
                self.unhealthy.iter().map(GroupStatus::trouble),
            );
        }
        if !self.failed.is_empty() {
            page.lines(["", "Failed sessions in the last hour:"]);
            page.table(Session::COLUMNS, self.failed.iter().map(Row::cells));
        }
    }
}
