//! Raft faults: members that crash, pause, fall behind or swap addresses.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{GROUP, Site, caller, eventually, opens::Opens, rpc::Failure, target};

use super::{
    Seen,
    edits::{Editor, writable_again},
    members::count_failed,
    reach::{Held, Moment, SOON, WRITABLE, metrics, refused_without_quorum, resources, said, writable},
};

/// Fault 1: the leader crashes during config writes.
pub(super) fn leader_killed(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let editor = Editor::new(&site);
    let revision = site.status()["revision"].as_u64().expect("a number");
    let mut leader = {
        let index = site.leader();
        site.agents.remove(index)
    };
    let editing = editor.start();
    eventually("writes succeed", SOON, || (editing.made_since(None) > 5).then_some(()));
    warren_testkit::wait::until(Instant::now() + Duration::from_millis(seen.draw(60)));
    let killed = Moment::now();
    leader.process.kill();
    let dead = Instant::now();
    eventually("writes resume", SOON, || (editing.made_since(Some(dead)) > 20).then_some(()));
    let edits = editing.finish();
    let again = writable_again(&edits, killed.instant) - killed.instant;
    seen.time("writes resume", again, WRITABLE, SOON);
    // Break the outage down into phases, using the survivors' logs.
    let logs = site.agents.iter().map(|agent| agent.process.log()).collect::<String>();
    let stood = killed.first_after(&logs, "starting leader election");
    let led = killed.last_after(&logs, "leader changed leader=");
    seen.told("time to start an election", stood);
    seen.told("election duration", led.saturating_sub(stood));
    seen.told("first write after the election", again.saturating_sub(led));
    let made = edits.iter().filter(|edit| edit.outcome.is_ok()).count();
    let failures = edits.iter().filter_map(|edit| edit.outcome.as_ref().err());
    let unsure = failures.clone().filter(|failure| match failure {
        Failure::NotSent(_) => false,
        Failure::Said { message, .. } => message.contains("may still be"),
        Failure::Silence(_) => true,
    });
    let unsure = unsure.count();
    seen.counted("indeterminate writes", unsure);
    seen.counted("rejected writes", failures.count() - unsure);
    let now = site.status()["revision"].as_u64().expect("a number");
    let more = (now - revision) as usize;
    assert!(more >= made, "{made} writes acknowledged, {more} applied");
    seen.count("writes duplicated or applied despite rejection", (more - made).saturating_sub(unsure), 0);
    // The crashed leader's sessions are reset when it restarts.
    leader.restart();
    held.cut(&leader.id, SOON);
    seen.count("sessions lost on other agents", held.lost(), 0);
}

/// Fault 2: the leader crashes while a learner is being promoted.
pub(super) fn leader_killed_in_a_change(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let token = site.token(&[]);
    let mut newcomer = site.start_agent("agent-4", &token, &[]);
    let id = newcomer.process.ready()["id"].as_str().expect("an id").to_owned();
    eventually("the new member is a learner", SOON, || (site.member(&id)["role"] == "learner").then_some(()));
    // The learner becomes a voter two seconds after it has caught up. The leader is killed around that time.
    let delay = Duration::from_millis(1_200 + seen.draw(1_000));
    warren_testkit::wait::until(Instant::now() + delay);
    let leader = site.leader();
    let killed = Instant::now();
    site.agents[leader].process.kill();
    writable(&site, "after");
    seen.time("writes resume after the change", killed.elapsed(), WRITABLE, SOON);
    let (_, took) = eventually("the new member is promoted", SOON, || {
        (site.member(&id)["role"] == "voter").then_some(())
    });
    seen.told("new member promoted", took);
    site.agents[leader].restart();
    site.agents[leader].process.ready();
    newcomer.id = id;
    site.agents.push(newcomer);
    site.wait_for_members(4);
    let terms: Vec<_> =
        metrics(&mut site).into_iter().filter_map(said).map(|said| (said.term, said.leads)).collect();
    assert_eq!(terms.iter().filter(|(_, leads)| *leads).count(), 1, "{terms:?}");
}

/// Fault 6: two of three members crash. Covers the outage, but not `warren recover`.
pub(super) fn quorum_lost(seen: &mut Seen) {
    let lasts = seen.stretched(Duration::from_secs(10));
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let stays = (site.leader() + 1) % 3;
    let opens = Opens::start(echo, 4, Duration::from_millis(40));
    eventually("sessions are opened", SOON, || (opens.count() > 50).then_some(()));
    let gone: Vec<_> = (0..3).filter(|index| *index != stays).collect();
    let mut deaths = Vec::new();
    for index in &gone {
        deaths.push((site.agents[*index].id.clone(), Instant::now()));
        site.agents[*index].process.kill();
    }
    let lost = Instant::now();
    seen.told("write rejected with a reason", refused_without_quorum(&site, "meanwhile"));
    eventually("the outage has elapsed", lasts + SOON, || (lost.elapsed() >= lasts).then_some(()));
    let done = opens.finish();
    let after = done.iter().filter(|opened| opened.begun >= lost).count();
    assert!(after as u128 > lasts.as_millis() / 20, "only {after} opens");
    seen.counted("opens without quorum", after);
    count_failed(seen, &site, &done, &deaths);
    gone.iter().for_each(|index| site.agents[*index].restart());
    let back = Instant::now();
    writable(&site, "after");
    seen.time("writes resume after restart", back.elapsed(), Duration::from_secs(5), SOON);
    for index in gone {
        held.cut(&site.agents[index].id.clone(), SOON);
    }
    seen.count("sessions lost on the survivor", held.lost(), 0);
    site.wait_for_members(3);
    caller::open_echo(echo).expect("session after recovery");
}

/// Fault 7: the leader is paused with SIGSTOP and later resumed.
pub(super) fn leader_frozen(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let metrics = metrics(&mut site);
    let old = site.leader();
    let stale = site.status()["revision"].as_u64().expect("a number").to_string();
    let frozen = Instant::now();
    site.agents[old].process.freeze();
    writable(&site, "meanwhile");
    seen.time("write during the fault", frozen.elapsed(), Duration::from_secs(2), SOON);
    site.agents[old].process.thaw();
    let thawed = Instant::now();
    // A write based on a stale revision must be rejected, whichever member receives it.
    let file = site.path("config.yaml");
    fs::write(&file, "resources: {}\n").expect("the site's directory can be written");
    let file = file.to_str().expect("a temporary path is text");
    let set = ["config", "set", "--group", GROUP, "--file", file, "--expect-revision", &stale];
    for _ in 0..3 {
        let answer = site.run(&set);
        assert_eq!(answer.code, 3, "a stale edit: {answer:?}");
    }
    assert_eq!(resources(&site), ["meanwhile"]);
    eventually("the member replicates the write", SOON, || {
        said(metrics[old]).filter(|said| !said.leads && said.revision == 1)
    });
    seen.time("old leader becomes a follower after SIGCONT", thawed.elapsed(), Duration::from_secs(2), SOON);
    site.wait_for_members(3);
}

/// Fault 14: a follower restarts at the same address.
pub(super) fn restarted_where_it_was(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let follower = (site.leader() + 1) % 3;
    site.agents[follower].process.kill();
    writable(&site, "meanwhile");
    let start = Instant::now();
    site.agents[follower].restart();
    let metrics = site.agents[follower].process.address("metrics");
    eventually("the member catches up", SOON, || said(metrics).filter(|said| said.revision == 1));
    seen.time("restart and catch-up", start.elapsed(), Duration::from_secs(2), SOON);
    writable(&site, "next");
    let next = Instant::now();
    eventually("the member replicates the write", SOON, || said(metrics).filter(|said| said.revision == 2));
    seen.time("next write replicated", next.elapsed(), Duration::from_secs(1), SOON);
    site.wait_for_members(3);
}

/// Fault 15: the leader crashes while a member is catching up from a snapshot.
pub(super) fn snapshot_while_the_leader_dies(seen: &mut Seen) {
    // More entries than the log retains after compaction.
    const BEHIND: u64 = 1_050;
    let mut site = Site::with_agents(3);
    let leader = site.leader();
    let late = (leader + 1) % 3;
    let mut editor = Editor::new(&site);
    let leads = site.agents[leader].process.address("metrics");
    site.agents[late].process.kill();
    for number in 0..BEHIND {
        let edit = editor.edit();
        assert_eq!(edit.outcome, Ok(()), "edit {number}");
    }
    let revision = said(leads).expect("member serves metrics").revision;
    site.agents[late].restart();
    let start = Instant::now();
    warren_testkit::wait::until(start + Duration::from_millis(100 + seen.draw(300)));
    site.agents[leader].process.kill();
    let own = site.agents[late].process.address("metrics");
    eventually("the member catches up", SOON, || said(own).filter(|said| said.revision >= revision));
    seen.time("restart and catch-up", start.elapsed(), Duration::from_secs(5), SOON);
    writable(&site, "after");
    site.agents[leader].restart();
    site.wait_for_members(3);
    assert_eq!(resources(&site), ["after", "mark"]);
}

/// Fault 16: two members restart with each other's ports.
pub(super) fn swapped_addresses(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let leader = site.leader();
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    let ports: Vec<_> = others.iter().map(|index| site.agents[*index].data().join("peer.port")).collect();
    let kept: Vec<_> = ports.iter().map(|port| fs::read(port).expect("a port that was picked")).collect();
    others.iter().for_each(|index| site.agents[*index].process.kill());
    fs::write(&ports[0], &kept[1]).expect("agent data directory");
    fs::write(&ports[1], &kept[0]).expect("agent data directory");
    let start = Instant::now();
    for index in &others {
        site.agents[*index].restart();
    }
    writable(&site, "after");
    let metrics = metrics(&mut site);
    eventually("all members apply the write", SOON, || {
        metrics.iter().all(|address| said(*address).is_some_and(|said| said.revision == 1)).then_some(())
    });
    seen.time("write replicated to all members", start.elapsed(), Duration::from_secs(10), SOON);
    site.wait_for_members(3);
    let logs = site.agents.iter().map(|agent| agent.process.log()).collect::<String>();
    seen.count("panics", logs.matches("panicked").count(), 0);
}
