use proptest::prelude::*;

use super::{testing::*, *};
use crate::{
    config::{ListenAddress, Resource, SourceAcl},
    group::state::MemberAdminState,
    net::destination::EgressRules,
};

fn put(name: &str, port: u16) -> Setting {
    resource(
        name.parse().unwrap(),
        Resource::new(format!("db:{port}").parse().unwrap()),
    )
}

fn delete(name: &str) -> Setting {
    Setting::Resource(name.parse().unwrap(), None)
}

fn at(config: &SignedConfig, now_ms: u64, setting: Setting) -> SignedConfig {
    config
        .edit(vec![setting], input_at(now_ms))
        .unwrap_or_else(|| config.clone())
}

fn values(config: &SignedConfig) -> Vec<Setting> {
    config
        .entries()
        .map(|entry| entry.setting.clone())
        .filter(|it| it.as_resource().is_some())
        .collect()
}

#[test]
fn update_must_be_complete_and_include_the_present_config() {
    let one = at(&SignedConfig::default(), 1, put("a", 1));
    let two = at(&one, 2, put("b", 1));
    let three = at(&two, 3, put("c", 1));
    assert_eq!(three.update_since(2).unwrap().entries.len(), 1);
    assert_eq!(
        two.with_update(&three.update_since(2).unwrap()),
        Ok(three.clone())
    );
    assert_eq!(
        one.with_update(&three.update_since(2).unwrap()),
        Err(UpdateMismatch),
        "incomplete"
    );
    assert_eq!(
        three.with_update(&two.update_since(0).unwrap()),
        Err(UpdateMismatch),
        "older"
    );
    let fork = at(&at(&one, 4, put("b", 2)), 5, put("b", 3));
    assert_eq!(
        two.with_update(&fork.update_since(0).unwrap()),
        Err(UpdateMismatch),
        "made without `two`"
    );
}

#[test]
fn altered_entry_is_rejected() {
    let config = at(&SignedConfig::default(), 1, put("a", 5432));
    let text = serde_json::to_string(&config).unwrap();
    assert_eq!(serde_json::from_str::<SignedConfig>(&text).unwrap(), config);
    assert!(text.len() < config.size_bytes() + 1_000);
    assert!(serde_json::from_str::<SignedConfig>(&text.replace("db:5432", "db:5433")).is_err());
}

#[test]
fn merge_has_no_window() {
    let backup = at(
        &at(&SignedConfig::default(), 1, put("busy", 1)),
        2,
        put("gone", 1),
    );
    let site = (10..400).fold(at(&backup, 3, delete("gone")), |config, port| {
        at(&config, port.into(), put("busy", port))
    });
    let store = at(&backup, 500, put("new", 1));
    let (merged, conflicts) = store.merge(&site, input_at(501));
    assert_eq!(values(&merged), [put("busy", 399), put("new", 1)]);
    assert_eq!(conflicts, []);
    assert!(merged.revision() > site.revision() && site.includes(&backup));
}

#[test]
fn oldest_deletions_are_forgotten_and_stay_in_effect() {
    let backup = ["kept", "gone", "reused"]
        .iter()
        .fold(SignedConfig::default(), |config, name| {
            edited(&config, vec![put(name, 1)])
        });
    let deleted = edited(&backup, vec![delete("gone"), delete("reused")]);
    let before = churned(&deleted, input_at(100));
    let site = at(&before, 200, put("reused", 2));
    assert!(site.size_bytes() < horizon::MAX_TOMBSTONE_BYTES + 1_000);
    assert!(site.entry(&delete("gone").key()).is_none());
    assert_eq!(
        site.update_since(before.revision()).unwrap().entries.len(),
        1
    );
    assert!(
        site.changed_settings(&backup)
            .any(|setting| setting == delete("gone"))
    );

    for old in [&backup, &deleted, &before] {
        assert!(old.with_update(&site.update_since(old.revision()).unwrap()) == Ok(site.clone()));
    }
    // A restored store makes a change under a revision number that the site has forgotten.
    let store = at(&backup, 300, put("gone", 2));
    assert!(store.revision() <= site.pruned_revision() && !site.includes(&store));
    for (merged, conflicts) in [
        store.merge(&site, input_at(301)),
        site.merge(&store, input_at(301)),
    ] {
        assert_eq!(
            values(&merged),
            [put("gone", 2), put("kept", 1), put("reused", 2)]
        );
        assert_eq!(conflicts.len(), 1);
        assert!(merged.is_in_conflict(&delete("gone").key()));
        assert!(merged.includes(&store) && merged.includes(&site));
    }

    let limit = Setting::Bandwidth("1Mbps".parse().unwrap());
    let merged = site
        .merge(&at(&backup, 400, limit.clone()), input_at(401))
        .0;
    assert_eq!(
        merged.setting(&limit.key()),
        limit,
        "only resources and secrets can have been deleted"
    );
    assert_eq!(values(&merged), values(&site));
    assert!(merged.entries().all(|entry| !entry.is_in_conflict));
}

#[test]
fn conflict_is_listed_until_the_entry_is_set_again() {
    let base = at(&SignedConfig::default(), 1, put("a", 1));
    let (merged, conflicts) =
        at(&base, 3, put("a", 3)).merge(&at(&base, 2, delete("a")), input_at(4));
    assert_eq!(
        conflicts,
        [Conflict {
            kept: put("a", 3),
            discarded: delete("a")
        }]
    );
    let remains = |settings| edited(&merged, settings).is_in_conflict(&delete("a").key());
    assert!(remains(vec![put("b", 1)]));
    assert!(remains(vec![put("a", 3), put("b", 1)]), "only repeated");
    assert!(!remains(vec![put("a", 4), put("b", 1)]));
    assert!(!remains(vec![put("a", 3)]) && !remains(vec![delete("a")]));
}

#[test]
fn later_edit_wins_although_the_clock_went_back() {
    let early = at(&SignedConfig::default(), 1_000, put("a", 1));
    let late = at(&early, 5, put("a", 2));
    assert_eq!(values(&late.merge(&early, input_at(6)).0), [put("a", 2)]);
}

#[test]
fn conflict_holds_the_side_that_restricts_networks() {
    let narrow = Resource {
        callers: SourceAcl::Networks(vec!["10.0.0.0/8".parse().unwrap()]),
        ..Resource::new("db:1".parse().unwrap())
    };
    let narrow = resource("a".parse().unwrap(), narrow);
    assert_eq!(put("a", 1).safest_with(&narrow), narrow);
    assert_eq!(narrow.safest_with(&put("a", 1)), narrow);
}

#[test]
fn conflict_fails_closed_after_any_number_of_edits() {
    let secret = |at_ms: u16| {
        let secret = StoredSecret {
            text: String::new(),
            author: String::new(),
            at_ms: at_ms.into(),
        };
        Setting::Secret("a".parse().unwrap(), Some(secret.into()))
    };
    let agent = |admin_state, weight| {
        Setting::Agent(
            AgentId::from_random(1),
            MemberSettings {
                admin_state,
                weight,
                tier: 0,
                drain: None,
            },
        )
    };
    let deny = |port: u16| {
        let deny = vec![format!("db:{port}").parse().unwrap()];
        Setting::Destinations(EgressRules {
            allow: Vec::new(),
            deny,
        })
    };
    let closed = Resource {
        callers: SourceAcl::Token,
        ..Resource::new("db:1".parse().unwrap())
    };
    let closed = resource("a".parse().unwrap(), closed);
    let disabled = agent(MemberAdminState::Disabled, 1);
    let open = |n| {
        vec![
            put("a", n),
            secret(n),
            agent(MemberAdminState::Enabled, n),
            deny(n),
        ]
    };

    let mut store = edited(&SignedConfig::default(), open(1));
    let lost = vec![closed.clone(), secret(0), disabled.clone(), deny(9_999)];
    let site = store.edit(lost, input_at(0)).unwrap();
    let last = u16::try_from(MAX_BRANCHES).unwrap() + 10;
    for edits in 1..=last {
        store = edited(&store, open(edits + 1));
        if ![1, 9, 40, last].contains(&edits) {
            continue;
        }
        for (one, other) in [(&store, &site), (&site, &store)] {
            assert!(!one.includes(other));
            let (merged, _) = one.merge(other, input_at(5_000));
            assert!(merged.includes(one) && merged.includes(other));
            assert_eq!(merged.entries().filter(|it| it.is_in_conflict).count(), 4);
            assert_eq!(merged.setting(&closed.key()), closed);
            assert_eq!(merged.setting(&disabled.key()), disabled);
            assert_eq!(merged.secrets().count(), 0);
            let denied = merged.group_settings().destinations.deny;
            assert!(denied.iter().any(|rule| rule.matches("any", None, 1)));
        }
    }
    assert_eq!(store.lineage().branches.len(), MAX_BRANCHES);
}

#[test]
fn entry_records_when_its_target_and_its_access_changed() {
    let name: Name = "a".parse().unwrap();
    let plain = Resource::new("db:1".parse().unwrap());
    let closed = Resource {
        callers: SourceAcl::Token,
        ..plain.clone()
    };
    let retargeted = Resource {
        callers: SourceAcl::Token,
        ..Resource::new("db:2".parse().unwrap())
    };
    let described = Resource {
        description: "text".into(),
        ..retargeted.clone()
    };
    let mut config = SignedConfig::default();
    for (resource, expected) in [
        (plain, (1, 1)),
        (closed, (1, 2)),
        (retargeted, (3, 2)),
        (described, (3, 2)),
    ] {
        config = edited(
            &config,
            vec![Setting::resource(
                name.clone(),
                resource,
                ListenAddress::default(),
            )],
        );
        let entry = config.entries().next().unwrap();
        assert_eq!((entry.target_revision, entry.access_revision), expected);
    }
}

#[test]
fn diff_names_a_secret_without_its_text() {
    let secret = StoredSecret {
        text: "sealed-text".into(),
        author: String::new(),
        at_ms: 1,
    };
    let config = edited(
        &SignedConfig::default(),
        vec![Setting::Secret("db".parse().unwrap(), Some(secret.into()))],
    );
    assert_eq!(config.diff_from(&SignedConfig::default()), ["+ secret db"]);
    assert!(!format!("{config:?}").contains("sealed-text"));
}

proptest! {
    /// Three copies are edited and merged at random. In the end, the holder of any config that ever
    /// existed accepts the final one.
    #[test]
    fn merges_converge(steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..4_u16, 0..50_u64), 1..40)) {
        let mut copies = vec![SignedConfig::default(); 3];
        let mut all = Vec::new();
        for (id, (own, other, port, now_ms)) in (1..).zip(steps) {
            let input = RevisionInput { id, ..input_at(now_ms) };
            let name = ["a", "b", "c"][other];
            let next = match port {
                0 => Some(copies[own].merge(&copies[other], input).0),
                1 => copies[own].edit(vec![delete(name)], input),
                _ => copies[own].edit(vec![put(name, port)], input),
            };
            if let Some(next) = next {
                copies[own] = next.clone();
                all.push(next);
            }
        }
        let merge = |order: [usize; 3]| {
            order.iter().fold(SignedConfig::default(), |all, index| all.merge(&copies[*index], input_at(99)).0)
        };
        let merged = merge([0, 1, 2]);
        // The order decides only what a closed entry holds.
        let reordered = merge([2, 0, 1]);
        for key in merged.entries.keys().chain(reordered.entries.keys()) {
            let is_closed = merged.is_in_conflict(key) || reordered.is_in_conflict(key);
            prop_assert!(is_closed || merged.setting(key) == reordered.setting(key));
        }
        for old in all {
            prop_assert_eq!(old.with_update(&merged.update_since(old.revision()).unwrap()), Ok(merged.clone()));
        }
    }
}

#[test]
fn head_with_the_most_branches_can_be_read_back() {
    let [one, other] = [u64::MAX, u64::MAX / 2].map(|first_id| {
        let mut config = SignedConfig::default();
        for edit in 0..MAX_BRANCHES as u64 {
            let settings = vec![put("a", (edit + 1).try_into().unwrap())];
            config = config.edit(settings, input_at(first_id - edit)).unwrap();
        }
        config
    });
    let (merged, _) = one.merge(&other, input_at(1));
    let json = serde_json::to_string(&merged).unwrap();
    assert_eq!(serde_json::from_str::<SignedConfig>(&json).unwrap(), merged);
}
