//! Tests for restoring a config into a group that has lost some of it.

use proptest::prelude::*;

use super::*;
use crate::state::{ConfigEdit, GroupCommand, MAX_REPORTED_VERSIONS};

/// Applies commands with unique request IDs.
#[derive(Default)]
struct Requests(u128);

impl Requests {
    fn apply(&mut self, state: &mut GroupState, author: &str, command: GroupCommand) {
        self.0 += 1;
        let (request, author) = (RequestId(self.0), author.to_owned());
        // Random commands may be rejected, which changes nothing.
        drop(state.apply(&Proposal { request, author, via_agent: None, at_ms: 1, command }));
    }

    /// Returns `state` after an operator has issued `commands`.
    fn after(&mut self, state: &GroupState, commands: &[GroupCommand]) -> GroupState {
        let mut state = state.clone();
        commands.iter().for_each(|command| self.apply(&mut state, "ann", command.clone()));
        state
    }

    fn restored(&mut self, state: &GroupState, saved: &GroupState) -> GroupState {
        let config = PortableConfig::from_bytes(&saved.export_config().to_bytes()).unwrap();
        self.after(state, &[GroupCommand::Restore { config: Arc::new(config) }])
    }
}

fn join(number: u64) -> GroupCommand {
    let member = AgentId::from_random(number);
    GroupCommand::Join { member, name: "a".into(), peer_address: "h:1".into(), version: "1".into() }
}

fn put(name: &str, port: u16) -> GroupCommand {
    let resource = Resource::new(format!("h:{port}").parse().unwrap());
    let change = ConfigEdit::PutResource { name: name.parse().unwrap(), resource };
    GroupCommand::Config { expected: None, change }
}

#[test]
fn request_is_recognized_only_in_its_own_history() {
    let mut requests = Requests::default();
    let base = requests.after(&GroupState::default(), &[put("db", 1)]);
    // Requests 2 and 3 create the same revision, and request 4 changes nothing.
    let forks = [put("db", 2), put("db", 3), put("db", 1)].map(|edit| requests.after(&base, &[edit]));
    assert_eq!(forks.each_ref().map(|fork| fork.revision), [2, 2, 1]);
    for (own, fork) in (2..).zip(&forks) {
        let included: Vec<_> =
            (2..=4).filter(|id| fork.lineage.includes_request(RequestId(*id), fork.revision, 1)).collect();
        assert_eq!(included, [own]);
    }
}

#[test]
fn request_retried_in_diverged_histories_does_not_make_them_equal() {
    let mut requests = Requests::default();
    let base = requests.after(&GroupState::default(), &[put("db", 1)]);
    let forks = [put("db", 2), put("db", 3), put("db", 1)].map(|edit| requests.after(&base, &[edit]));
    let [first, second, third] = forks.map(|fork| Requests(9).after(&fork, &[put("web", 1)]));

    assert_eq!(first.lineage.latest().number, second.lineage.latest().number);
    assert!(!second.lineage.includes(first.lineage.latest()), "it lacks the edit before the retried one");
    assert_eq!((first.revision, third.revision), (3, 2));
    let confirms = |revision| third.lineage.includes_request(RequestId(10), revision, 1);
    assert_eq!((confirms(2), confirms(3)), (true, false), "only its own revision is confirmed");
}

fn delete(name: &str) -> GroupCommand {
    GroupCommand::Config {
        expected: None,
        change: ConfigEdit::DeleteResource { name: name.parse().unwrap() },
    }
}

fn targets(state: &GroupState) -> Vec<String> {
    state.config.resources.iter().map(|(name, resource)| format!("{name} {}", resource.kind)).collect()
}

#[test]
fn diverged_copies_with_equal_revisions_keep_the_changes_of_both() {
    let mut requests = Requests::default();
    let base = requests.after(&GroupState::default(), &[put("a", 1), put("b", 1), put("c", 1)]);
    let saved = requests.after(&base, &[delete("a"), put("c", 2), put("d", 2)]);
    let current = requests.after(&base, &[delete("b"), put("c", 3), put("e", 3)]);
    assert_eq!(saved.revision, current.revision);
    assert!(!current.lineage.includes(saved.lineage.latest()));
    let restored = requests.restored(&current, &saved);
    assert_eq!(targets(&restored), ["c h:3", "d h:2", "e h:3"]);
    assert_eq!(restored.revision, 7);

    let merged = current.export_config().merge(&saved.export_config(), RequestId(99));
    assert_eq!(merged.resources, restored.export_config().resources);
    assert!(!current.lineage.includes(merged.lineage.latest()));
}

#[test]
fn operator_settings_replace_a_repeated_quick_start_declaration() {
    let mut requests = Requests::default();
    let saved = requests.after(&GroupState::default(), &[put("db", 1)]);
    let mut current = GroupState::default();
    requests.apply(&mut current, "agent agt-0000000001", put("db", 2));
    requests.apply(&mut current, "agent agt-0000000001", put("web", 2));
    assert_eq!(targets(&requests.restored(&current, &saved)), ["db h:1", "web h:2"]);
}

#[test]
fn agent_that_joins_after_the_restore_stays_disabled() {
    let (mut requests, member) = (Requests::default(), AgentId::from_random(2));
    let old = requests.after(&GroupState::default(), &[join(1)]);
    let disable = GroupCommand::AdminState { member, admin_state: MemberAdminState::Disabled, force: true };
    let saved = requests.after(&old, &[join(2), disable]);
    let restored = requests.restored(&old, &saved);
    assert_eq!(
        requests.after(&restored, &[join(2)]).members[&member].admin_state,
        MemberAdminState::Disabled
    );
}

#[test]
fn restore_reaches_back_beyond_the_remembered_versions() {
    let mut requests = Requests::default();
    let old = requests.after(&GroupState::default(), &[put("gone", 1), put("kept", 1)]);
    let edits: Vec<_> = (1..400).map(|port| put("db", port)).chain([delete("gone")]).collect();
    let saved = requests.after(&old, &edits);
    assert_eq!(saved.lineage.recent().versions.len(), MAX_REPORTED_VERSIONS);
    assert!(saved.lineage.recent().includes(old.lineage.latest()));
    assert_eq!(targets(&requests.restored(&old, &saved)), ["db h:399", "kept h:1"]);
}

fn any_commands() -> impl Strategy<Value = Vec<GroupCommand>> {
    let member = (1..4_u64).prop_map(AgentId::from_random);
    let command = prop_oneof![
        ("[a-d]", 1..5_u16).prop_map(|(name, port)| put(&name, port)),
        "[a-d]".prop_map(|name| delete(&name)),
        ("[a-b]", proptest::option::of("[x-z]"))
            .prop_map(|(name, sealed)| GroupCommand::Secret { name: name.parse().unwrap(), sealed }),
        (member, 1..9_u16).prop_map(|(member, weight)| GroupCommand::Weight { member, weight }),
    ];
    proptest::collection::vec(command, 0..20)
}

proptest! {
    #[test]
    fn restore_undoes_any_rollback_and_an_old_copy_changes_nothing(
        before in any_commands(),
        lost in any_commands(),
    ) {
        let mut requests = Requests::default();
        let empty = requests.after(&GroupState::default(), &[join(1), join(2), join(3)]);
        let old = requests.after(&empty, &before);
        let newest = requests.after(&old, &lost);
        for start in [&old, &empty] {
            let restored = requests.restored(start, &newest);
            prop_assert_eq!(&restored.config, &newest.config);
            prop_assert_eq!(&restored.secrets, &newest.secrets);
            prop_assert_eq!(&restored.members, &newest.members);
            prop_assert!(restored.lineage.includes(newest.lineage.latest()));
            let was_behind = start.lineage != newest.lineage;
            prop_assert_eq!(restored.revision, newest.revision + u64::from(was_behind));
        }
        prop_assert_eq!(GroupState::from_portable_config(newest.export_config()).export_config(), newest.export_config());
        prop_assert_eq!(requests.restored(&newest, &old).export_config(), newest.export_config());
    }
}
