//! Makes signed configs for the tests of any crate. No product code uses this.

use sha2::{Digest, Sha256};

use super::{ConfigUpdate, RevisionInput, Setting, SignedConfig};
use crate::{
    config::{ListenAddress, Resource},
    group::{
        signed::{SigningKey, VerifyingKey},
        state::{GroupCommand, GroupState, Proposal, RequestId},
    },
    id::{GroupId, Name},
};

/// A key whose signature of a message is its digest.
#[derive(Debug, Clone, Copy)]
pub struct TestKey;

impl SigningKey for TestKey {
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        Sha256::digest(message).to_vec()
    }
}

impl VerifyingKey for TestKey {
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.sign(message) == signature
    }
}

/// Returns the input for a revision of group 1 that is made at `now_ms`, which is also its ID.
pub fn input_at(now_ms: u64) -> RevisionInput<'static> {
    let group = GroupId::from_random(1);
    RevisionInput {
        group,
        author: "test",
        now_ms,
        id: now_ms,
        key: &TestKey,
    }
}

/// Returns the setting of a resource without a port.
pub fn resource(name: Name, resource: Resource) -> Setting {
    Setting::resource(name, resource, ListenAddress::default())
}

/// Returns the revision after `config`, or the same one if `settings` change nothing.
pub fn edited(config: &SignedConfig, settings: Vec<Setting>) -> SignedConfig {
    config
        .edit(settings, input_at(config.revision() + 1))
        .unwrap_or_else(|| config.clone())
}

/// Returns the update that applies `settings` to `config`.
pub fn update(config: &SignedConfig, settings: Vec<Setting>) -> Option<ConfigUpdate> {
    edited(config, settings).update_since(config.revision())
}

/// Installs the revision with `settings` in `state`.
pub fn install(state: &mut GroupState, settings: Vec<Setting>) {
    let Some(update) = update(&state.signed_config, settings) else {
        return;
    };
    let request = RequestId(u128::MAX - u128::from(update.head.version.revision));
    drop(state.apply(&Proposal {
        request,
        at_ms: 1,
        command: GroupCommand::Install { update },
    }));
}

/// Creates and deletes resources, until the config has forgotten every deletion that `config` has.
/// The changes are made with `input`, whose time and ID increase.
pub fn churned(config: &SignedConfig, mut input: RevisionInput<'_>) -> SignedConfig {
    let mut churned = config.clone();
    let resource = "db:1".parse().map(Resource::new);
    while churned.pruned_revision() <= config.revision() {
        let names = (0..5_000)
            .filter_map(|number| format!("r{}-{number:040}", input.id).parse::<Name>().ok());
        let created = names
            .clone()
            .filter_map(|name| Some(self::resource(name, resource.clone().ok()?)));
        for settings in [
            created.collect(),
            names.map(|name| Setting::Resource(name, None)).collect(),
        ] {
            input.id += 1;
            input.now_ms += 1;
            churned = churned.edit(settings, input).unwrap_or(churned);
        }
    }
    churned
}
