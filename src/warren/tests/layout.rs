//! Checks the rules of `ARCHITECTURE.md` about crates and their dependencies.

use std::{collections::BTreeMap, fs};

use super::repo_root;

/// The crates of each role, by directory. A crate may depend only on earlier ones of its list, and
/// on the roles that [`usable_roles`] names.
const LAYERS: [&str; 4] = [
    "common/core common/api common/identity common/fs common/net common/tunnel protocols",
    "gateway/store gateway/config gateway/balance gateway/fleet gateway/records gateway/access \
     gateway/ports gateway/proxy gateway/control gateway/alerting gateway/problem gateway/enroll \
     gateway/apply gateway/admin gateway/server",
    "agent/reconnect agent/group agent/secrets agent/files agent/exec agent/config agent/records \
     agent/targets agent/server agent/doctor",
    "cli/terminal cli/client cli/process cli/install cli/demo warren",
];
const SHARED: usize = 0;
const CLI: usize = 3;

/// Gateway and agent crates never depend on each other.
fn usable_roles(role: usize) -> &'static [&'static str] {
    match role {
        SHARED => &[],
        CLI => &LAYERS[..CLI],
        _ => &LAYERS[..=SHARED],
    }
}

fn is_allowed(user: &str, dependency: &str) -> bool {
    // Only the server joins the data path to the rest, and the data path never reads the store.
    if dependency == "gateway/proxy" && user != "gateway/server"
        || (user, dependency) == ("gateway/proxy", "gateway/store")
    {
        return false;
    }
    let has = |list: &str, dir: &str| list.split(' ').any(|listed| listed == dir);
    let Some(role) = LAYERS.iter().position(|list| has(list, user)) else {
        return false;
    };
    let mut earlier = LAYERS[role].split(' ').take_while(|dir| *dir != user);
    earlier.any(|dir| dir == dependency)
        || usable_roles(role).iter().any(|list| has(list, dependency))
}

/// Returns the directory below `src` of each product crate, by package name.
fn crate_dirs() -> BTreeMap<String, String> {
    let manifest = fs::read_to_string(repo_root().join("Cargo.toml")).unwrap();
    let libraries = manifest.lines().filter_map(|line| {
        let (name, rest) = line.split_once(" = { path = \"src/")?;
        Some((name.to_owned(), rest.split_once('"')?.0.to_owned()))
    });
    libraries
        .chain([("warren".to_owned(), "warren".to_owned())])
        .collect()
}

#[test]
fn crates_depend_only_on_lower_layers() {
    let dirs = crate_dirs();
    let mut checked = 0;
    for dir in dirs.values() {
        let path = repo_root().join("src").join(dir).join("Cargo.toml");
        let manifest = fs::read_to_string(path).unwrap();
        let mut is_product = false;
        for line in manifest.lines() {
            if line.starts_with('[') {
                is_product = line == "[dependencies]" || line.ends_with(".dependencies]");
            }
            let name = line.split(['.', ' ']).next().unwrap_or_default();
            if is_product && let Some(dependency) = dirs.get(name) {
                assert!(
                    is_allowed(dir, dependency),
                    "{dir} must not depend on {dependency}"
                );
                checked += 1;
            }
        }
    }
    assert!(checked > dirs.len(), "the manifests' format has changed");
}

#[test]
fn rules_forbid_the_dependencies_that_the_architecture_rules_out() {
    for (user, dependency) in [
        ("gateway/proxy", "gateway/store"),
        ("gateway/proxy", "gateway/control"),
        ("gateway/control", "gateway/proxy"),
        ("agent/server", "gateway/balance"),
        ("gateway/fleet", "agent/group"),
        ("common/tunnel", "gateway/balance"),
    ] {
        assert!(!is_allowed(user, dependency), "{user} -> {dependency}");
    }
}

#[test]
fn architecture_page_lists_every_crate() {
    let page = fs::read_to_string(repo_root().join("ARCHITECTURE.md")).unwrap();
    for dir in crate_dirs().values() {
        assert!(
            page.contains(&format!("| `src/{dir}` |")),
            "{dir} is missing"
        );
    }
}
