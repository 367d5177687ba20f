//! `warren top`

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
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
    troubled: Vec<GroupStatus>,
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
    let asked = v1::ListGroupsRequest { troubled: true, limit: EXPLAINED_MAX, ..Default::default() };
    let groups = answer(api.groups().list(asked)).await?;
    // Gateways of the release before send all groups, and no total.
    let total = if groups.total == 0 { groups.groups.len().try_into()? } else { groups.total };
    let troubled = groups.groups.into_iter().filter(|group| group.state != "Healthy");
    let explained = troubled
        .take(EXPLAINED_MAX as usize)
        .map(async |group| answer(api.groups().status(v1::GroupStatusRequest { group: group.id })).await);
    // A group may have been deleted a moment ago.
    let troubled = join_all(explained).await.into_iter().flatten().map(GroupStatus::from).collect();
    let since =
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(FAILED_WITHIN);
    let since_ms = u64::try_from(since.as_millis()).unwrap_or_default();
    let request = v1::ListSessionsRequest { failed: true, limit: FAILED_MAX, since_ms, ..Default::default() };
    let found = answer(api.sessions().list(request)).await?;
    let failed = found.sessions.into_iter().map(Session::from).collect();
    Ok(Top { groups: total, open_sessions: found.total_open, troubled, failed })
}

impl View for Top {
    fn page(&self, page: &mut Page) {
        page.field("groups", self.groups);
        page.field("open sessions", self.open_sessions);
        if self.troubled.is_empty() {
            page.field("problems", "none");
        } else {
            page.table(
                &["GROUP", "STATE", "SINCE", "REASON"],
                self.troubled.iter().map(GroupStatus::trouble),
            );
        }
        if !self.failed.is_empty() {
            page.lines(["", "Failed sessions in the last hour:"]);
            page.table(Session::COLUMNS, self.failed.iter().map(Row::cells));
        }
    }
}
