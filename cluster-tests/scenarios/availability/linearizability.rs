//! Concurrent config edits stay linearizable while the leader is killed repeatedly.

use std::time::{Duration, Instant};

use warren_testkit::{
    Site, eventually,
    history::{CallOutcome, CallRecord, ConfigEditors, EditorLoad},
    load, target,
};

const PACE: EditorLoad = EditorLoad {
    clients: 4,
    interval: Duration::from_millis(60),
};
const LEADER_KILLS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn config_edits_are_linearizable_across_leader_crashes() {
    let mut site = Site::with_agents(3);
    let editors = ConfigEditors::start(
        &mut site,
        target::echo(),
        PACE,
        Instant::now(),
        load::seed_from_env(1),
    );
    for _ in 0..LEADER_KILLS {
        wait_for_more_edits(&editors);
        let leader = site.leader_index();
        site.agents[leader].process.kill();
        wait_for_more_edits(&editors);
        site.agents[leader].restart();
        site.agents[leader].process.wait_ready();
    }
    site.wait_for_members(3);
    wait_for_more_edits(&editors);
    let stats = editors
        .finish(&site)
        .check()
        .unwrap_or_else(|violation| panic!("{violation}"));
    assert!(
        stats.stale > 0 && stats.reads > 0,
        "the edits overlapped: {stats:?}"
    );
}

fn wait_for_more_edits(editors: &ConfigEditors) {
    let written = || {
        editors
            .calls()
            .iter()
            .filter(|entry: &&CallRecord| matches!(entry.outcome, CallOutcome::Written { .. }))
            .count()
    };
    let before = written();
    eventually("edits are committed", TIMEOUT, || {
        (written() >= before + 10).then_some(())
    });
}
