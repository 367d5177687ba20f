//! Cases that the simulation does not produce: lying voters, revocations, other groups' ports and
//! older agents.

use warren_core::{
    condition::ConditionKind,
    config::{QuickStartDeclaration, Resource, SourceAcl},
    group::{
        epoch_grant::GrantReason,
        membership::{MemberInfo, Members, VoterStatement},
        signed::Signed,
        signed_config::{
            MemberSettings, Setting,
            testing::{self, TestKey},
        },
        view::MembershipRole,
    },
};

use super::{distribution::FETCH_WAIT_MS, restore::PORT_WAIT_MS, *};
use crate::{AgentContact, Edit, EditMode, EditStep, Membership, ReportedMembers};

const GROUP: GroupId = GroupId::from_random(1);

fn agent(number: u64) -> AgentId {
    AgentId::from_random(number)
}

const fn at(ms: u64) -> Now {
    Now {
        ms,
        unix_ms: ms,
        random: ms,
    }
}

fn report(applied: u64, voters: &[u64]) -> AgentReport {
    let voter = Box::new(MemberInfo {
        role: Some(MembershipRole::Voter),
        ..MemberInfo::default()
    });
    let members = ReportedMembers::new(Arc::new(
        voters
            .iter()
            .map(|number| (agent(*number), voter.clone()))
            .collect(),
    ));
    AgentReport {
        epoch: 1,
        applied,
        has_quorum: true,
        members,
        ..AgentReport::default()
    }
}

/// Returns a controller whose store has an empty config and these voters.
fn controller_of(voters: &[u64]) -> GroupController {
    let mut controller = GroupController::new(GROUP, Arc::new(TestKey));
    let site = SiteRecord {
        membership: Membership::reported(&report(10, voters)),
        ..SiteRecord::default()
    };
    controller.on_loaded(StoredState {
        site,
        ..StoredState::default()
    });
    controller
}

fn connected(reports: Vec<(u64, AgentReport)>) -> Surroundings {
    let contact = |report| AgentContact {
        responding_ms: Some(0),
        report: Some(report),
        ..AgentContact::default()
    };
    let local = reports
        .into_iter()
        .map(|(number, report)| (agent(number), contact(report)))
        .collect();
    Surroundings {
        local,
        is_standalone: true,
        ..Surroundings::default()
    }
}

fn voters(controller: &GroupController) -> Vec<u64> {
    controller
        .decision(at(0))
        .voters
        .voters
        .iter()
        .map(|agent| agent.number())
        .collect()
}

fn config_with_port(port: &str) -> SignedConfig {
    let db = Setting::resource(
        "db".parse().unwrap(),
        Resource::new("db:1".parse().unwrap()),
        port.parse().unwrap(),
    );
    testing::edited(&SignedConfig::default(), vec![db])
}

#[test]
fn voters_change_only_by_a_majority_of_the_unrevoked_ones() {
    let mut controller = controller_of(&[1, 2]);
    controller.observe(
        connected(vec![(1, report(11, &[1, 2])), (2, report(99, &[2]))]),
        at(0),
    );
    assert_eq!(voters(&controller), [1, 2]);
    let revoked = [agent(2)].into();
    controller.observe(
        Surroundings {
            revoked,
            ..connected(vec![(1, report(12, &[1, 3]))])
        },
        at(1),
    );
    assert_eq!(voters(&controller), [1, 3]);
}

#[test]
fn minority_cannot_declare_resources_for_invented_members() {
    let mut controller = controller_of(&[1, 2, 3]);
    let mut members = Members::clone(&report(0, &[1, 7]).members.members);
    let declaration = QuickStartDeclaration {
        resource: "db".parse().unwrap(),
        target: "db:1".parse().unwrap(),
    };
    members.get_mut(&agent(7)).unwrap().attributes.quick_start = Some(declaration);
    let lie = AgentReport {
        members: ReportedMembers::new(Arc::new(members)),
        ..report(99, &[])
    };
    controller.observe(connected(vec![(1, lie.clone())]), at(0));
    assert!(controller.automatic_edit().is_none());
    controller.observe(connected(vec![(1, lie.clone()), (2, lie)]), at(1));
    assert!(controller.automatic_edit().is_some());
}

#[test]
fn agent_with_a_config_that_no_gateway_signed_gets_no_sessions() {
    let mut controller = controller_of(&[1]);
    let foreign = RevisionInput {
        group: GroupId::from_random(2),
        ..testing::input_at(1)
    };
    let forged = SignedConfig::default()
        .edit(
            vec![
                config_with_port(":1")
                    .entries()
                    .next()
                    .unwrap()
                    .setting
                    .clone(),
            ],
            foreign,
        )
        .unwrap();
    let surroundings = connected(vec![(
        1,
        AgentReport {
            config: forged.version(),
            ..report(11, &[1])
        },
    )]);
    controller.observe(surroundings.clone(), at(0));
    controller.finish_fetch(agent(1), Some(forged), at(1));
    controller.observe(surroundings, at(2));
    assert_eq!(
        (
            controller.config().revision(),
            controller.decision(at(2)).routable.len()
        ),
        (0, 0)
    );
}

#[test]
fn agents_that_claim_to_be_ahead_delay_an_edit_only_briefly() {
    let mut controller = controller_of(&[1]);
    let mut edit = Edit::new(EditMode::Direct, at(0));
    edit.on_loaded(Some(&SignedConfig::default()));
    let ahead = AgentReport {
        config: ConfigVersion { revision: 9, id: 9 },
        ..report(0, &[])
    };
    let mut is_admitted = |ms, liar| {
        controller.observe(
            connected(vec![(1, report(11, &[1])), (liar, ahead.clone())]),
            at(ms),
        );
        matches!(edit.next(&controller, at(ms)), EditStep::Prepare(_))
    };
    assert_eq!(
        [
            is_admitted(0, 7),
            is_admitted(1_500, 8),
            is_admitted(FETCH_WAIT_MS, 9)
        ],
        [false, false, true]
    );
}

#[test]
fn feature_level_is_checked_while_no_member_is_connected() {
    let mut controller = controller_of(&[1]);
    controller.observe(connected(vec![(1, report(11, &[1]))]), at(0));
    controller.observe(connected(Vec::new()), at(1));
    let tier = Setting::Agent(
        agent(1),
        MemberSettings {
            tier: 1,
            ..MemberSettings::default()
        },
    );
    let write = Edit::new(EditMode::Deferred, at(1)).propose(
        &mut controller,
        &Arc::default(),
        vec![tier],
        "ann",
        at(1),
    );
    assert!(write.is_none());
}

#[test]
fn restored_resource_waits_for_its_port_before_it_gives_it_up() {
    let mut controller = controller_of(&[1]);
    controller.finish_fetch(agent(1), Some(config_with_port(":5000")), at(0));
    let mut attempts = Vec::new();
    for ms in (0..PORT_WAIT_MS + 10_000).step_by(250) {
        controller.observe(connected(Vec::new()), at(ms));
        for task in controller.poll(at(ms)) {
            if let Task::SaveConfig(write) = task {
                attempts.push((
                    ms >= PORT_WAIT_MS,
                    write.next.resources().all(|(_, db)| db.listen.port == 0),
                ));
                controller.on_config_saved(
                    &write,
                    &CommitResult::AddressesTaken(vec!["db".parse().unwrap()]),
                );
            }
            controller.finish_store_task(true, at(ms));
        }
    }
    assert!(attempts.len() < 30, "it backs off");
    attempts.dedup();
    assert_eq!(attempts, [(false, false), (true, true)]);
}

#[test]
fn uncommitted_merge_suspends_outdated_access_and_waits_for_no_port_of_its_own_group() {
    let put = |name: &str, port: &str, callers| {
        let resource = Resource {
            callers,
            ..Resource::new("db:1".parse().unwrap())
        };
        Setting::resource(name.parse().unwrap(), resource, port.parse().unwrap())
    };
    let open = [("closed", ":1"), ("deleted", ":2"), ("kept", ":3")]
        .map(|(name, port)| put(name, port, SourceAcl::Open));
    let backup = testing::edited(&SignedConfig::default(), open.into());
    let deletion = Setting::Resource("deleted".parse().unwrap(), None);
    let lost = vec![
        put("closed", ":1", SourceAcl::Token),
        deletion,
        put("lost", ":4", SourceAcl::Open),
    ];
    let stored = backup
        .edit(
            vec![put("new", ":4", SourceAcl::Open)],
            testing::input_at(9),
        )
        .unwrap();
    let mut controller = controller_of(&[1]);
    controller.on_loaded(StoredState {
        config: Arc::new(stored),
        site: controller.site().clone(),
        ..StoredState::default()
    });
    controller.finish_fetch(agent(1), Some(testing::edited(&backup, lost)), at(0));
    let suspended = controller.decision(at(0)).suspended;
    assert!(
        suspended.iter().map(Name::as_str).eq(["closed", "deleted"]),
        "{suspended:?}"
    );

    for ms in (0..2_000).step_by(250) {
        controller.observe(connected(Vec::new()), at(ms));
        for task in controller.poll(at(ms)) {
            if let Task::SaveConfig(write) = task {
                let name: Name = "lost".parse().unwrap();
                let has_moved = write.next.resource(&name).unwrap().listen.port == 0;
                let result = if has_moved {
                    CommitResult::Committed
                } else {
                    CommitResult::AddressesTaken(vec![name])
                };
                controller.on_config_saved(&write, &result);
            }
            controller.finish_store_task(true, at(ms));
        }
    }
    assert!(controller.is_saved());

    // The resource that has lost its port stays closed until an operator saves it.
    assert_eq!(controller.describe_conflicts().unwrap(), "resource lost");
    assert!(controller.automatic_edit().is_none());
    for (mode, closed) in [(EditMode::Deferred, 1), (EditMode::Direct, 0)] {
        let setting = put("lost", ":5", SourceAcl::Open);
        commit(
            &mut controller,
            mode,
            setting,
            Some(CommitResult::Committed),
            2_000,
        );
        assert_eq!(controller.decision(at(2_000)).suspended.len(), closed);
    }
}

/// Returns the proposed version. `result` is the store's response, if there is one.
fn commit(
    controller: &mut GroupController,
    mode: EditMode,
    setting: Setting,
    result: Option<CommitResult>,
    ms: u64,
) -> Option<ConfigVersion> {
    let base = controller.config().clone();
    let mut edit = Edit::new(mode, at(ms));
    let write = edit.propose(controller, &base, vec![setting], "ann", at(ms))?;
    if let Some(result) = result {
        edit.on_saved(controller, &write, &result);
    }
    Some(write.next.version())
}

#[test]
fn only_a_commit_with_an_unknown_outcome_ends_a_branch() {
    use CommitResult::{Committed, Conflict};
    let mut controller = controller_of(&[1]);
    let results = [
        Some(Committed),
        Some(Conflict),
        None,
        Some(Committed),
        Some(Committed),
    ];
    let branches = (1..).zip(results).map(|(ms, result)| {
        let resource = Resource::new(format!("db:{ms}").parse().unwrap());
        let setting = testing::resource("db".parse().unwrap(), resource);
        commit(&mut controller, EditMode::Direct, setting, result, ms)
            .unwrap()
            .id
    });
    assert_eq!(branches.collect::<Vec<_>>(), [1, 1, 1, 4, 4]);
}

#[test]
fn members_follow_the_voters_that_a_restored_store_has_learned() {
    let mut controller = controller_of(&[1, 2]);
    let mut own = report(20, &[1, 3]);
    let statement = VoterStatement {
        group: GROUP,
        set: Membership::reported(&own).set,
    };
    own.known_voters = Some(Signed::new(statement, &TestKey));
    controller.observe(connected(vec![(1, own)]), at(0));
    assert_eq!(voters(&controller), [1, 3]);
    assert!(
        controller
            .decision(at(0))
            .members
            .keys()
            .eq(&[agent(1), agent(3)])
    );
}

#[test]
fn conflicting_log_of_the_same_epoch_calls_for_a_new_epoch_whichever_is_longer() {
    let with_log = |applied, voter| {
        let mut report = report(applied, &[voter]);
        report.raft.log_id = voter;
        report.raft.voters = [agent(voter)].into();
        report
    };
    for (applied, seed) in [(5, 1), (50, 2)] {
        let mut controller = controller_of(&[1]);
        let mut other = with_log(applied, 2);
        controller.observe(
            connected(vec![(1, with_log(10, 1)), (2, other.clone())]),
            at(0),
        );
        assert_eq!(
            controller.evidence().automatic_seed(),
            None,
            "any agent could claim that"
        );
        let statement = VoterStatement {
            group: GROUP,
            set: Membership::reported(&other).set,
        };
        other.known_voters = Some(Signed::new(statement, &TestKey));
        controller.observe(connected(vec![(1, with_log(10, 1)), (2, other)]), at(1));
        assert_eq!(
            controller.evidence().automatic_seed(),
            Some((agent(seed), GrantReason::Rollback))
        );
    }
}

#[test]
fn member_of_a_forgotten_epoch_gets_a_later_one_but_is_not_its_seed() {
    for voters in [[1, 2], [2, 3]] {
        let mut controller = controller_of(&[1, 2, 3]);
        let mut working = report(11, &[1, 2, 3]);
        working.raft.log_id = 1;
        let mut stuck = AgentReport {
            epoch: 1_000_007,
            has_quorum: false,
            ..working.clone()
        };
        stuck.raft.voters = voters.map(agent).into();
        controller.observe(
            connected(vec![(1, working.clone()), (2, working), (3, stuck)]),
            at(0),
        );
        assert_eq!(
            controller.evidence().automatic_seed(),
            Some((agent(1), GrantReason::Rollback))
        );
        assert!(controller.evidence().next_epoch(0) > 1_000_007);
    }
}

fn is_rolled_back(controller: &GroupController, ms: u64) -> bool {
    let mut conditions = controller.conditions(at(ms)).into_iter();
    conditions.any(|(kind, detail)| kind == ConditionKind::ConfigRolledBack && detail.is_some())
}

#[test]
fn store_lacks_a_config_only_if_it_was_read() {
    for can_read in [false, true] {
        let mut controller = controller_of(&[1]);
        controller.finish_fetch(agent(1), Some(config_with_port(":5000")), at(0));
        for ms in (0..5_000).step_by(250) {
            controller.observe(connected(Vec::new()), at(ms));
            for task in controller.poll(at(ms)) {
                controller.finish_store_task(can_read && matches!(task, Task::Load), at(ms));
            }
        }
        assert_eq!(is_rolled_back(&controller, 5_000), can_read);
    }
}

#[test]
fn report_that_is_older_than_a_peers_record_is_no_rollback() {
    for is_standalone in [false, true] {
        let mut controller = controller_of(&[1]);
        let surroundings = Surroundings {
            is_standalone,
            ..connected(vec![(1, report(9, &[1]))])
        };
        controller.observe(surroundings, at(0));
        assert_eq!(is_rolled_back(&controller, 0), is_standalone);
    }
}
