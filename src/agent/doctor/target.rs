//! Checks that the quick-start target resolves, passes the egress policy and accepts connections.

use std::sync::Arc;

use tokio::sync::watch;
use warren_agent_config::AgentConfig;
use warren_agent_targets::{EgressPolicy, SiteControls, TargetDialer};
use warren_core::{group::view::GroupView, id::AgentId};

use super::{CheckRunner, check_result::CheckKind, evaluate};

pub(super) async fn check_quick_start_target(config: &AgentConfig, runner: &mut CheckRunner<'_>) {
    let Some(app) = &config.app else { return };
    // The group's destination rules are in the Raft log, which `doctor` does not open.
    let empty_view = GroupView::new(AgentId::from_random(0), Arc::default());
    let (_view, view) = watch::channel(Arc::new(empty_view));
    let (_live, live) = watch::channel(Arc::new(config.reloadable.clone()));
    let listeners = config.metrics.into_iter().chain(config.peer_listen.0);
    let site = SiteControls {
        listeners: listeners.collect(),
        ..SiteControls::egress_only(EgressPolicy::new(live))
    };
    let targets = TargetDialer::new(view, site);

    let time_limit = config.reloadable.dial_timeout;
    let probe = targets.probe(&app.target, time_limit);
    let check = match runner
        .run_step(time_limit + runner.timeouts.dial_margin, probe)
        .await
    {
        Ok(timed) => {
            evaluate::target_check(timed.result.as_ref().copied()).with_duration(timed.elapsed)
        }
        Err(timed_out) => evaluate::timed_out_result(CheckKind::Target, timed_out),
    };
    runner.record(check.with_subject(&app.target));
}
